"""The options of `trainingkit launch`. `launch.script` does the work."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.host_options import (
    Invite,
    InviteFile,
    Public,
    has_invitation,
    parse_host_options,
    parse_join_target,
    prepare_multi_host,
)
from trainingkit.cli.train import run_launcher
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import parse_seconds

USAGE = "Run `trainingkit launch --hosts N --invite SCRIPT` on the first machine. It prints the command for the others."


def launch(
    *script: Annotated[str, Parameter(allow_leading_hyphen=True)],
    hosts: int | str = 1,
    invite: Invite = False,
    invite_file: InviteFile = None,
    join: str | None = None,
    listen: str | None = None,
    public: Public = None,
    workers: int | None = None,
    start_wait: str | None = None,
) -> int:
    """Run your own script, which calls `trainingkit.attach`, on several machines, also across the internet.

    Each machine needs the script and its data. The ranks get the variables that torchrun sets, and never see the
    invitation. The exit code is the script's. With --invite and no --hosts, it trains at once, and machines come and
    go. For a Trainer or TRL script, or to send the files, use `trainingkit train SCRIPT`.

    Examples:
      trainingkit launch --invite train.py --lr 0.001                (first machine; prints the next line)
      trainingkit launch --join INVITE train.py --lr 0.001           (each other machine)
      trainingkit launch --hosts 2:4 --invite -- train.py --workers 8

    Parameters
    ----------
    script
        A Python file and its arguments. Put "--" before it if it has options with the same names as these.
    hosts
        On the first machine: the number of machines, including this one. With a range such as 2:4, the script continues
        when machines fail, down to two, and others can join at any time.
    join
        On the other machines: the invitation, a file that holds it, or the address that the first machine printed.
    listen
        The [IP]:PORT on which this machine listens. Default: port 29400 on the first machine, and as for `join` on
        the others.
    workers
        Copies of the script on this machine. Default: one per GPU, or one without a GPU.
    start_wait
        With --hosts MIN:MAX, how long MIN machines wait for another one before they start. Default: 60s.
    """
    if script and script[0].startswith("--"):
        option = script[0].partition("=")[0]
        raise ConfigError(
            f"`launch` has no option `{option}`.",
            field=option,
            next_step="Put the script's options after it. "
            "To send files, use `trainingkit train SCRIPT --invite --share PATH`.",
        )
    if start_wait is not None and ":" not in str(hosts):
        raise ConfigError("`--start-wait` needs `--hosts MIN:MAX`.", field="--start-wait", next_step="Remove it.")
    start_s = parse_seconds(start_wait or "60s", field="--start-wait")
    if not script or not os.access(script[0], os.R_OK):
        found = repr(script[0]) if script else "nothing"
        raise ConfigError("The script cannot be read.", field="SCRIPT", found=found, next_step=USAGE)
    if workers is not None and workers < 1:
        raise ConfigError("`--workers` must be at least 1.", field="--workers", found=workers, next_step="Remove it.")
    is_first = str(hosts) != "1" or invite or invite_file is not None
    if is_first == (join is not None or (has_invitation() and not is_first)):
        raise ConfigError(
            "`launch` needs either `--hosts` or `--join`, or `--invite` alone.", field="--hosts", next_step=USAGE
        )
    prepare_multi_host("launch")
    options = None
    if is_first:
        options = parse_host_options(
            hosts, listen, invite=invite, invite_file=invite_file, public=public, may_be_open=True
        )
        if options is None:
            raise ConfigError("`--hosts` must be at least 2.", field="--hosts", found=hosts, next_step=USAGE)
    from trainingkit.device import find_cuda
    from trainingkit.launch.host_record import ScriptRecord
    from trainingkit.launch.script import coordinate_script, join_script, start_script

    count = workers or max(1, find_cuda().count)
    record = ScriptRecord(list(script), str(Path.cwd()), overrides=[f"workers={count}"], is_launched=True)
    if options is None:
        return run_launcher(partial(join_script, record, parse_join_target(join, listen, public), count))
    if options.is_open:
        return run_launcher(partial(start_script, record, options))
    return coordinate_script(script, options, count, start_s)
