"""`trainingkit resume`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter


def resume(
    run: Path,
    *,
    hosts: int | str = 1,
    listen: str | None = None,
    workers: str | None = None,
    set_: Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)] = None,
) -> int:
    """Continue a run from its latest complete snapshot (checkpoint), at the same position in the data.

    A damaged snapshot is reported, and the previous one is used. The number of workers or machines may change. Any
    machine of a multi-host run can resume it. The exit codes are those of `train`.

    Examples:
      trainingkit resume runs/default-20261130-120000
      trainingkit resume runs/default-20261130-120000 --set run.steps=800 --set snapshot.every=20
      trainingkit resume runs/default-20261130-120000 --workers 3
      trainingkit resume runs/finetune-20261130-120000 --hosts 2

    Parameters
    ----------
    run
        The run folder.
    hosts
        The number of machines, including this one. Prints the `trainingkit join` command for the others, and waits.
        With a range such as 2:4, training continues when machines fail, down to two, and others can join at any time.
    listen
        With --hosts, the IP[:PORT] on which this machine listens. Default: the default route's address, port 29400.
    workers
        Worker processes on this machine, as a number or a range such as 2:4 (see `train`). If the number changes, the
        journal is not replayed.
    set_
        Change a setting, as section.key=value; the report lists the change. May be repeated. Settings that the snapshot
        or the data order depend on, such as the model, the type of optimizer and the seed, cannot change.
    """
    from trainingkit.cli.options import run_folder
    from trainingkit.cli.train.recipe_options import host_options, workers_overrides

    folder, multi_host = run_folder(run), host_options(hosts, listen)
    from trainingkit.cli.train.start import resume_run

    return resume_run(folder, [*workers_overrides(workers), *(set_ or [])], multi_host)
