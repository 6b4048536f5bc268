"""Worker functions get typed jobs and return typed values, also partial ones."""

from __future__ import annotations

import math
import os
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from trainingkit.core.errors import ClusterError
from trainingkit_lab.bench.benchmark import Settings
from trainingkit_lab.bench.paired import Turns
from trainingkit_lab.bench.workers import Interrupted, Worker, gather_here, run_here


class Job(Settings):
    """Settings that the tests send to `work`.

    Attributes:
        rates: Sample values that must survive serialization.
        ending: What the worker does after saving a partial result: "return", "crash" or "interrupt".
        caller: The process id that receives SIGINT if `ending` is "interrupt".
    """

    rates: tuple[float, ...] = (1.0, 2.5)
    ending: str = "return"
    caller: int = 0


@dataclass
class Measured:
    """The result of `work`. Its nested and non-finite fields must survive serialization."""

    job: Job
    world_size: int
    turns: Turns = field(default_factory=Turns)
    limits: tuple[float, float] = (math.nan, math.inf)


def work(job: Job, worker: Worker) -> Measured:
    """Report progress, save a partial result, and then end as `job.ending` specifies."""
    measured = Measured(job, worker.world_size)
    worker.report("timing", 0.5, rank=worker.rank)
    worker.save(measured)
    if job.ending == "crash":
        raise SystemExit(3)
    if job.ending == "interrupt":
        os.kill(job.caller, signal.SIGINT)
        time.sleep(60)
    measured.turns.add("plain", 7, 0.25 + worker.rank)
    return measured


@pytest.fixture(autouse=True)
def importable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let worker processes import this test module."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)


def test_worker_arguments_and_results_round_trip_with_types_preserved() -> None:
    job, reports = Job(json_=Path("out.json")), []
    measured = run_here(work, job, workers=2, on_report=lambda **line: reports.append(line))
    assert (measured.job, measured.world_size, measured.turns.seconds) == (job, 2, {"plain": {7: 0.25}})
    assert math.isnan(measured.limits[0]) and measured.limits[1:] == (math.inf,)
    assert reports == [{"part": "timing", "done": 0.5, "rank": 0}]


def test_the_values_of_all_ranks_can_be_gathered() -> None:
    assert [each.turns.seconds["plain"][7] for each in gather_here(work, Job(), workers=2)] == [0.25, 1.25]


def test_a_crash_names_the_rank() -> None:
    with pytest.raises(ClusterError, match=r"rank 0\n.*exit code 3"):
        run_here(work, Job(ending="crash"))


@pytest.mark.long
def test_interrupted_exception_carries_the_partial_result() -> None:
    with pytest.raises(Interrupted) as caught:
        run_here(work, Job(ending="interrupt", caller=os.getpid()))
    assert caught.value.partial.world_size == 1 and not caught.value.partial.turns.seconds
