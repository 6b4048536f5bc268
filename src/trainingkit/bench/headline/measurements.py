"""What the parts of the benchmark measure, and where it is cached. Increment `VERSION` to invalidate the cache."""

from __future__ import annotations

import hashlib
import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from pydantic import Field, field_validator

from trainingkit.bench.cache import read_kept
from trainingkit.bench.headline.spec import Case, Job
from trainingkit.bench.timetoloss.steps_to_loss import steps_to, whole_rounds
from trainingkit.cluster.machine import cpu_name, has_fast_bf16
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.section import Section
from trainingkit.netlab.spec import parse_rate

VERSION = 1
SLOW, FAST, FREE = "10mbit", "100mbit", "unshaped"
LINKS = (SLOW, FAST)
DELAY_S = 0.02
"""The one-way delay of the shaped links."""


def transfer_s(n_bytes: float, link: str) -> float:
    """Return the shortest time in which a link can carry these bytes."""
    return 8 * n_bytes / (parse_rate(link, field="link") or math.inf)


class Run(Section):
    """One training run, which may have been stopped early."""

    losses: list[list[float]] = Field(description="[steps taken, validation loss], where it is finite")
    clock_s: list[float] = Field(description="by steps taken, the seconds from launch, including any evaluation there")
    sent_bytes: float = Field(description="mean bytes per step that rank 0 reports sending")

    @field_validator("losses", mode="before")
    @classmethod
    def _drop_diverged(cls, losses: Any) -> Any:
        if not isinstance(losses, list) or not all(isinstance(point, list) for point in losses):
            return losses  # A damaged cache file fails the field's own validation.
        return [[step, loss] for step, loss in losses if isinstance(loss, (int, float)) and math.isfinite(loss)]

    @property
    def final_loss(self) -> float | None:
        """The loss after the last step, or None if the run has diverged or was stopped between evaluations."""
        return self.losses[-1][1] if self.losses and self.losses[-1][0] == len(self.clock_s) - 1 else None

    def steps_to(self, target: float | None, period: int) -> int | None:
        """Return the steps to the target loss, interpolated and rounded up to a sync round, or None if it is missed."""
        steps = None if target is None else steps_to(self.losses, target)
        return None if steps is None else min(whole_rounds(steps, period), len(self.clock_s) - 1)

    @staticmethod
    def from_metrics(path: Path, launched_s: float) -> Run:
        """Read what rank 0 of `trainingkit train` has recorded so far. `launched_s` is on the clock of `time.time`."""
        records, _ = read_records(path)
        timed = [record for record in records if isinstance(record, (StepRecord, EvalRecord))]
        ends = {record.step: record.time_s - launched_s for record in timed}
        losses = {record.step: record.metrics["loss"] for record in timed if isinstance(record, EvalRecord)}
        sent = [record.wire_bytes for record in timed if isinstance(record, StepRecord)]
        return Run(
            losses=[[float(step), loss] for step, loss in losses.items()],
            clock_s=[ends[step] for step in sorted(ends)],
            sent_bytes=sum(sent) / max(1, len(sent)),
        )


class StepTimes(Section):
    """The times from which a rival's time to the target is composed."""

    start_s: float = Field(description="from launch until the model is built")
    eval_s: float = Field(description="one evaluation")
    sent_bytes: float = Field(description="bytes per step that rank 0 sends")
    extra_bytes: float = Field(default=0.0, description="what the first steps send beyond that, in total")
    step_s: dict[str, float] = Field(description="by link, the fastest of the timed turns")
    bounded: list[str] = Field(description="links on which `step_s` is a lower bound from bytes and compute time")


class NgramBaseline(Section):
    """The validation loss of counting byte n-grams."""

    tokens: int = Field(description="bytes that were counted")
    loss_by_order: dict[str, float]


@dataclass(frozen=True)
class Cache:
    """A folder of measurements, each named by a hash of what determines it."""

    folder: Path

    def curve_path(self, job: Job) -> Path:
        """Return the path of a loss curve, which depends neither on the CPU's speed nor on the target."""
        job = job.for_curve()
        return self._path("curves", job, job.case.model_dump(exclude={"target", "title", "recipe", "ngram_samples"}))

    def times_path(self, job: Job) -> Path:
        """Return the path of a rival's step times."""
        return self._path("times", job, job.case.workload, job.case.hosts, cpu_name())

    def clock_path(self, job: Job, link: str, repeat: int) -> Path:
        """Return the path of a whole run on a link."""
        return self._path(
            "clock", job, job.case.model_dump(exclude={"title", "ngram_samples"}), link, repeat, cpu_name()
        )

    def ngram_path(self, case: Case) -> Path:
        """Return the path of a case's n-gram baseline."""
        return self.folder / f"ngram-{_digest(case.workload, case.eval_samples, case.ngram_samples)}.json"

    def read_ngram(self, case: Case) -> NgramBaseline | None:
        """Read a case's n-gram baseline, or return None if it is missing or damaged."""
        return read_kept(self.ngram_path(case), NgramBaseline)

    def read_curve(self, job: Job) -> Run | None:
        """Read a loss curve, or return None if it is missing or damaged."""
        return read_kept(self.curve_path(job), Run)

    def read_step_times(self, job: Job) -> StepTimes | None:
        """Read a rival's step times, or return None if they are missing or damaged."""
        return read_kept(self.times_path(job), StepTimes)

    def read_whole_runs(self, job: Job, link: str) -> list[Run]:
        """Read all repeats of a whole run on a link."""
        runs: list[Run] = []
        while (run := read_kept(self.clock_path(job, link, len(runs)), Run)) is not None:
            runs.append(run)
        return runs

    def _path(self, kind: str, job: Job, *more: object) -> Path:
        digest = _digest(torch.__version__, has_fast_bf16(), job.trial.model_dump(), *more)
        return self.folder / kind / f"{job.case.name}-{job.trial.method}-{digest}.json"


def _digest(*key: object) -> str:
    return hashlib.sha256(json.dumps([VERSION, *key], sort_keys=True).encode()).hexdigest()[:16]
