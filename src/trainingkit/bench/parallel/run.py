"""Run the parallelism benchmark's jobs sequentially and build its result."""

from __future__ import annotations

import json
from typing import Any

from trainingkit.bench.jobs import run_here, run_in_lab
from trainingkit.bench.parallel.bubble import STAGES
from trainingkit.bench.parallel.link_scores import score_links
from trainingkit.bench.parallel.links import HOSTS
from trainingkit.bench.parallel.spec import RANKS, Task
from trainingkit.bench.parallel.summary import summarise
from trainingkit.bench.result import Result
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.core.status import Show, Status, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.spec import UNSHAPED

WORKER = "trainingkit.bench.parallel.worker"
REPLICATED, SHARDED = "4 x replicate", "4 x shard"
JOBS = (
    (SHARDED, RANKS, 0.85, Task(part="memory", settings={"parallel.shard": RANKS}), "memory, sharded"),
    (REPLICATED, RANKS, 0.7, Task(part="memory"), "memory, replicated"),
    ("bubble", STAGES, 0.5, Task(part="bubble"), "pipeline bubble"),
    ("layouts", RANKS, 0.0, Task(part="layouts"), "parity, bytes and six layouts on 4 ranks"),
)
"""Each job's name, worker count, fraction of the time reserved for later jobs, task and description."""
START_S = 25.0
"""Time reserved for starting and stopping the workers."""


def run(*, minutes: float | None = None, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Args:
        minutes: The time limit, or None. Jobs that do not fit are skipped.
        command: The command that reproduces the result.
        show: Called before each job.

    Raises:
        ClusterError: If a worker failed.
        KeyboardInterrupt: If interrupted before the first measurement.
    """
    measured: dict[str, dict[str, Any]] = {}
    with TimeLimit(minutes) as limit:
        for name, workers, reserved, task, text in JOBS:
            if not limit.has(reserved):
                continue
            show(Status(text))
            most_s = min(task.most_s, max(1.0, limit.seconds_until(reserved) - START_S))
            with job_folder(task.model_copy(update={"most_s": most_s}).model_dump_json()) as folder:
                try:
                    run_here(WORKER, folder, workers=workers)
                finally:
                    if folder.measured.exists():
                        measured[name] = json.loads(folder.measured.read_text(encoding="utf-8"))
    if limit.stopped and not measured:
        raise KeyboardInterrupt
    return limit.noted(summarise(measured, command=command), "jobs and trials")


def run_links(*, minutes: float, command: str, show: Show = ignore) -> Result:
    """Measure the planner's error on netlab. The arguments and errors are those of `run`."""
    raw: dict[str, Any] = {}
    with TimeLimit(minutes) as limit, Lab(LabSpec(hosts=HOSTS, link=UNSHAPED)) as lab:
        show(Status("one host alone"))
        with job_folder(Task(part="alone").model_dump_json()) as folder:
            run_here(WORKER, folder, workers=1)
            raw["alone"] = json.loads(folder.measured.read_text(encoding="utf-8"))
        show(Status("starting two hosts"))
        with job_folder(Task(part="links", most_s=limit.left_s - 2 * START_S).model_dump_json()) as folder:
            try:
                if not run_in_lab(
                    lab, WORKER, folder, deadline_s=limit.left_s + START_S, on_report=lambda text: show(Status(text))
                ):
                    raise KeyboardInterrupt
            finally:
                if folder.measured.exists():
                    raw |= json.loads(folder.measured.read_text(encoding="utf-8"))
    if limit.stopped and "rates" not in raw:
        raise KeyboardInterrupt
    return limit.noted(score_links(raw, command=command), "link rates")
