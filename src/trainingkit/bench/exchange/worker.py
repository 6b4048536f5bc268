"""The worker of the exchange benchmark: `python -m trainingkit.bench.exchange.worker FOLDER`."""

from __future__ import annotations

import faulthandler
import json
import sys
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from trainingkit.bench.exchange.measure_footprint import real_footprint, simulated_footprint
from trainingkit.bench.exchange.spec import ISLANDS, SIMULATED, Task
from trainingkit.bench.exchange.turns import take_turns
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder


def main(folder: Path) -> None:
    """Run the task that the job folder describes."""
    faulthandler.enable()
    torch.set_num_threads(1)
    job = JobFolder(folder)
    task = check(Task, json.loads(job.spec.read_text(encoding="utf-8")))

    def keep(measured: dict[str, Any]) -> None:
        if find_place().rank == 0:
            job.keep(json.dumps(measured))

    keep(asdict(simulated_footprint(task)) if task.how == SIMULATED else _on_real_ranks(task, keep))


def _on_real_ranks(task: Task, keep: Callable[[dict[str, Any]], None]) -> dict[str, Any]:
    joined = join(find_place(), join_s=task.timeout_s, timeout_s=task.timeout_s)
    if joined is None:
        raise ClusterError(
            "The benchmark worker needs a launcher.", field="RANK", next_step="trainingkit bench exchange"
        )
    try:
        if task.how == ISLANDS:
            return take_turns(task, joined.group, keep)
        return asdict(real_footprint(task, joined.group))
    finally:
        leave()


if __name__ == "__main__":
    run_and_exit(lambda: main(Path(sys.argv[1])))
