"""Launch benchmark workers, either one per network namespace or all on this host.

A worker runs as `python -m MODULE FOLDER` and communicates through the folder (see `cluster.jobfolder`).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from trainingkit.core.errors import ClusterError
from trainingkit.launch.jobfolder import REQUEST, JobFolder, OnReport
from trainingkit.launch.pool import launch
from trainingkit.netlab import Lab

GRACE_S = 5.0


def _ignore(**_: object) -> None:
    """Discard a progress report."""


def run_in_lab(
    lab: Lab,
    module: str,
    folder: JobFolder,
    *,
    deadline_s: float,
    on_report: OnReport = _ignore,
    arguments: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
) -> bool:
    """Run one worker per simulated host, and set the link rates that they request.

    Returns:
        False if Ctrl-C stopped the workers after they had saved measurements. The lab is then closed.

    Raises:
        ClusterError: If a worker failed or the deadline passed.
        KeyboardInterrupt: On Ctrl-C before any measurement.
    """

    def handle_report(**line: str) -> None:
        if REQUEST not in line:
            on_report(**line)
            return
        for host in lab.hosts:
            lab.set_rate(host, line["rate"])
        folder.fulfil(line[REQUEST])

    argv = [sys.executable, "-m", module, str(folder.path), *arguments]
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(lab.launch, argv, deadline_s=deadline_s, env=env)
        try:
            folder.follow(handle_report, job.done)
        except BaseException as error:
            lab.close()  # Otherwise the executor's shutdown would wait for the job.
            if isinstance(error, KeyboardInterrupt) and folder.measured.exists():
                return False
            raise
        job.result()
        return True


def run_here(module: str, folder: JobFolder, *, workers: int, on_report: OnReport = _ignore) -> None:
    """Run `workers` single-threaded workers on this host, and wait for them.

    Raises:
        ClusterError: If a worker failed.
        KeyboardInterrupt: If a signal stopped the workers.
    """
    with folder.followed(on_report):
        ended = launch(("-m", module, str(folder.path)), workers=workers, threads=1, grace_s=GRACE_S)
    if ended.signal is not None:
        raise KeyboardInterrupt
    if ended.crashed:
        rank, how = next(iter(ended.crashed.items()))
        raise ClusterError(
            "A benchmark worker failed.",
            field=f"rank {rank}",
            found=how,
            expected="all workers to finish",
            next_step="See the worker's error above. A smaller --scale or --size needs less memory.",
        )
