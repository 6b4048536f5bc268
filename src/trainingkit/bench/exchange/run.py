"""Run the exchange benchmark's jobs sequentially and build its result."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from trainingkit.bench.exchange.footprint import Footprint
from trainingkit.bench.exchange.spec import BASE_RANKS, ISLANDS, MOST_RANKS, REAL, SIMULATED, Task
from trainingkit.bench.exchange.summary import Figures, summarise
from trainingkit.bench.jobs import run_here, run_in_lab
from trainingkit.bench.result import Result
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.codec import parse
from trainingkit.codec.size import is_low_rank
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.status import Show, Status, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.spec import parse_rate

WORKER = "trainingkit.bench.exchange.worker"
GRACE_S = 5.0
DEADLINE_S = 600.0
LAB_SHARE = 0.5
"""The fraction of the time limit given to the trials between islands."""
START_S = 15.0
"""Time reserved for starting and stopping the workers."""


@dataclass(frozen=True)
class ExchangeSpec:
    """Selects the measurements to run.

    Args:
        real, simulated: The rank counts at which to measure a footprint.
        repeats: How often to measure each of the two footprints that are compared.
        islands: The number of hosts in each island. If empty, no lab is started.
        link, between: The rate of each host's link and of each island's uplink.
    """

    task: Task
    real: tuple[int, ...] = (2, 4, 8)
    simulated: tuple[int, ...] = (BASE_RANKS, 16, 32, MOST_RANKS)
    repeats: int = 5
    islands: tuple[int, ...] = (2, 2)
    link: str = "1gbit"
    between: str = "20mbit"


def run(spec: ExchangeSpec, *, minutes: float | None = None, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Args:
        minutes: The time limit, or None. Measurements that do not fit are skipped.
        command: The command that reproduces the result.
        show: Called before each job.

    Raises:
        ConfigError: If the codec or a rate is invalid, or the rank counts allow no comparison.
        ClusterError: If a worker fails or the lab cannot be created.
        KeyboardInterrupt: If interrupted before the first measurement.
    """
    _check(spec)
    footprints: dict[tuple[str, int], list[Footprint]] = {}
    turns: dict[str, Any] = {}
    with TimeLimit(minutes) as limit:
        for task, text in _footprint_tasks(spec):
            if limit.has(LAB_SHARE if spec.islands else 0.0):
                show(Status(text))
                footprint = _measure_real(task) if task.how == REAL else _measure_simulated(task)
                footprints.setdefault((task.how, task.ranks), []).append(footprint)
        if spec.islands:
            show(Status(f"islands {'+'.join(map(str, spec.islands))}, {spec.between} between them"))
            _time_islands(spec, limit.left_s, turns)
    if limit.stopped and not footprints and not turns:
        raise KeyboardInterrupt
    result = summarise(spec.task, Figures(footprints, turns or None), _facts(spec), command=command)
    return limit.noted(result, "memory measurements and trials")


def _footprint_tasks(spec: ExchangeSpec) -> Iterator[tuple[Task, str]]:
    """Yield the footprint jobs and their descriptions, starting with those that the checks need."""
    for number in range(spec.repeats):
        for ranks in (BASE_RANKS, MOST_RANKS):
            yield _task(spec, SIMULATED, ranks), f"{ranks} simulated ranks, {number + 1} of {spec.repeats}"
    for ranks in spec.real:
        yield _task(spec, REAL, ranks), f"{ranks} real ranks"
    for ranks in spec.simulated:
        if ranks not in (BASE_RANKS, MOST_RANKS):
            yield _task(spec, SIMULATED, ranks), f"{ranks} simulated ranks"


def _check(spec: ExchangeSpec) -> None:
    if is_low_rank(parse(spec.task.codec, field="--codec")):
        raise ConfigError(
            "This benchmark exchanges flat tensors, which lowrank does not factorize.",
            field="--codec",
            found=spec.task.codec,
            expected="a codec that starts with all or topk",
            next_step="Measure lowrank with trainingkit bench network.",
        )
    parse_rate(spec.link, field="--link")
    parse_rate(spec.between, field="--between")
    if len(set(spec.islands)) > 1 or len(spec.islands) == 1 or (spec.islands and spec.islands[0] < 2):
        raise ConfigError(
            "These islands leave nothing to compare.",
            field="--islands",
            found="+".join(map(str, spec.islands)),
            expected="two or more equal islands of at least two hosts, for example 2+2",
            next_step="Change the sizes, or leave the option out.",
        )


def _task(spec: ExchangeSpec, how: str, ranks: int) -> Task:
    return spec.task.model_copy(update={"how": how, "ranks": ranks})


def _facts(spec: ExchangeSpec) -> dict[str, Any]:
    task = spec.task
    facts: dict[str, Any] = {"codec": task.codec, "elements": task.elements, "bucket_elements": task.bucket_elements}
    if spec.islands:
        facts |= {"islands": "+".join(map(str, spec.islands)), "link": spec.link, "between": spec.between}
    return facts


def _measure_real(task: Task) -> Footprint:
    with job_folder(task.model_dump_json()) as folder:
        run_here(WORKER, folder, workers=task.ranks)
        return Footprint(**json.loads(folder.measured.read_text(encoding="utf-8")))


def _measure_simulated(task: Task) -> Footprint:
    with job_folder(task.model_dump_json()) as folder:
        argv = [sys.executable, "-m", WORKER, str(folder.path)]
        process = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
        if process.returncode != 0:
            raise ClusterError(
                "The benchmark's simulation failed.",
                field=f"{task.ranks} simulated ranks",
                found=process.stderr.strip()[-2000:],
                next_step="Try a smaller --size.",
            )
        return Footprint(**json.loads(folder.measured.read_text(encoding="utf-8")))


def _time_islands(spec: ExchangeSpec, left_s: float, turns: dict[str, Any]) -> None:
    """Time both exchanges and store the trials in `turns`. Raise KeyboardInterrupt if they end early."""
    hosts = sum(spec.islands)
    starts = [sum(spec.islands[:island]) for island in range(len(spec.islands))]
    islands = [list(range(start, start + size)) for start, size in zip(starts, spec.islands, strict=True)]
    most_s = max(1.0, min(spec.task.most_s, left_s - START_S))
    task = _task(spec, ISLANDS, hosts).model_copy(update={"islands": islands, "most_s": most_s})
    lab_spec = LabSpec(hosts=hosts, islands=spec.islands, link=spec.link, between=spec.between)
    with Lab(lab_spec) as lab, job_folder(task.model_dump_json()) as folder:
        completed = run_in_lab(lab, WORKER, folder, deadline_s=DEADLINE_S + most_s, env={"OMP_NUM_THREADS": "1"})
        turns |= json.loads(folder.measured.read_text(encoding="utf-8"))
    if not completed:
        raise KeyboardInterrupt
