"""Take and cache the measurements of `bench time-to-loss`, with the curve engine and the network benchmark's trials.

Curves come from unshaped links and step times from shaped ones. Combining them is valid if the first steps on a shaped
link give bitwise identical parameters, and a whole run there takes about the estimated time.
"""

from __future__ import annotations

import hashlib
import math
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from pydantic import TypeAdapter

from trainingkit.bench.cache import read_cached, write_cached
from trainingkit.bench.contenders import PLAIN, REFERENCE
from trainingkit.bench.curves import TIMEOUT_S, Run, record_curve, show_progress, train_in_lab, train_on_loopback
from trainingkit.bench.rank import Rank, RankSettings, open_rank
from trainingkit.bench.stats import FEWEST
from trainingkit.bench.suite.network.trials import NO_TIME, NetworkJob, NetworkMeasurements, time_contenders
from trainingkit.bench.suite.time_to_loss.catalog import COMPRESSION_ALONE, GROUPS, TIMED_AS, members_of
from trainingkit.bench.suite.time_to_loss.search import (
    RATE_SETTING,
    Curve,
    CurveSpec,
    Search,
    Workload,
    digest_of,
    optimizer_of,
)
from trainingkit.bench.time_limit import STOPPED, TimeLimit
from trainingkit.bench.workers import Worker
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import choose
from trainingkit.core.status import Show
from trainingkit.netlab import LabSpec
from trainingkit.optim import SCHEDULES

CONFIRMED_LINK = "100mbit"
START_S, SLOWEST_STEP_S = 300.0, 120.0
"""The startup time and the step time that the deadline of a run on that link allows."""
GROUP_MINUTES = 2.0
"""The time per link and group for trials beyond the minimum number."""
CURVES_SHARE = 0.4
"""The fraction of the time limit that timing leaves for the curves."""


@dataclass(frozen=True)
class Times:
    """The timing trials on one link, by group. With local steps, a trial is one whole sync round."""

    groups: dict[str, NetworkMeasurements]

    def step_s(self, name: str) -> float | None:
        """Return a contender's median step time in the first group that has it, or None if it was not timed."""
        name = TIMED_AS.get(name, name)
        return next((group.turns.median_s(name) for group in self.groups.values() if group.seconds.get(name)), None)

    def speed_ratios(self, name: str, reference: str) -> list[float]:
        """Return the reference's time divided by the contender's, for every round that includes both."""
        pair = TIMED_AS.get(reference, reference), TIMED_AS.get(name, name)
        return [ratio for group in self.groups.values() for ratio in group.turns.ratios(*pair)]

    def bytes_ratio(self, *pair: str) -> float | None:
        """Divide one contender's bytes per step by another's: as counted by the kernel, or else as reported."""
        groups = self.groups.values()
        for counts in ([group.wire_bytes for group in groups], [group.said_bytes for group in groups]):
            own, other = (next((statistics.median(by[name]) for by in counts if by.get(name)), 0) for name in pair)
            if own and other:
                return own / other
        return None

    def rho(self) -> float | None:
        """Return plain DDP's ratio of communication time to compute time."""
        ratios = self.speed_ratios(REFERENCE, PLAIN)
        return statistics.median(ratios) - 1 if ratios else None


@dataclass(frozen=True)
class Cache:
    """A workload's measurements in a folder, each named by a hash of its settings. A damaged file counts as missing."""

    folder: Path
    workload: Workload

    def curve_path(self, spec: CurveSpec) -> Path:
        """Return the path of a curve."""
        return self.folder / "curves" / f"{spec.digest()[:20]}.json"

    def shaped_path(self, spec: CurveSpec, *, whole: bool) -> Path:
        """Return the path of a whole run, or of its first steps, on a shaped link. Its time depends on the CPU."""
        digest = hashlib.sha256(f"{spec.digest()} {self.workload.processor}".encode()).hexdigest()
        return (
            self.folder / "shaped" / f"{CONFIRMED_LINK}-{spec.steps if whole else spec.proof_steps}-{digest[:20]}.json"
        )

    def times_path(self, link: str, group: str) -> Path:
        """Return the path of a group's trials, which depends neither on time limits nor on default settings."""
        job = TypeAdapter(NetworkJob).dump_python(self._job(link, group), exclude={"minutes"}, exclude_defaults=True)
        digest = digest_of(job | {"compute": self.workload.compute, "processor": self.workload.processor})
        return self.folder / "times" / f"{link}-{group}-{digest[:16]}.json"

    def search(self) -> Search:
        """Return the state of the search, given the curves that are cached now."""
        return Search(self.workload, lambda spec: read_cached(self.curve_path(spec), Curve))

    def shaped_run(self, spec: CurveSpec, *, whole: bool) -> Curve | None:
        """Read a whole run, or its first steps, on a shaped link."""
        return read_cached(self.shaped_path(spec, whole=whole), Curve)

    def times(self, link: str) -> Times:
        """Read the trials of a link."""
        groups = {group: read_cached(self.times_path(link, group), NetworkMeasurements) for group in GROUPS}
        return Times({group: trials for group, trials in groups.items() if trials and trials.seconds.get(REFERENCE)})

    def train_missing(self, missing: Callable[[Search], list[CurveSpec]], minutes: float | None, show: Show) -> None:
        """Train the curves that `missing` lists until there are none. No run starts after `minutes`."""
        end_s = math.inf if minutes is None else time.monotonic() + 60 * minutes
        while (runs := missing(self.search())) and time.monotonic() < end_s:
            spec = runs[0]
            about = f"at least {len(runs)} to run; {spec.name}, rate {spec.rate:g}, seed {spec.seed}, "
            run = train_on_loopback(
                train, (spec, spec.steps), spec.hosts, show_progress(show, "curves", spec.steps, about)
            )
            write_cached(self.curve_path(spec), _as_curve(run, spec))

    def run_shaped(self, names: Sequence[str], show: Show, *, whole: bool) -> None:
        """Repeat the named contenders' curves on a shaped link: whole, or up to where the parameters are compared."""
        search, lab = self.search(), LabSpec(hosts=self.workload.hosts, link=CONFIRMED_LINK)
        for spec in [result.curve.spec for name in names if (result := search.reach(name, 0))]:
            if self.shaped_run(spec, whole=whole) is None:
                steps = spec.steps if whole else min(spec.steps, spec.proof_steps)
                watch = show_progress(show, f"at {CONFIRMED_LINK}", steps, f"{spec.name}, ")
                run = train_in_lab(train, (spec, steps), lab, watch, deadline_s=START_S + SLOWEST_STEP_S * steps)
                write_cached(self.shaped_path(spec, whole=whole), _as_curve(run, spec))

    def time_group(self, link: str, group: str, limit: TimeLimit, show: Show, *, again: bool) -> None:
        """Time a group on a link, if its cached trials are incomplete or `again` is set, and if there is time."""
        was_complete = _is_complete(self.times(link).groups.get(group))
        if (was_complete and not again) or not limit.has(CURVES_SHARE):
            return
        until_s = time.monotonic() + limit.seconds_until(CURVES_SHARE)
        job = replace(self._job(link, group), until_s=until_s if math.isfinite(until_s) else None)
        trials = time_contenders(job, lambda status: show(replace(status, part=f"{link}, {group}: {status.part}")))
        if _is_complete(trials) or not was_complete:
            write_cached(self.times_path(link, group), trials)
        if trials.facts.get(STOPPED):
            raise KeyboardInterrupt

    def _job(self, link: str, group: str) -> NetworkJob:
        workload, members = self.workload, members_of(group, self.workload.winner)
        job = NetworkJob(workload.hosts, workload.scale, codec=COMPRESSION_ALONE, link=link, contenders=members)
        return replace(job, minutes=GROUP_MINUTES, loss_steps=0, rounds=FEWEST, guest_turns=FEWEST)


def _is_complete(trials: NetworkMeasurements | None) -> bool:
    """Return whether every contender has enough trials for confidence bounds, unless it failed."""
    if trials is None or NO_TIME in trials.failed.values():
        return False
    return all(len(trials.seconds.get(name, {})) >= FEWEST for name in trials.labels if name not in trials.failed)


def _as_curve(run: Run, spec: CurveSpec) -> Curve:
    if run.final_loss is None:
        problem, found = "The validation loss is NaN or Inf.", f"{spec.name} at a learning rate of {spec.rate:g}"
        raise ClusterError(problem, found=found, next_step="Leave out this contender, or give it a lower rate.")
    return Curve(**run.model_dump(), spec=spec, torch=torch.__version__)


def train(request: tuple[CurveSpec, int], worker: Worker) -> Run:
    """Work as one rank. `request` holds a run's settings and the number of its steps to take."""
    spec, steps = request
    with open_rank(RankSettings(spec.hosts, spec.scale, spec.seed, spec.eval_every, timeout_s=TIMEOUT_S)) as rank:
        return train_on_rank(rank, spec, steps, worker)


def train_on_rank(rank: Rank, spec: CurveSpec, steps: int, worker: Worker) -> Run:
    """Build the contender and record the first `steps` steps of its curve."""
    schedule = choose(SCHEDULES, {"kind": spec.schedule, "warmup_steps": round(0.1 * spec.steps)}, field="schedule")
    rates, lr_factor = {RATE_SETTING[optimizer_of(spec.name)]: spec.rate}, partial(schedule.factor, total=spec.steps)
    replica = rank.enter(spec.name, rates=rates, lr_factor=lr_factor, compute=spec.compute)
    return record_curve(rank, replica, worker, steps, spec.proof_steps)
