"""Track the ranks' speeds, and define when the `Dealer` changes the batch split.

The split changes if the slowest rank would finish significantly earlier and the remaining steps repay the cost of the
change. Brief slowdowns are ignored: a new speed must last about a second, or more than half of `MAX_WINDOW` steps.

A rank that delays the step even with one sample gets none, but still exchanges and applies the gradients. If that work
becomes much faster, its machine has probably recovered, and it gets a trial. Other causes, such as a slow disk, show
only in a real step. The rank therefore also gets a trial whenever the time since the last one is long enough to make
the trial's cost negligible. A rank that delays the step even so is reported as a `Straggler`.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from trainingkit.trainer.balance.batch_split import (
    MAX_GROUP_RANKS,
    MIN_SECONDS,
    MIN_STEPS,
    Overhead,
    ReportedEstimate,
    Speed,
    SpeedEstimate,
    SpeedFit,
    StepTiming,
)
from trainingkit.trainer.balance.timing_slots import MAX_SENDERS

SPLIT_CHOICE = "balance"
"""Key in `decisions.jsonl` of the ranks' shares."""
TRIAL_BUDGET = 0.02
"""The fraction of the training time that trials of a rank that is still slow may cost."""
TRIAL_STEPS = MIN_STEPS + 1
"""The length of a trial: enough steps for an estimate, whose timings arrive one step late."""
RECOVERED_FRACTION = 0.5
"""A trial starts early if the rank's update takes less than this fraction of its earlier time."""
IDLE_WINDOW = 7
MIN_GAIN = 0.05
"""The relative gain, on top of the measurement uncertainty, that is required to leave an equal split."""
MIN_LATER_GAIN = 0.02
"""The relative gain that is required to adjust a split that is already unequal."""
ERROR_MARGIN = 2.0
"""Standard errors of the slowest rank's speed that are added to the required gain."""
CHANGE_COST_S = 0.5
"""The cost of changing the split: prefetched batches are read again and buffers are reallocated."""
HORIZON_STEPS = 200
"""The number of steps for which a measured speed is assumed to last."""
WARMUP_STEPS = 2
"""Initial steps that are ignored because they include one-time setup."""
MIN_SLOWDOWN_S = 1.0
DECISION_INTERVAL_S = 0.05
"""Training seconds per rank between two decisions. A decision takes about 0.1 ms per rank."""
MIN_WINDOW, MAX_WINDOW = 7, 15
"""The smallest and largest window, in steps, for detecting a change of speed."""
STRAGGLER_WINDOW_S, STRAGGLER_SHARE, STRAGGLER_DELAY = 30.0, 0.7, 1.1
"""A straggler lengthens at least this share of the steps by this factor, over that time and `MAX_WINDOW` steps."""


@dataclass(frozen=True)
class SplitChange:
    """A change of the batch split.

    Args:
        counts: Each rank's batch size, or its share of the work in percent if samples are dealt by length.
        reason: An explanation with the measurements behind the change.
        message: The text for the user.
        is_warning: Whether a rank has run out of memory, which the user is always told.
    """

    counts: tuple[int, ...]
    reason: str
    message: str
    is_warning: bool = False


@dataclass(frozen=True)
class Straggler:
    """A rank that delays the others, although it has as few samples as it can.

    Args:
        delay: How many times as long the computation of a step takes because of it.
        contributing: The ranks that have more than their minimum of samples.
    """

    rank: int
    delay: float
    contributing: frozenset[int]


class SpeedTracker:
    """Maintains the model of every rank's step time. It is deterministic, so ranks that see the same timings agree.

    In a large job, each rank fits only its own model (`fit_own`), and the timings carry the results.

    Args:
        may_idle: The ranks that can take a step without samples.
        rank: This process's rank.

    Attributes:
        fits_all: Whether this rank fits the models of all ranks.
        idle: The ranks that get no samples because they are too slow.
        step_s: The longest compute time in the latest step.
        straggler: The finding of the latest step, if it has one. Each rank is reported only once.
    """

    def __init__(self, ranks: int, may_idle: Collection[int] = (), rank: int = 0) -> None:
        self.fits_all = ranks <= MAX_GROUP_RANKS
        kind = SpeedEstimate if self.fits_all else ReportedEstimate
        self.estimates: list[SpeedEstimate | ReportedEstimate] = [kind() for _ in range(ranks)]
        self._rank = rank
        self._own = SpeedEstimate()
        self._own_steps = 0
        self.idle: dict[int, IdleRank] = {}
        self.step_s = 0.0
        self.straggler: Straggler | None = None
        self._may_idle = may_idle
        self._seen = 0
        self._delays: dict[int, list[float]] = {}
        self._watched_steps, self._watched_s = 0, 0.0
        self._reported: set[int] = set()

    def expect(self, speeds: Sequence[Speed]) -> None:
        """Initialize each rank's overhead estimate from `speeds`, unless a step has already been recorded."""
        if self._seen:
            return
        overheads = [Overhead(each.pass_s / each.sample_s) for each in speeds]
        if self.fits_all:
            self.estimates = [SpeedEstimate(each) for each in overheads]
        else:
            self._own = SpeedEstimate(overheads[self._rank])

    def fit_own(self, timing: StepTiming) -> SpeedFit:
        """Record this rank's timing of every step of a large job, and return the fit to send with it."""
        self._own_steps += 1
        if timing.samples and self._own_steps > WARMUP_STEPS:
            self._own.add(timing)
        return self._own.summarize(window_length(self.step_s))

    def record(self, timings: Sequence[StepTiming]) -> bool:
        """Record every rank's timing of one step, and return whether it is time for a decision."""
        self._seen += 1
        if self._seen <= WARMUP_STEPS:
            return False
        seconds = [timing.samples_s + timing.fixed_s for timing in timings]
        self.step_s = max(seconds)
        for rank, timing in enumerate(timings):
            if timing.samples:
                self.estimates[rank].add(timing)
            elif rank in self.idle:
                self.idle[rank].add(timing.fixed_s, self.step_s)
        self.straggler = self._find_straggler(timings, seconds) if len(timings) > 1 else None
        # With more ranks than `MAX_SENDERS`, proportionally more steps pass between two calls.
        return not self._seen % math.ceil(DECISION_INTERVAL_S * min(len(timings), MAX_SENDERS) / max(self.step_s, 1e-3))

    def begin_trial(self, rank: int) -> None:
        """Discard the timings of an idle rank whose speed is about to be measured again."""
        estimate = self.estimates[rank]
        if isinstance(estimate, SpeedEstimate):
            self.estimates[rank] = SpeedEstimate(estimate.overhead)
            return
        self.estimates[rank] = ReportedEstimate()
        if rank == self._rank:
            self._own = SpeedEstimate(self._own.overhead)

    def settled_speeds(self, steps: int = MAX_WINDOW) -> list[Speed] | None:
        """Return every rank's speed, or None until the current split has lasted `steps` steps."""
        if any(each.steps < steps for rank, each in enumerate(self.estimates) if rank not in self.idle):
            return None
        speeds = [speed for each in self.estimates if (speed := each.speed(MAX_WINDOW)) is not None]
        return speeds if len(speeds) == len(self.estimates) else None

    def _find_straggler(self, timings: Sequence[StepTiming], seconds: Sequence[float]) -> Straggler | None:
        """Track how much the slowest rank delays each step, and return a `Straggler` if the delay persists."""
        work = [timing.dealt.samples for timing in timings]
        contributing = frozenset(rank for rank, each in enumerate(work) if each > (rank not in self._may_idle))
        last, total = seconds.index(self.step_s), math.fsum(work)
        if last not in contributing and work[last] < total:
            without_s = max(MIN_SECONDS, sorted(seconds)[-2] * total / (total - work[last]))
            if self.step_s > STRAGGLER_DELAY * without_s:
                self._delays.setdefault(last, []).append(self.step_s / without_s)
        self._watched_steps, self._watched_s = self._watched_steps + 1, self._watched_s + self.step_s
        if self._watched_steps < MAX_WINDOW or self._watched_s < STRAGGLER_WINDOW_S:
            return None
        delays, needed = self._delays, STRAGGLER_SHARE * self._watched_steps
        self._delays, self._watched_steps, self._watched_s = {}, 0, 0.0
        for rank, ratios in delays.items():
            if len(ratios) >= needed and rank not in contributing and rank not in self._reported:
                self._reported.add(rank)
                return Straggler(rank, statistics.median(ratios), contributing)
        return None


def is_worthwhile(gain_s: float, now_s: float, margin: float, left: int | None) -> bool:
    """Return whether saving `gain_s` per step exceeds the relative `margin` and outweighs the cost of rebalancing."""
    return gain_s > margin * now_s and gain_s * min(left or HORIZON_STEPS, HORIZON_STEPS) > CHANGE_COST_S


class IdleRank:
    """Tracks a rank that gets no samples because it is too slow, and decides when to measure its speed again.

    Args:
        speed: The rank's speed when it became idle.
        change_s: The cost of changing the batch split.
    """

    def __init__(self, speed: Speed, change_s: float) -> None:
        self._change_s = change_s
        self._update_s: deque[float] = deque(maxlen=IDLE_WINDOW)
        self._reference_s = speed.seconds(0)
        self.speed = speed
        self._idle_s = 0.0
        self._step_s = 0.0

    def add(self, update_s: float, step_s: float) -> None:
        """Record the rank's own time in an idle step, and the longest compute time of any rank."""
        self._update_s.append(update_s)
        self._idle_s += step_s
        self._step_s = step_s

    @property
    def trial_due(self) -> bool:
        """Whether the rank should get a sample now, to measure its speed."""
        if len(self._update_s) < IDLE_WINDOW:
            return False
        cost_s = TRIAL_STEPS * max(0.0, self.speed.seconds(1) - self._step_s) + 2 * self._change_s
        return (
            TRIAL_BUDGET * self._idle_s >= cost_s
            or statistics.median(self._update_s) < RECOVERED_FRACTION * self._reference_s
        )


def window_length(seconds: float) -> int:
    """Return a window length whose median ignores slowdowns shorter than `MIN_SLOWDOWN_S`."""
    wanted = 2 * math.ceil(MIN_SLOWDOWN_S / max(seconds, 1e-3)) - 1
    return min(max(wanted, MIN_WINDOW), MAX_WINDOW)
