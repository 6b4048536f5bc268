"""The options of `trainingkit launch`. `integrations.scripts` does the work."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.host_options import (
    Invite,
    InviteFile,
    Public,
    TrustedNetwork,
    forget_given_invitation,
    given_invitation,
    has_invitation,
    needs_invitation,
    parse_host_options,
    parse_join_target,
    prepare_multi_host,
)
from trainingkit.cli.options import Flag
from trainingkit.cli.recipe_options import DataPaths
from trainingkit.cli.train import Detach, run_launcher
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_detail, print_line, set_verbose
from trainingkit.core.units import parse_seconds
from trainingkit.launch import console
from trainingkit.launch.workers.program import MODULE_OPTION, find_program

USAGE = (
    "Run `trainingkit launch --hosts N SCRIPT` on the first machine, with all options of `launch` before the script. "
    "It prints the command for the others."
)
_RENEWAL_OPTION = "--new-invitation"
_FLAGS = (
    "--invite",
    _RENEWAL_OPTION,
    "--detach",
    "--standalone",
    "--trusted-network",
    "--allow-differences",
    "--verbose",
    "--help",
    "-h",
    "--version",
)
_RENDEZVOUS_OPTIONS = ("--rdzv", "--master", "--node-rank", "--local-addr")


def launch(
    *script: Annotated[str, Parameter(allow_leading_hyphen=True)],
    hosts: Annotated[int | str, Parameter(name=["--hosts", "--nnodes"])] = 1,
    invite: Invite = False,
    share: DataPaths = None,
    env: DataPaths = None,
    codec: str | None = None,
    max_restarts: int = 0,
    workers: int | None = None,
    nproc_per_node: str | None = None,
    standalone: Flag = False,
    allow_differences: Flag = False,
    detach: Detach = False,
    invite_file: InviteFile = None,
    new_invitation: Flag = False,
    join: str | None = None,
    listen: str | None = None,
    public: Public = None,
    trusted_network: TrustedNetwork = False,
    start_wait: str | None = None,
    verbose: Flag = False,
) -> int:
    """Run an unchanged DDP, Accelerate or Lightning script as torchrun does, also across the internet.

    Invited machines may be behind NAT, they receive the script, and DDP's gradients are compressed.
    The script keeps its own loop and checkpoints, and each worker adds its own batch. For a Trainer or TRL script that
    you would start with `python`, use `trainingkit train SCRIPT`, which lets machines come and go.

    Examples:
      trainingkit launch --hosts 2 --share . --share data/ train.py --lr 0.001
      trainingkit join INVITE --allow-code                           (each other machine)
      trainingkit launch --hosts 3 --max-restarts 5 --share out/ -m project.train --resume
      trainingkit launch --join INVITE train.py --lr 0.001           (a machine with its own copy)
      trainingkit launch --nproc-per-node 2 train.py                 (this machine alone)
      trainingkit launch --invite uses_attach.py                     (machines come and go)

    The exit code is the script's, or 1 if another machine failed, 2 if the script was refused, and 75 after
    `trainingkit stop`.

    Parameters
    ----------
    script
        A Python file or "-m MODULE", and its arguments. All words after it belong to the script.
    hosts
        On the first machine: the number of machines, including this one. A script that calls `trainingkit.attach` may
        have a range such as 2:4, or --invite alone. It then continues when machines fail, and others can join later.
    share
        A file or folder that invited machines receive at each start, such as the data or the script's
        checkpoints. "." sends the project, without large untracked or ignored files. May be repeated. The script and
        its modules are always sent. What the script writes to these paths reaches all machines at its barriers.
    env
        An environment variable that the script gets on all invited machines: NAME for this machine's value, or
        NAME=VALUE. May be repeated.
    codec
        How DDP's gradients are compressed: auto, none, or a codec such as "all|int4". With "stream(8)" or hidden,
        steps do not wait for the link. With auto+synchronous, auto takes no local steps, so all ranks always hold the
        same weights. Default: auto with an invitation, and otherwise none.
    max_restarts
        How often the script starts again on all machines after a failure. The others wait for a lost machine or a
        replacement. The script must find its own checkpoint, in a folder that --share names.
    workers
        Copies of the script on this machine. Default: one per GPU, or one without a GPU.
    nproc_per_node
        torchrun's name for --workers. It also accepts gpu, cpu and auto.
    standalone
        Use only this machine.
    allow_differences
        Only warn if the ranks have different weights, optimizer states, dataset lengths or packages, or the same
        samples.
    new_invitation
        With --hosts, replace the invitation's secret, to remove a machine. Stop the job first. Without
        this option, an unfinished job keeps its invitation.
    join
        On a machine with its own copy of the script and the data: the invitation, a file that holds it, or the address
        that the first machine printed.
    listen
        The [IP]:PORT on which this machine listens. Default: port 29400 on the first machine, and as for `join` on
        the others.
    start_wait
        With --hosts MIN:MAX, how long MIN machines wait for another one before they start. Default: 60s.
    verbose
        Also print the details that RUN/output.log receives. TRAININGKIT_VERBOSE=1 has the same effect.
    """
    set_verbose(verbose)
    _check_script(script)
    _check_counts(hosts, start_wait, max_restarts)
    start_s = parse_seconds(start_wait or "60s", field="--start-wait")
    has_hosts = str(hosts) != "1"
    is_invited = invite or invite_file is not None or (has_hosts and not trusted_network)
    is_first = has_hosts or is_invited
    if trusted_network:
        _check_trusted_network({"--share": share, "--env": env, _RENEWAL_OPTION: new_invitation}, has_hosts=has_hosts)
    is_joining = join is not None or (has_invitation() and not (is_first or standalone))
    has_count = workers is not None or nproc_per_node is not None
    is_alone = standalone or (has_count and not (is_first or is_joining))
    if is_first + is_joining + is_alone != 1:
        raise ConfigError(
            "`launch` needs either `--hosts` or `--join`, or `--invite` alone, or `--standalone`.",
            field="--hosts",
            next_step=USAGE,
        )
    if new_invitation:
        _check_renewal(has_hosts=has_hosts)
        forget_given_invitation()
    elif is_invited and _RENEWAL_OPTION in script:
        print_line(f"Warning: The script gets {_RENEWAL_OPTION}. To replace the invitation, put it before the script.")
    prepare_multi_host("launch")
    options = None
    if not is_joining:
        options = parse_host_options(
            hosts,
            listen,
            invite=invite,
            invite_file=invite_file,
            trusted_network=trusted_network,
            public=public,
            may_be_open=True,
        )
    if is_joining:
        advice = "Pass it to `launch` on the first machine."
        _refuse_given(
            advice, share=share, env=env, codec=codec, max_restarts=max_restarts, allow_differences=allow_differences
        )
    elif options is not None and (options.is_open or options.min_hosts):
        advice = "Pass a fixed number of machines, as in --hosts 2."
        _refuse_given(advice, share=share, env=env, max_restarts=max_restarts)
        if options.is_open:
            _refuse_given(advice, codec=codec, allow_differences=allow_differences)
    elif options is None:
        _refuse_given("Remove it, or add --hosts N.", share=share, env=env)
    find_program(script, Path.cwd())
    console.outlive_terminal("launch", detach=detach)
    print_detail("Loading PyTorch, which takes a few seconds.", brief="Loading PyTorch.")
    from trainingkit.integrations.scripts.jobs.job_reports import JobOptions
    from trainingkit.integrations.scripts.jobs.start import start_job
    from trainingkit.integrations.scripts.joining import join_with_own_copy
    from trainingkit.integrations.scripts.sharing.same_program import choose_variables
    from trainingkit.integrations.scripts.start import start_script
    from trainingkit.launch.hosts.host_record import ScriptRecord

    overrides = [f"workers={_count_workers(workers, nproc_per_node)}"]
    variables = choose_variables(env or [])
    record = ScriptRecord(list(script), str(Path.cwd()), share or [], overrides, is_launched=True, variables=variables)
    if is_joining:
        return run_launcher(partial(join_with_own_copy, record, parse_join_target(join, listen, public)))
    if options is not None and options.is_open:
        return run_launcher(partial(start_script, record, options))
    job = JobOptions(_choose_codec(codec, is_invited=is_invited), max_restarts, allow_differences)
    return run_launcher(partial(start_job, record, options, job, start_s=start_s, new_invitation=new_invitation))


def separate_script(words: Sequence[str]) -> list[str]:
    """Put "--" before the script in the arguments of `launch`, so that the script gets all that follows it.

    >>> separate_script(["--nproc_per_node=2", "-m", "pkg", "--workers", "4"])
    ['--nproc-per-node=2', '--', '-m', 'pkg', '--workers', '4']
    >>> separate_script(["-m", "--", "pkg"])
    ['--', '-m', 'pkg']
    """
    rest = list(words)
    options: list[str] = []
    while rest and rest[0].startswith("-") and rest[0] not in ("--", MODULE_OPTION, "--module"):
        options += _take_option(rest)
    if not rest or rest[0] == "--":
        return [*options, *rest]
    if rest[0].startswith("-"):
        module = rest[2:] if rest[1:2] == ["--"] else rest[1:]
        return [*options, "--", MODULE_OPTION, *module]
    return [*options, "--", *rest]


def _option_name(word: str) -> str:
    return word.partition("=")[0].replace("_", "-")


def _take_option(words: list[str]) -> list[str]:
    """Remove the first option and its value from `words`, and return them with hyphens in the option's name."""
    word = words.pop(0)
    name = _option_name(word)
    if "=" in word or name in _FLAGS or not words:
        return [name + word[len(name) :]]
    return [name, words.pop(0)]


def _check_script(script: Sequence[str]) -> None:
    if not script:
        raise ConfigError("The script cannot be read.", field="SCRIPT", found="nothing", next_step=USAGE)
    if script[0].startswith("-") and script[0] != MODULE_OPTION:
        option = _option_name(script[0])
        advice = "Put the script's options after it. To send files, use --share PATH."
        if option.startswith(_RENDEZVOUS_OPTIONS):
            advice = f"Remove it. {USAGE}"
        raise ConfigError(f"`launch` has no option `{option}`.", field=option, next_step=advice)


def _check_counts(hosts: int | str, start_wait: str | None, max_restarts: int) -> None:
    if start_wait is not None and ":" not in str(hosts):
        raise ConfigError("`--start-wait` needs `--hosts MIN:MAX`.", field="--start-wait", next_step="Remove it.")
    if max_restarts < 0:
        raise ConfigError("`--max-restarts` is negative.", field="--max-restarts", next_step="Remove it.")


def _check_trusted_network(invitation_options: Mapping[str, object], *, has_hosts: bool) -> None:
    if not has_hosts:
        raise ConfigError("`--trusted-network` needs `--hosts`.", field="--hosts", next_step=USAGE)
    for option, value in invitation_options.items():
        if value:
            raise needs_invitation(option)


def _check_renewal(*, has_hosts: bool) -> None:
    from trainingkit.launch.hosts.reconnect import refuse_renewal_for_relay

    if not has_hosts:
        raise ConfigError(
            "`--new-invitation` applies to `launch --hosts N`.",
            field="--new-invitation",
            next_step="To continue a run without --hosts, use `trainingkit resume --new-invitation`.",
        )
    refuse_renewal_for_relay(given_invitation())


def _refuse_given(advice: str, **options: object) -> None:
    for name, value in options.items():
        if value:
            option = "--" + name.replace("_", "-")
            raise ConfigError(f"`{option}` applies to `launch --hosts N`.", field=option, next_step=advice)


def _count_workers(workers: int | None, nproc_per_node: str | None) -> int:
    from trainingkit.device import find_cuda

    if nproc_per_node is None:
        return max(1, find_cuda().count) if workers is None else workers
    if workers is not None:
        raise ConfigError("`--nproc-per-node` repeats `--workers`.", field="--workers", next_step="Remove one of them.")
    gpus = find_cuda().count
    cores = len(os.sched_getaffinity(0))
    counts = {"gpu": gpus, "cpu": cores, "auto": gpus or cores}
    if count := int(nproc_per_node) if nproc_per_node.isdecimal() else counts.get(nproc_per_node):
        return count
    raise ConfigError(
        "`--nproc-per-node` selects no worker.",
        field="--nproc-per-node",
        found=nproc_per_node,
        expected="a positive number, cpu, auto, or gpu on a machine that has one",
        next_step="Remove it.",
    )


def _choose_codec(given: str | None, *, is_invited: bool) -> str:
    from trainingkit.sync.auto.policy import check_auto_settings
    from trainingkit.sync.codec_setting import AUTO_CODEC, NO_CODEC, parse_setting
    from trainingkit.sync.every import AUTO_EXCHANGE, Hidden

    if given is None:
        return AUTO_CODEC if is_invited else NO_CODEC
    setting = parse_setting(given, field="--codec")
    spec = setting.local_steps
    has_other_settings = spec is not None and (setting.normalise or spec.every.exchange != AUTO_EXCHANGE)
    if has_other_settings or setting.hidden not in (None, Hidden()):
        raise ConfigError(
            "Under `launch`, 'hidden' takes no settings, and local steps take neither exchange= nor +normalise.",
            field="--codec",
            found=given,
            next_step="Remove that setting, as in --codec hidden or --codec 'stream(8)'.",
        )
    check_auto_settings(setting.message_codec, None, normalise=setting.normalise, auto=None)
    return given.lower()
