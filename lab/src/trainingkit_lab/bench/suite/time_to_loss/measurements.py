"""Measure and cache loss curves and step times, and combine them into the time to the target loss.

Curves come from the curve engine on unshaped links, and step times from the network benchmark's trials on shaped ones.
Combining them is valid if the first steps on a shaped link give bitwise identical parameters, and a whole run there
takes about the estimated time.

The speedup is the ratio of step counts (median over seeds) times the ratio of step times (median over shared rounds).
Its bounds combine the worst and best seed with the bounds of the time ratio. If any seed misses the target, the speedup
and both bounds are 0.
"""

from __future__ import annotations

import hashlib
import math
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from pydantic import TypeAdapter

from trainingkit.core.errors import ClusterError
from trainingkit.core.section import choose
from trainingkit.core.status import ShowStatus
from trainingkit.optim import SCHEDULES
from trainingkit_lab.bench.contenders import PLAIN, REFERENCE, TWIN
from trainingkit_lab.bench.curves import TIMEOUT_S, Run, record_curve, show_progress, train_in_lab, train_on_loopback
from trainingkit_lab.bench.rank import Rank, RankSettings, open_rank
from trainingkit_lab.bench.result import (
    Check,
    Result,
    describe_aa,
    interval_columns,
    make_check,
    make_result,
)
from trainingkit_lab.bench.stats import MIN_SAMPLES, Interval, median_interval
from trainingkit_lab.bench.store import MeasurementStore, stdlib_digest
from trainingkit_lab.bench.suite.network.trials import NO_TIME, NetworkJob, NetworkMeasurements, time_contenders
from trainingkit_lab.bench.suite.time_to_loss import catalog
from trainingkit_lab.bench.suite.time_to_loss.catalog import BASELINE, BF16, EVERY30, label_of
from trainingkit_lab.bench.suite.time_to_loss.search import (
    RATE_SETTING,
    RATES,
    Curve,
    CurveSpec,
    Search,
    Workload,
    digest_of,
    optimizer_of,
)
from trainingkit_lab.bench.workers import STOPPED, TimeLimit, Worker
from trainingkit_lab.netlab import LabSpec

CONFIRMED_LINK = "100mbit"
START_S, SLOWEST_STEP_S = 300.0, 120.0
"""The startup time and the step time that the deadline of a run on that link allows."""
GROUP_MINUTES = 2.0
"""The time per link and group for trials beyond the minimum number."""
CURVES_SHARE = 0.4
"""The fraction of the time limit that timing leaves for the curves."""
GOALS = {"100mbit": 9.0, "25mbit": 30.0, "10mbit": 70.0}
"""The speedup over plain DDP to reach on each link. It is 1 on other links, and half as much over bf16 gradients."""
REFERENCES = {"speedup": BASELINE, "speedup_vs_bf16": BF16}
BOUNDS = "worst seed x lower bound of the seconds' 90 % interval to best seed x upper bound"
MISSED = Interval.exact(0.0)


@dataclass(frozen=True)
class Times:
    """The step times measured on one link, by contender group. With local steps, a trial spans one sync round."""

    groups: dict[str, NetworkMeasurements]

    def step_s(self, name: str) -> float | None:
        """Return a contender's median step time in the first group that has it, or None if it was not timed."""
        name = catalog.TIMED_AS.get(name, name)
        return next((group.turns.median_s(name) for group in self.groups.values() if group.seconds.get(name)), None)

    def speed_ratios(self, name: str, reference: str) -> list[float]:
        """Return the reference's time divided by the contender's, for every timing round that includes both."""
        pair = catalog.TIMED_AS.get(reference, reference), catalog.TIMED_AS.get(name, name)
        return [ratio for group in self.groups.values() for ratio in group.turns.ratios(*pair)]

    def bytes_ratio(self, *pair: str) -> float | None:
        """Return the ratio of two contenders' bytes per step, from kernel counters if available, else self-reported."""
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
    store: MeasurementStore = field(default_factory=MeasurementStore)

    def curve_path(self, spec: CurveSpec) -> Path:
        """Return the cache path of a loss curve."""
        return self.folder / "curves" / f"{spec.digest()[:20]}.json"

    def shaped_path(self, spec: CurveSpec, *, whole: bool) -> Path:
        """Return the cache path of a run on a rate-limited link: the complete run if `whole`, else its first steps."""
        digest = hashlib.sha256(f"{spec.digest()} {self.workload.processor}".encode()).hexdigest()
        steps = spec.steps if whole else spec.proof_steps
        return self.folder / "shaped" / f"{CONFIRMED_LINK}-{steps}-{digest[:20]}.json"

    def times_path(self, link: str, group: str) -> Path:
        """Return the cache path of a contender group's step times. Time limits and defaults are not in its key."""
        job = TypeAdapter(NetworkJob).dump_python(self._job(link, group), exclude={"minutes"}, exclude_defaults=True)
        digest = digest_of(job | {"compute": self.workload.compute, "processor": self.workload.processor})
        return self.folder / "times" / f"{link}-{group}-{digest[:16]}.json"

    def search(self) -> Search:
        """Return a new search for learning rates and run lengths that reads the cached loss curves."""
        return Search(self.workload, lambda spec: self.store.read(self.curve_path(spec), Curve))

    def shaped_run(self, spec: CurveSpec, *, whole: bool) -> Curve | None:
        """Read a cached run on a rate-limited link: the complete run if `whole`, else its first steps."""
        return self.store.read(self.shaped_path(spec, whole=whole), Curve)

    def times(self, link: str) -> Times:
        """Read the cached timing trials of a link."""
        groups = {group: self.store.read(self.times_path(link, group), NetworkMeasurements) for group in catalog.GROUPS}
        return Times({group: trials for group, trials in groups.items() if trials and trials.seconds.get(REFERENCE)})

    def train_missing(
        self, missing: Callable[[Search], list[CurveSpec]], minutes: float | None, show: ShowStatus
    ) -> None:
        """Train and cache the runs that `missing` lists, until none is left. No run starts after `minutes`."""
        end_s = math.inf if minutes is None else time.monotonic() + 60 * minutes
        while (runs := missing(self.search())) and time.monotonic() < end_s:
            spec = runs[0]
            about = f"at least {len(runs)} to run; {spec.name}, rate {spec.rate:g}, seed {spec.seed}, "
            watch = show_progress(show, "curves", spec.steps, about)
            run = train_on_loopback(train, (spec, spec.steps), spec.hosts, watch)
            self.store.write(self.curve_path(spec), _as_curve(run, spec), stdlib_digest())

    def run_shaped(self, names: Sequence[str], show: ShowStatus, *, whole: bool) -> None:
        """Retrain contenders on a rate-limited link: to the end if `whole`, else until their weights are hashed."""
        search, lab = self.search(), LabSpec(hosts=self.workload.hosts, link=CONFIRMED_LINK)
        for spec in [result.curve.spec for name in names if (result := search.reach(name, 0))]:
            if self.shaped_run(spec, whole=whole) is None:
                steps = spec.steps if whole else min(spec.steps, spec.proof_steps)
                watch = show_progress(show, f"at {CONFIRMED_LINK}", steps, f"{spec.name}, ")
                run = train_in_lab(train, (spec, steps), lab, watch, deadline_s=START_S + SLOWEST_STEP_S * steps)
                self.store.write(self.shaped_path(spec, whole=whole), _as_curve(run, spec), stdlib_digest())

    def time_group(self, link: str, group: str, limit: TimeLimit, show: ShowStatus, *, again: bool) -> None:
        """Time a group of contenders on a link if time allows. Complete cached timings are kept unless `again`."""
        was_complete = _is_complete(self.times(link).groups.get(group))
        if (was_complete and not again) or not limit.has_left(CURVES_SHARE):
            return
        until_s = time.monotonic() + limit.seconds_until(CURVES_SHARE)
        job = replace(self._job(link, group), until_s=until_s if math.isfinite(until_s) else None)
        trials = time_contenders(job, lambda status: show(replace(status, part=f"{link}, {group}: {status.part}")))
        if _is_complete(trials) or not was_complete:
            self.store.write(self.times_path(link, group), trials, stdlib_digest())
        if trials.facts.get(STOPPED):
            raise KeyboardInterrupt

    def _job(self, link: str, group: str) -> NetworkJob:
        workload, members = self.workload, catalog.members_of(group, self.workload.winner)
        job = NetworkJob(workload.hosts, workload.scale, codec=catalog.COMPRESSION_ALONE, link=link, contenders=members)
        return replace(job, minutes=GROUP_MINUTES, loss_steps=0, rounds=MIN_SAMPLES, guest_turns=MIN_SAMPLES)


def _is_complete(trials: NetworkMeasurements | None) -> bool:
    """Return whether every contender has enough trials for confidence bounds, unless it failed."""
    if trials is None or NO_TIME in trials.failed.values():
        return False
    return all(len(trials.seconds.get(name, {})) >= MIN_SAMPLES for name in trials.labels if name not in trials.failed)


def _as_curve(run: Run, spec: CurveSpec) -> Curve:
    if run.final_loss is None:
        problem, found = "The validation loss is NaN or Inf.", f"{spec.name} at a learning rate of {spec.rate:g}"
        raise ClusterError(problem, found=found, next_step="Leave out this contender, or give it a lower rate.")
    return Curve(**run.model_dump(), spec=spec, torch=torch.__version__)


def train(request: tuple[CurveSpec, int], worker: Worker) -> Run:
    """Train a loss curve on this rank. `request` holds the run's settings and the number of steps to take."""
    spec, steps = request
    with open_rank(RankSettings(spec.hosts, spec.scale, spec.seed, spec.eval_every, timeout_s=TIMEOUT_S)) as rank:
        return train_on_rank(rank, spec, steps, worker)


def train_on_rank(rank: Rank, spec: CurveSpec, steps: int, worker: Worker) -> Run:
    """Build the contender and record the first `steps` steps of its curve."""
    schedule = choose(SCHEDULES, {"kind": spec.schedule, "warmup_steps": round(0.1 * spec.steps)}, field="schedule")
    rates, lr_factor = {RATE_SETTING[optimizer_of(spec.name)]: spec.rate}, partial(schedule.factor, total=spec.steps)
    replica = rank.build_replica(spec.name, rates=rates, lr_factor=lr_factor, compute=spec.compute)
    return record_curve(rank, replica, worker, steps, spec.proof_steps)


@dataclass(frozen=True)
class Summary:
    """Builds the benchmark result from the cached loss curves and each link's step times.

    Attributes:
        names: The contenders that should have curves. Those that the catalog lacks get rows, too.
        groups: The groups that should have step times.
    """

    cache: Cache
    search: Search
    times: Mapping[str, Times]
    names: Sequence[str] = ()
    groups: Sequence[str] = ()

    def result(self) -> Result:
        """Build the checks, rows, facts and notes."""
        speedups, bits = list(self.speedup_checks()), self.same_bits()
        checks = [*speedups, *bits_checks(bits, claims=bool(speedups)), *self.every30_checks()]
        rows, notes = [*self.rows(), *self.every30_rows()], [*self._notes_on_runs(bits), *self._notes_on_missing()]
        noise = self._describe_worst_noise()
        return make_result("time-to-loss", checks=checks, rows=rows, aa=noise, facts=self._facts(), notes=notes)

    def speedup(self, link: str, name: str, reference: str) -> Interval | None:
        """Return the speedup in time to the target, or None without data. It has no bounds while curves are missing."""
        steps = self.search.step_ratios(name, reference)
        seconds = median_interval(self.times[link].speed_ratios(name, reference))
        if not steps or not math.isfinite(seconds.value):
            return None
        if 0.0 in steps:
            return MISSED
        value = statistics.median(steps) * seconds.value
        if not (self.search.is_settled(name) and self.search.is_settled(reference)):
            return Interval(value, math.nan, math.nan)
        return Interval(value, min(steps) * seconds.low, max(steps) * seconds.high)

    def speedup_checks(self) -> Iterator[Check]:
        """Check the speedup over plain DDP with fp32 and with bf16 gradients on each link."""
        for link in self.times:
            for key, reference in REFERENCES.items():
                goal = GOALS.get(link, 1.0) / (2 if reference == BF16 else 1)
                if speedup := self.speedup(link, self.search.workload.winner, reference):
                    yield make_check(f"{key}@{link}", speedup, f">= {goal:g}", bounds=BOUNDS)

    def same_bits(self) -> dict[str, bool | None]:
        """Return for each contender whether a rate-limited link gave identical parameters, or None if untested."""
        bits: dict[str, bool | None] = {}
        for name in (*self.search.workload.compared, *filter(self.search.reaches, self.names)):
            result = self.search.reach(name, 0)
            shaped = result and self.cache.shaped_run(result.curve.spec, whole=False)
            bits[name] = shaped.proof == result.curve.proof if result and shaped else None
        return bits

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield one row per link, table section and contender that has a loss curve or a step time."""
        for link, times in self.times.items():
            for kind, labels in catalog.kinds_of(self.search.workload.winner, self.names).items():
                for name, label in labels.items() if catalog.ONLY_ON.get(kind, link) == link else ():
                    if self.search.reaches(name) or times.step_s(name) is not None:
                        yield {"link": link, "kind": kind, "name": name, "label": label, **self._row(link, kind, name)}

    def every30_rows(self) -> list[dict[str, Any]]:
        """Return the losses of the baseline and of `EVERY30` after every tenth sync round, if both have been run."""
        curves = [curve for run in self.search.every30_runs()[1] if (curve := self.search.find(run))]
        dense, local = (curve.losses for curve in curves) if len(curves) == 2 else ([], [])
        return [
            {"kind": "every30", "rounds": round(step / 30), "dense": plain, "every30": loss, "gap": loss - plain}
            for step, loss in local
            for dense_step, plain in dense
            if step == dense_step and step % 300 == 0
        ]

    def every30_checks(self) -> Iterator[Check]:
        """Check the traffic of `EVERY30` relative to plain DDP, and the fraction of its step time spent syncing."""
        link = catalog.ONLY_ON["every30"]
        times = self.times.get(link, Times({}))
        if (share := times.bytes_ratio(EVERY30, BASELINE)) is not None:
            yield make_check("every30_bytes_share", share, "<= 2.5e-4", bounds="no bounds: counted")
        if stalls := [1 - speed for speed in times.speed_ratios(EVERY30, REFERENCE)]:
            yield make_check(f"stall_share@{link}", median_interval(stalls), "<= 0.05")

    def _row(self, link: str, kind: str, name: str) -> dict[str, Any]:
        winner, seeds, step_s = self.search.workload.winner, self.search.reaches(name), self.times[link].step_s(name)
        steps = statistics.median(each.steps for each in seeds) if seeds else None
        row = {
            "judged": name == winner,
            "rate": seeds[0].curve.spec.rate if seeds else None,
            "length": seeds[0].curve.steps if seeds else None,
            "last_loss": statistics.fmean(each.curve.last_loss for each in seeds) if seeds else None,
            "steps_to_loss": steps,
            "steps_by_seed": self._steps_by_seed(name),
            "reached": all(each.reached for each in seeds) if seeds else None,
            "step_s": step_s,
            "minutes": steps * step_s / 60 if steps is not None and step_s is not None else None,
        }
        pairs = {key: (name, reference) for key, reference in REFERENCES.items()}
        for key, pair in (pairs | ({"times_judged": (winner, name)} if kind == "ablation" else {})).items():
            ratio = self.speedup(link, *pair)
            ratio = Interval.exact(math.nan) if ratio is None or ratio == MISSED else ratio
            row |= interval_columns(ratio, key, f"{key}_low", f"{key}_high")
        return row | {"curve": seeds[0].curve.losses if seeds else []}

    def _steps_by_seed(self, name: str) -> list[float | None]:
        return [each.steps if each.reached else None for each in self.search.reaches(name)]

    def _facts(self) -> dict[str, Any]:
        search, workload = self.search, self.search.workload
        reported = next((group.facts for times in self.times.values() for group in times.groups.values()), {})
        return {
            "hosts": workload.hosts,
            "scale": workload.scale,
            "compute": workload.compute,
            "baseline": f"{label_of(BASELINE)}, AdamW, {workload.steps} steps with a cosine",
            "judged": workload.winner,
            "target": search.target,
            "baseline_ends_by_seed": [curve.last_loss for curve in search.curves_at(BASELINE, workload.steps)],
            "steps_by_seed": {name: self._steps_by_seed(name) for name in (BASELINE, workload.winner)},
            "sweep_by_optimizer": {optimizer: search.describe_sweep(optimizer) for optimizer in RATES},
            "rho_by_link": {link: times.rho() for link, times in self.times.items()},
            **{name: value for name, value in reported.items() if name not in ("optimizer", STOPPED)},
        }

    def _describe_worst_noise(self) -> dict[str, Any]:
        """Describe the A/A comparison of the noisiest group on any link."""
        noisiest = "no communication against itself, the noisiest"
        tests = [
            (group.turns.ratio(TWIN, REFERENCE), group.rounds, f"{noisiest}: {link}, {name}")
            for link, times in self.times.items()
            for name, group in times.groups.items()
        ]
        return describe_aa(*max(tests, key=lambda test: abs(test[0].value - 1.0))) if tests else {}

    def _notes_on_runs(self, bits: Mapping[str, bool | None]) -> Iterator[str]:
        """Yield notes on confirmation runs, missed targets, learning rates at a sweep's edge, and unequal weights."""
        search, winner, link = self.search, self.search.workload.winner, CONFIRMED_LINK
        for name in dict.fromkeys((BASELINE, winner)):
            if (result := search.reach(name, 0)) and (run := self.cache.shaped_run(result.curve.spec, whole=True)):
                step_s = self.times.get(link, Times({})).step_s(name)
                estimate = "" if step_s is None else f"; estimated from step times: {run.steps * step_s / 60:.1f}"
                yield (
                    f"Confirmed at {link}: {label_of(name)}, {run.steps} steps to loss {run.last_loss:.4f}, took "
                    f"{run.seconds / 60:.1f} minutes by the clock{estimate}."
                )
        effects = (winner, "there is no speedup"), (BF16, "its full length is used, which understates its time")
        for name, effect in effects:
            for curve in (result.curve for result in search.reaches(name) if not result.reached):
                yield (
                    f"Not reached: {label_of(name)}, seed {curve.spec.seed}, ends its {curve.steps} steps at "
                    f"{curve.last_loss:.4f}, above the target {search.target:.4f}; {effect}."
                )
        for optimizer in RATES:
            if (sweep := search.describe_sweep(optimizer))["rate"] is not None and not sweep["half_and_double_worse"]:
                yield (
                    f"The best learning rate of {optimizer}, {sweep['rate']:g}, is at the edge of the range tried over "
                    f"{sweep['steps']} steps."
                )
        if unequal := [name for name, same in bits.items() if same is False]:
            yield f"Parameters at {link} differ from those on unlimited links: {', '.join(unequal)}."
        if untested := [name for name, same in bits.items() if same is None]:
            yield f"Bitwise equality was not verified at {link}: {', '.join(untested)}."

    def _notes_on_missing(self) -> Iterator[str]:
        """Report the missing curves and times, and the contenders that failed while they were timed."""
        every30 = self.search.missing_every30_runs() if "every30" in self.groups else []
        for run in (*self.search.missing_runs(self.names), *every30):
            scale = "" if run.scale == "full" else f", {run.scale}"
            yield f"Missing curve: {run.name}, rate {run.rate:g}, {run.steps} steps, seed {run.seed}{scale}."
        for link, times in self.times.items():
            if missing := [group for group in catalog.groups_on(link, self.groups) if group not in times.groups]:
                yield f"Missing times at {link}: {', '.join(missing)}."
            for group in times.groups.values():
                yield from (f"At {link} {label_of(name)} stopped: {why}" for name, why in group.failed.items())


def bits_checks(bits: Mapping[str, bool | None], *, claims: bool) -> list[Check]:
    """Check that all contenders are bitwise reproducible. Return [] if none was tested and `claims` is False."""
    if not claims and all(same is None for same in bits.values()):
        return []
    return [make_check("same_bits", all(bits.values()), ">= 1", bounds="no bounds: all or not")]
