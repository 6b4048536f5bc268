"""The options of `trainingkit join`. The package `launch` does the work."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.host_options import parse_join_target, prepare_multi_host, with_upload_limit
from trainingkit.cli.leave import print_cleanup_line
from trainingkit.cli.options import Flag
from trainingkit.cli.recipe_options import DataPaths, Settings, path_overrides, workers_overrides
from trainingkit.cli.train import Detach, Verbose, run_launcher
from trainingkit.core import exitcodes
from trainingkit.core.logging import print_detail, print_line, set_verbose
from trainingkit.core.units import format_rate, parse_bytes
from trainingkit.launch import console

_RESOURCE_SETTINGS = ("memory.budget", "run.threads", "run.device")


def join(
    address: str | None = None,
    *,
    model: str | None = None,
    data: DataPaths = None,
    validation_data: str | None = None,
    folder: Path | None = None,
    workers: int | None = None,
    allow_code: Flag = False,
    new: Flag = False,
    max_data: str = "20GB",
    max_upload: str | None = None,
    listen: str | None = None,
    public: str | None = None,
    set_: Settings = None,
    detach: Detach = False,
    dry_run: Flag = False,
    verbose: Verbose = False,
    needs_others: Annotated[bool, Parameter(parse=False)] = False,  # `resume` sets it.
) -> int:
    """Join a run that another machine started with `--invite` or `--hosts N`.

    Receives the recipe, shows a summary, and trains. No shared disk is needed: this machine gets its own run folder.
    The data is looked for in the current folder and then at the first machine's path, and is downloaded if the run has
    --share-data; a local model likewise, with --share-model. A model from the Hugging Face Hub is downloaded. Network
    failures are retried for an hour, and an invitation that nobody answers for three minutes. To change both, use
    --set membership.wait_s=SECONDS. The exit codes are those of `train`.

    If the run trains a script, its command and files are shown, and it runs only with --allow-code. Its working folder
    is RUN/work. --data and --model link a relative path on this machine into that folder.

    With an invitation, this machine needs no open port, so it may be behind NAT. `trainingkit leave`, Ctrl-C or SIGTERM
    then makes it leave the run, and the same command joins again. It also tries the proxy in https_proxy or ALL_PROXY.

    To see the time, the downloads, the traffic and the code first, add --dry-run. To limit what the run takes, use
    --max-upload, and for each worker's memory, --set memory.budget=6GB. The command ends with the line that deletes
    what the run has left on this machine.

    If only this machine can have a port, start here, with --public and no invitation. The command then prints an
    invitation for the first machine's --invite.

    A run with --invite or `--hosts MIN:MAX` can be joined while it trains, through any of its machines, which keep
    training while this one starts and downloads the state.

    Examples:
      trainingkit join tk1://203.0.113.5:29400/SECRET
      trainingkit join team.invite --dry-run
      trainingkit join team.invite --max-upload 5mbit --set memory.budget=6GB
      trainingkit join team.invite --allow-code
      trainingkit join --public auto
      trainingkit join team.invite --max-data 100GB
      TRAININGKIT_INVITE=tk1://203.0.113.5:29400/SECRET trainingkit join
      trainingkit join 192.168.1.10 --data /datasets/chats.jsonl --folder /scratch/my-run

    Parameters
    ----------
    address
        The invitation, or a file that holds it. Default: the variable TRAININGKIT_INVITE. For a run with
        --trusted-network, the IP[:PORT] that one of its machines printed.
    model
        The model's folder on this machine.
    data
        The data's location on this machine. If the run has several paths, repeat it for each, in the same order.
    validation_data
        The validation data's location on this machine.
    folder
        The run folder on this machine. Default: runs/NAME, with the first machine's run name.
    workers
        Worker processes on this machine. Default: one per GPU, or one without a GPU.
    allow_code
        Run the received script, or the Python code that a recipe names (model.ref, data.ref).
    new
        Use a new run folder, instead of continuing in the one that an earlier `join` left for this run.
    max_data
        The most to download from a run with --share-data, and separately with --share-model.
    max_upload
        With an invitation, the most that this machine sends to the others, such as 5mbit. With sync.codec = "auto", the
        run compresses as on a link of that speed.
    dry_run
        Show the run's remaining time, its downloads, its traffic and its code, and exit without running anything.
    listen
        With an invitation, also listen on this [IP]:PORT, so that other machines can bypass the inviting one.
        Default: a free port of this machine's address in the inviting one's private subnet, if it has one. With
        `none`, this machine accepts no connections.
    public
        The HOST:PORT at which other machines reach --listen, if a router or a provider maps it. With `auto`, use
        the port of RunPod or vast.ai, or ask the router for one.
    set_
        Override a setting that may differ between machines, such as run.threads=8. May be repeated.
    """
    set_verbose(verbose)
    target = with_upload_limit(parse_join_target(address, listen, public, new=new, may_invite=True), max_upload)
    max_bytes = parse_bytes(max_data, field="--max-data")
    prepare_multi_host("join")
    if not dry_run:
        console.outlive_terminal("join", detach=detach)
    print_detail("Loading PyTorch, which takes a few seconds, and then connecting to the run.", brief="Connecting.")
    from trainingkit.cli.join_preview import preview_run
    from trainingkit.cli.progress import display_progress
    from trainingkit.integrations.scripts.joining import join_recipe_or_script
    from trainingkit.launch.hosts.continuation import hosted_run
    from trainingkit.launch.hosts.invitations import InviteOptions
    from trainingkit.launch.hosts.leftovers import Leftovers
    from trainingkit.launch.hosts.roles import JoinRequest
    from trainingkit.launch.sharing.shared_data import Download
    from trainingkit.launch.start import resume_run

    paths = path_overrides({"model.path": model, "data.path": data, "data.validation_path": validation_data})
    overrides = [*paths, *workers_overrides(workers), *(set_ or [])]
    if dry_run:
        preview_run(target, overrides, max_bytes=max_bytes)
        return exitcodes.DONE
    if isinstance(target, InviteOptions):
        target = replace(target, join_options=(*target.join_options, *_resource_options(workers, set_ or [])))
        if target.max_upload:
            print_line(f"This machine uploads at most {format_rate(target.max_upload)}.")
    if isinstance(target, InviteOptions) and (hosted := hosted_run(target, folder)):
        run, options = hosted
        return run_launcher(partial(resume_run, run, overrides, options))
    leftovers = Leftovers()
    download = Download(max_bytes, display_progress, leftovers.add_downloads)
    request = JoinRequest(overrides, folder, allow_code, download, leftovers, needs_others)
    try:
        return run_launcher(partial(join_recipe_or_script, target, request))
    finally:
        if joined := leftovers.finish():
            print_cleanup_line(joined)


def _resource_options(workers: int | None, settings: Sequence[str]) -> list[str]:
    """Return the options of `join` that limit what the run uses, which the command that returns to it must repeat."""
    words = [] if workers is None else ["--workers", str(workers)]
    for setting in settings:
        if setting.partition("=")[0].strip() in _RESOURCE_SETTINGS:
            words += ["--set", setting]
    return words
