"""Decide which loss curves to train next, given the cached ones, and how many steps each contender needs.

Learning rates come first. Each optimizer's peak rate is chosen by a single-seed sweep of short, uncompressed runs,
unless a contender names its own. AdamW contenders train longer, which can change the best rate, so their two best rates
are rerun at the baseline's length. A rate is accepted once half and double of it have given a higher final loss.

The target is the baseline's mean final loss. A contender is scored at the shortest run length at which every seed
reaches it. The first seed bisects a few candidate lengths. The other seeds then run at the result, and the search moves
upward if one misses.
"""

from __future__ import annotations

import functools
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from pydantic import Field

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check
from trainingkit_lab.bench.contenders import Compute, parse_name, sync_period
from trainingkit_lab.bench.curves import Run
from trainingkit_lab.bench.result import hash_settings
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.suite.time_to_loss import catalog
from trainingkit_lab.bench.suite.time_to_loss.catalog import BASELINE, BF16, COMPRESSION_ALONE, EVERY30

VERSION = 1
"""Increment this after any change that affects the curves or step times, to invalidate the cache."""
RATES = {"adamw": (1.5e-3, 3e-3, 7.5e-4), "muon": (8e-2, 1.6e-1, 4e-2)}
"""The sweep's initial rates: the best at full scale, its double and its half. The range grows as needed."""
MAX_RATES = 6
RATE_SETTING = {"adamw": "lr", "muon": "muon_lr"}
LENGTH_FRACTIONS = (0.2, 0.25, 0.3, 0.35, 0.4, 0.5, 0.6, 0.8)
"""Candidate run lengths for other optimizers than AdamW, as fractions of the baseline's samples."""
EXTRA_STEPS_FRACTION = 0.1
"""The fraction of extra steps that `COMPRESSION_ALONE` may use to reach the target."""
LENGTH_MULTIPLE = 4
"""Run lengths are multiples of this."""
EVERY30_STEPS = 3000


class CurveSpec(Section):
    """Settings of one run of one contender."""

    name: str = Field(min_length=1, description="contender name, in the syntax of `bench.contenders`")
    rate: float = Field(gt=0, description="peak learning rate")
    steps: int = Field(ge=1, description="total steps of the learning rate schedule")
    schedule: str = Field(default="cosine", description="learning rate schedule after a warm-up over 10 % of the steps")
    seed: int = Field(default=0, ge=0, description="seed of the weights and the data order")
    hosts: int = Field(default=4, ge=1, description="ranks")
    scale: str = Field(default="full", description="model size")
    eval_every: int = Field(default=10, ge=1, description="steps between two validation losses")
    proof_steps: int = Field(default=20, ge=1, description="step at which the parameter digest is recorded")
    compute: Compute = Field(default="bf16", description="compute dtype, unless the contender's name sets one")

    def digest(self) -> str:
        """Hash everything that determines the curve. bf16 is omitted, so that older cached curves stay valid."""
        return digest_of(self.model_dump(exclude={"compute"} if self.compute == "bf16" else None))


class Curve(Run):
    """A training run's loss curve together with its settings."""

    spec: CurveSpec
    torch: str = Field(description="version")
    eval_seconds: float = Field(default=0.0, description="time spent on validation, in files without `clock_s`")

    @property
    def steps(self) -> int:
        """The total steps of the learning-rate schedule."""
        return self.spec.steps


@dataclass(frozen=True)
class Workload:
    """The options that determine which curves and step times are needed, and the CPU on which steps are timed."""

    hosts: int
    scale: str
    steps: int
    sweep_steps: int
    seeds: int
    winner: str
    compute: Compute
    processor: str

    @property
    def compared(self) -> tuple[str, ...]:
        """The contenders that the speedup checks compare: the baseline, `winner` and bf16 DDP."""
        return tuple(dict.fromkeys((BASELINE, self.winner, BF16)))

    def curve_spec(self, name: str, rate: float, steps: int, seed: int = 0) -> CurveSpec:
        """Return the settings of one training run."""
        run = {"name": name, "rate": rate, "steps": steps, "seed": seed, "eval_every": 10 if steps >= 120 else 5}
        return check(CurveSpec, run | {"hosts": self.hosts, "scale": self.scale, "compute": self.compute})

    def deciding_steps(self, optimizer: str) -> int:
        """Return the steps per run in an optimizer's final learning-rate sweep. AdamW uses the baseline's steps."""
        return self.steps if optimizer == "adamw" else self.sweep_steps

    def seeds_of(self, name: str) -> range:
        """Return the seeds with which a contender is trained."""
        return range(self.seeds if catalog.TRAINED_AS.get(name, name) in (BASELINE, self.winner) else 1)

    def lengths(self, name: str) -> list[int]:
        """Return a contender's candidate run lengths in ascending order, rounded to whole sync rounds.

        AdamW contenders use the baseline's length, except that `COMPRESSION_ALONE` may run longer. Smaller batches get
        proportionally more steps.
        """
        named, usual_batch = parse_name(name), SCALES[self.scale].batch_size
        grain, batch = math.lcm(LENGTH_MULTIPLE, sync_period(named.method)), named.batch or usual_batch
        steps = self.steps * usual_batch / batch
        if name.removesuffix(catalog.IN_FP32) == COMPRESSION_ALONE:
            extra_steps = LENGTH_MULTIPLE * max(1, round(EXTRA_STEPS_FRACTION * self.steps / LENGTH_MULTIPLE))
            return [self.steps, self.steps + extra_steps]
        if optimizer_of(name) == "adamw":
            return [self.steps if batch == usual_batch else grain * math.ceil(steps / grain)]
        return sorted({grain * max(1, round(share * steps / grain)) for share in LENGTH_FRACTIONS})


@dataclass(frozen=True)
class StepsToTarget:
    """The steps that one contender and seed needed to reach the target loss, or the run's length if it never did."""

    steps: float
    reached: bool
    curve: Curve


class Search:
    """The search for each contender's learning rate and run length. Create a new one after a curve is added.

    Attributes:
        curves: The outcome of every lookup so far.
    """

    def __init__(self, workload: Workload, read: Callable[[CurveSpec], Curve | None]) -> None:
        self.workload = workload
        self.curves: dict[CurveSpec, Curve | None] = {}
        self._read = read
        self._sweeps: dict[str, list[CurveSpec]] = {}

    def find(self, spec: CurveSpec) -> Curve | None:
        """Return the cached loss curve for these settings, or None if it is missing."""
        if spec not in self.curves:
            self.curves[spec] = self._read(spec)
        return self.curves[spec]

    def sweep(self, optimizer: str) -> list[CurveSpec]:
        """Return the runs of an optimizer's learning-rate sweep. The list can grow as their results arrive."""
        if optimizer not in self._sweeps:
            short_steps, final_steps = self.workload.sweep_steps, self.workload.deciding_steps(optimizer)
            runs = self._widen_sweep(optimizer, RATES[optimizer], short_steps)
            if final_steps != short_steps and (ranked := self._rank_rates(runs)):
                runs += self._widen_sweep(optimizer, ranked[:2], final_steps)
            self._sweeps[optimizer] = runs
        return self._sweeps[optimizer]

    def swept_rate(self, optimizer: str) -> float | None:
        """Return the learning rate with the lowest final loss, or None if the optimizer's sweep is incomplete."""
        return next(iter(self._rank_rates(self._final_runs(optimizer))), None)

    def describe_sweep(self, optimizer: str) -> dict[str, Any]:
        """Return the best rate, the run length, all final losses, and whether the optimum is bracketed."""
        runs, rate = self._final_runs(optimizer), self.swept_rate(optimizer)
        return {
            "rate": rate,
            "steps": self.workload.deciding_steps(optimizer),
            "loss_by_rate": {f"{curve.spec.rate:g}": curve.last_loss for curve in self._curves_by_rate(runs)},
            "half_and_double_worse": rate is not None and {rate / 2, 2 * rate} <= {run.rate for run in runs},
        }

    def learning_rate_for(self, name: str) -> float | None:
        """Return the learning rate that a contender's name specifies, or else the best one of its optimizer's sweep."""
        optimizer = optimizer_of(name)
        given = parse_name(name).optimizer.get(RATE_SETTING[optimizer])
        return self.swept_rate(optimizer) if given is None else float(given)

    def curve_at(self, name: str, steps: int, seed: int) -> Curve | None:
        """Return a contender's curve for a length and seed, at its chosen learning rate."""
        rate = self.learning_rate_for(name)
        return None if rate is None else self.find(self.workload.curve_spec(name, rate, steps, seed))

    def curves_at(self, name: str, steps: int) -> list[Curve]:
        """Return a contender's curves of one length, for all seeds that have been run."""
        return [curve for seed in self.workload.seeds_of(name) if (curve := self.curve_at(name, steps, seed))]

    @functools.cached_property
    def target(self) -> float | None:
        """The baseline's mean final loss over all seeds, or None if a seed is missing."""
        ends = [curve.last_loss for curve in self.curves_at(BASELINE, self.workload.steps)]
        return statistics.fmean(ends) if len(ends) == self.workload.seeds else None

    def next_run(self, name: str, seed: int) -> CurveSpec | None:
        """Return the next run that a contender needs, or None if it needs none or depends on missing results."""
        if (rate := self.learning_rate_for(name)) is None:
            return next(run for run in self.sweep(optimizer_of(name)) if self.find(run) is None)
        lengths, tried = self.workload.lengths(name), self._tried_lengths(name)
        if len(lengths) == 1:
            steps = lengths[0]
        elif (steps := next_length(lengths, tried)) is None:
            steps = min((length for length, reaches in tried.items() if reaches), default=None)
        elif seed > 0:
            return None  # The first seed is still bisecting.
        run = None if steps is None else self.workload.curve_spec(name, rate, steps, seed)
        return run if run is not None and self.find(run) is None else None

    def missing_runs(self, names: Sequence[str]) -> list[CurveSpec]:
        """Return the next run of each contender and seed, starting with the contenders that the checks compare."""
        ordered = (*(name for name in self.workload.compared if name in names), *names)
        runs = (self.next_run(name, seed) for name in ordered for seed in self.workload.seeds_of(name))
        return list(dict.fromkeys(run for run in runs if run is not None))

    def is_settled(self, name: str) -> bool:
        """Return whether a contender needs no further runs."""
        return self.target is not None and not self.missing_runs([catalog.TRAINED_AS.get(name, name)])

    def reach(self, name: str, seed: int) -> StepsToTarget | None:
        """Return the steps to the target loss in the shortest run that reaches it, or else the longest run's steps.

        A baseline seed that ends above the target counts as reaching it at its last step, which favors the baseline.
        The result is None if a curve is missing.
        """
        name = catalog.TRAINED_AS.get(name, name)
        tried = self._tried_lengths(name)
        length = min((steps for steps, reaches in tried.items() if reaches), default=max(tried, default=None))
        if length is None or (curve := self.curve_at(name, length, seed)) is None:
            return None
        steps = curve.steps_to(self.target, sync_period(parse_name(name).method))
        return StepsToTarget(float(steps or length), steps is not None or name == BASELINE, curve)

    def reaches(self, name: str) -> list[StepsToTarget]:
        """Return a contender's steps to the target loss for each seed that has been run."""
        return [result for seed in self.workload.seeds_of(name) if (result := self.reach(name, seed))]

    def step_ratios(self, name: str, reference: str) -> list[float]:
        """Return the reference's steps divided by the contender's, paired by seed.

        A seed that misses the target gives 0. A reference that misses it counts with its run length, an underestimate.
        A reference with a single seed is paired with every seed.
        """
        seeds = self.workload.seeds_of(name)
        pairs = ((self.reach(name, seed), self.reach(reference, seed) or self.reach(reference, 0)) for seed in seeds)
        return [other.steps / own.steps if own.reached else 0.0 for own, other in pairs if own and other]

    def every30_runs(self) -> tuple[list[CurveSpec], list[CurveSpec]]:
        """Return the runs that evaluate syncing every 30 steps: a learning-rate sweep, then the pair to compare.

        At small scale, 100 sync rounds take minutes. The rate is tuned for uncompressed training at the same scale and
        length, so the comparison does not favor local steps.
        """
        small = Search(replace(self.workload, scale="tiny", steps=EVERY30_STEPS, sweep_steps=300), self.find)
        rate = small.swept_rate("adamw")
        pair = [small.workload.curve_spec(name, rate, EVERY30_STEPS) for name in (BASELINE, EVERY30)] if rate else []
        return small.sweep("adamw"), pair

    def missing_every30_runs(self) -> list[CurveSpec]:
        """Return those of `every30_runs` that have not been run."""
        return [run for runs in self.every30_runs() for run in runs if self.find(run) is None]

    def _tried_lengths(self, name: str) -> dict[int, bool]:
        """Map each run length tried with the first seed to whether all finished seeds reached the target loss."""
        return {
            steps: all(curve.steps_to(self.target) for curve in self.curves_at(name, steps))
            for steps in self.workload.lengths(name)
            if self.target is not None and self.curve_at(name, steps, 0) is not None
        }

    def _final_runs(self, optimizer: str) -> list[CurveSpec]:
        return [run for run in self.sweep(optimizer) if run.steps == self.workload.deciding_steps(optimizer)]

    def _widen_sweep(self, optimizer: str, rates: Sequence[float], steps: int) -> list[CurveSpec]:
        """Return the runs for these learning rates, plus runs at half and at double the best rate."""
        name = BASELINE + (catalog.MUON if optimizer == "muon" else "")
        runs = [self.workload.curve_spec(name, rate, steps) for rate in rates]
        neighbors = [rate for best in self._rank_rates(runs)[:1] for rate in (best / 2, 2 * best) if rate not in rates]
        if neighbors and len(rates) < MAX_RATES:
            return self._widen_sweep(optimizer, [*rates, neighbors[0]], steps)
        return runs

    def _rank_rates(self, runs: Sequence[CurveSpec]) -> list[float]:
        """Return the runs' learning rates sorted by final loss, or an empty list if a run is missing."""
        curves = sorted(self._curves_by_rate(runs), key=lambda curve: curve.last_loss)
        return [curve.spec.rate for curve in curves] if len(curves) == len(runs) else []

    def _curves_by_rate(self, runs: Sequence[CurveSpec]) -> list[Curve]:
        return sorted(filter(None, map(self.find, runs)), key=lambda curve: curve.spec.rate)


def next_length(lengths: Sequence[int], tried: Mapping[int, bool]) -> int | None:
    """Return the next run length to try by bisection, or None when done. `tried` maps lengths to their success."""
    low = max((steps for steps, reaches in tried.items() if not reaches), default=0)
    high = min((steps for steps, reaches in tried.items() if reaches), default=math.inf)
    between = [steps for steps in lengths if low < steps < high]
    return between[len(between) // 2] if between else None


def optimizer_of(name: str, *, field: str = "--only") -> str:
    """Return the kind of a contender's optimizer, or raise `ConfigError` if the sweep does not support it."""
    kind = str(parse_name(name, field=field).optimizer["kind"])
    if kind not in RATES:
        raise ConfigError(
            "The sweep has no learning rates for this optimizer.",
            field=field,
            found=repr(name),
            expected="one of " + ", ".join(RATES),
            next_step="Use another optimizer in the contender's name.",
        )
    return kind


def digest_of(settings: Mapping[str, Any]) -> str:
    """Hash settings together with `VERSION` and torch's version."""
    return hash_settings({**settings, "version": VERSION, "torch": torch.__version__})
