"""The options of `trainingkit launch`. `launch.script` does the work."""

from __future__ import annotations

import os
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
from trainingkit.core.errors import ConfigError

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
) -> int:
    """Run your own script, which calls `trainingkit.attach`, on several machines, also across the internet.

    Each machine needs the script and its data. The ranks get the variables that torchrun sets, and never see the
    invitation. The exit code is the script's.

    Examples:
      trainingkit launch --hosts 2 --invite train.py --lr 0.001      (first machine; prints the next line)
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
    """
    if not script or not os.access(script[0], os.R_OK):
        found = repr(script[0]) if script else "nothing"
        raise ConfigError("The script cannot be read.", field="SCRIPT", found=found, next_step=USAGE)
    if workers is not None and workers < 1:
        raise ConfigError("`--workers` must be at least 1.", field="--workers", found=workers, next_step="Remove it.")
    is_first = str(hosts) != "1" or invite or invite_file is not None
    if is_first == (join is not None or (has_invitation() and not is_first)):
        raise ConfigError("`launch` needs either `--hosts` or `--join`.", field="--hosts", next_step=USAGE)
    prepare_multi_host("launch")
    options = None
    if is_first:
        options = parse_host_options(hosts, listen, invite=invite, invite_file=invite_file, public=public)
        if options is None:
            raise ConfigError("`--hosts` must be at least 2.", field="--hosts", found=hosts, next_step=USAGE)
    from trainingkit.device import find_cuda
    from trainingkit.launch.script import coordinate_script, join_script

    count = workers or max(1, find_cuda().count)
    if options is None:
        return join_script(script, parse_join_target(join, listen, public), count)
    return coordinate_script(script, options, count)
