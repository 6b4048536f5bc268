"""Estimate how many more steps a compression level needs to reach the same loss.

`Pretraining` covers recipes that are known to start from random weights, and `typical_extra_steps` all other jobs.

Streaming is charged what `measured_steps` lists. Between two measured sizes of the messages, the charge is
interpolated. Every other case follows one rule: the extra steps of the nearest measured case grow with the square root
of the compression, and with that of the number of replicas. More bits than were measured earn no credit, and a further
replica never lowers the charge.

The other levels have no such table. Their constants are rough fits to short runs of small models.
Only sums, products and square roots are used, so that all ranks get the same bits.
"""

from __future__ import annotations

import bisect
import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import Literal

from trainingkit.sync.auto.forecast import DRAINED_SHARE, ExchangeLoad
from trainingkit.sync.auto.levels import MAX_EVERY, MIN_ACCURATE_RANK, START_CODEC, Level
from trainingkit.sync.auto.measured_steps import MEASURED_STEPS

REPLY_WEIGHT = 2 / 3
"""The share of a level's sparsity that its replies determine. With it, sparser levels measure more extra steps."""
MIN_EXTRA_STEPS = 0.01
"""A measurement counts as at least this, since a lower one is within the noise of three seeds."""
MEASURED_MUON_STEPS = 2000
"""The length of the runs with Muon in `measured_steps`."""
LOW_RANK = 0.05
"""The typical cost of a rank below `MIN_ACCURATE_RANK` is this, times the ratio of the two ranks."""
PER_HALVING, PER_SPARSE_HALVING = 0.2, 0.35
"""The typical cost of any other way to halve the bytes of int4. Sparse gradients lose more."""

HIDING = 0.25
LOCAL_STEPS, PER_LOCAL_STEP = 0.19, 0.04
"""The cost of hiding, and of whole sync rounds with their period, on two ranks with Muon."""
LONG_RUN_HIDING = 0.07
"""The cost of hiding in a long run with a large batch, on two ranks with Muon. It is fitted to two such runs."""
SHORT_RUN_UPDATES, LONG_RUN_UPDATES = 700, 1000
"""Between these lengths, the cost falls linearly from `HIDING` to `LONG_RUN_HIDING`."""
LARGE_BATCH_TOKENS = 6144
"""The smallest batch with which a long run has been measured."""
DRAINED_EXCHANGES = 10
"""About this many hidden exchanges of a run are exposed, before its evaluations and snapshots."""
PER_DOUBLING = 0.5
"""Each doubling of the ranks adds this fraction of those costs. More than eight ranks have not been measured."""
HIDING_WITHOUT_MUON, LOCAL_STEPS_WITHOUT_MUON = 2.2, 2.0
PER_COMPRESSION = 0.2
"""A message that is n times smaller than in int4 costs n - 1 times this."""
PER_BATCH, MIN_UPDATES = 0.14, 42
"""Each further batch in an update costs the larger of `PER_BATCH` and `MIN_UPDATES` divided by the run's steps.

The cost is linear in the batch, as in McCandlish et al., "An Empirical Model of Large-Batch Training", 2018.
"""
PERIODS = (2, 3, 4, 6, 8, 12, 16)
"""The numbers of steps per update that "auto" considers."""

type Column = Literal["median", "from_scratch", "muon"]
"""The field of `MeasuredSteps` that describes a kind of job."""


@functools.cache
def typical_extra_steps(level: Level, replicas: int = 2) -> float:
    """Return the additional steps as a fraction of plain DDP's, for a job whose weights may be pretrained.

    >>> typical_extra_steps(Level(START_CODEC)), typical_extra_steps(Level(START_CODEC, every=4))
    (0.0, 0.4)
    """
    if level.low_rank:
        return LOW_RANK * MIN_ACCURATE_RANK / level.rank if level.rank < MIN_ACCURATE_RANK else 0.0
    if level.streams:
        return _streaming_extra_steps(level, replicas, "median")
    compression = max(1.0, level.ratio / Level(START_CODEC).ratio)
    is_sparse_gradient = level.density < 1.0 and not level.local_steps
    return (PER_SPARSE_HALVING if is_sparse_gradient else PER_HALVING) * _log2(level.every * compression)


@dataclass(frozen=True)
class Pretraining:
    """Predicts how many extra steps lossy synchronization costs a run that trains from scratch.

    Args:
        steps: The length of the run. If it is unknown, the batch does not grow.
        max_period: The most steps that may share an update.
        has_large_batch: Whether a step has at least `LARGE_BATCH_TOKENS`.
    """

    ranks: int
    uses_muon: bool
    steps: int | None = None
    max_period: int = MAX_EVERY
    has_large_batch: bool = False

    @property
    def periods(self) -> list[int]:
        """The numbers of steps above one that may share an exchange. They leave the run enough updates."""
        return [period for period in PERIODS if period <= min(self.max_period, (self.steps or 0) // MIN_UPDATES)]

    @property
    def drained_share(self) -> float:
        """The fraction of hidden exchanges that are exposed, if every step has one."""
        return min(DRAINED_SHARE, DRAINED_EXCHANGES / self.steps) if self.steps else DRAINED_SHARE

    def extra_steps(self, level: Level, loads: Mapping[Level, ExchangeLoad]) -> float:
        """Return the additional steps as a fraction of plain DDP's. `loads` holds the synchronous levels' traffic."""
        if level.streams:
            measured = _streaming_extra_steps(level, self.ranks, "from_scratch")
            if not self.uses_muon:
                return measured
            if (self.steps or 0) >= MEASURED_MUON_STEPS:  # A single task must not look cheaper than the median one.
                return max(measured, _streaming_extra_steps(level, self.ranks, "muon"))
            # Muon loses more to stale weights in a short run, so that is charged no less than for whole sync rounds.
            return max(measured, self.extra_steps(Level(START_CODEC, every=2, tau=1), loads))
        staleness = 0.0
        if level.is_stale:
            staleness = self._hiding_cost(level)
            stale_share = level.stale_steps / level.accumulate
            staleness *= stale_share * stale_share
        elif level.local_steps:
            staleness = LOCAL_STEPS + PER_LOCAL_STEP * level.every
            staleness *= 1.0 if self.uses_muon else LOCAL_STEPS_WITHOUT_MUON
        staleness *= 1.0 + PER_DOUBLING * _log2(max(1.0, self.ranks / 2))
        batch = (level.accumulate - 1) * max(PER_BATCH, MIN_UPDATES / self.steps if self.steps else 0.0)
        staleness *= (1.0 + batch) * (1.0 + batch)  # It applies to the batch's extra steps, and to larger updates.
        return staleness + batch + PER_COMPRESSION * max(0.0, self._compression(level, loads) - 1.0)

    def _hiding_cost(self, level: Level) -> float:
        """Return the extra steps of two ranks whose exchange overlaps with all steps of an update."""
        if not self.uses_muon:
            return HIDING * HIDING_WITHOUT_MUON
        updates = (self.steps or 0) / level.accumulate
        # Long runs were not measured with stronger compression.
        is_mild = not level.low_rank and level.ratio <= Level(START_CODEC).ratio
        if updates <= SHORT_RUN_UPDATES or not (is_mild and self.has_large_batch):
            return HIDING
        fraction = min(1.0, (updates - SHORT_RUN_UPDATES) / (LONG_RUN_UPDATES - SHORT_RUN_UPDATES))
        return HIDING + fraction * (LONG_RUN_HIDING - HIDING)

    def _compression(self, level: Level, loads: Mapping[Level, ExchangeLoad]) -> float:
        """Return a level's compression ratio relative to int4. For low-rank codecs, it depends on the model."""
        int4, own = Level(START_CODEC), loads.get(level.synchronous)
        if not (level.low_rank and int4 in loads and own and own.sent_bytes):
            return level.ratio / int4.ratio
        return loads[int4].sent_bytes / own.sent_bytes * self.ranks / 2  # Factors are gathered instead of reduced.


@functools.cache
def _streaming_extra_steps(level: Level, replicas: int, column: Column) -> float:
    """Return the extra steps of a streamed level, by the rule in the module's docstring."""
    curves = _list_curves(column, has_short_delay=level.tau <= 1)
    if replicas <= 2:
        return _scale_nearest_curve(curves, level, replicas)

    # The curves come from different tasks, so that of more replicas may lie lower.
    covered = min(replicas, max(curves))
    highest = max(_scale_nearest_curve(curves, level, count) for count in range(min(3, covered), covered + 1))
    # Only easy tasks were measured on more replicas, and those must not look cheaper than two.
    return max(highest * math.sqrt(replicas / covered), min(curves[2].values()))


def _scale_nearest_curve(curves: Mapping[int, Mapping[float, float]], level: Level, replicas: int) -> float:
    """Return a level's extra steps by the curve whose number of replicas is nearest."""
    sparsity = _find_sparsity(level.bits_per_step, level.bits_per_step * level.reply_size)
    nearest = min(curves, key=lambda count: max(count / replicas, replicas / count))
    if level.keep:  # Without `keep`, more bits mean a shorter period, and so fresher shared weights.
        sparsity = max(sparsity, min(curves[nearest]))
    return _interpolate(curves[nearest], sparsity) * math.sqrt(replicas / nearest)


def _list_curves(column: Column, *, has_short_delay: bool) -> dict[int, dict[float, float]]:
    """Return the measured extra steps of such jobs, by the number of replicas and the sparsity."""
    curves: dict[int, dict[float, float]] = {}
    for row in MEASURED_STEPS:
        extra_steps = getattr(row, column)
        if (row.delay == 1) == has_short_delay and extra_steps is not None:
            curve = curves.setdefault(row.replicas, {})
            curve[_find_sparsity(row.bits, row.reply_bits)] = max(MIN_EXTRA_STEPS, extra_steps)
    return curves


def _find_sparsity(bits: float, reply_bits: float) -> float:
    """Return the square root of the values per bit, averaged over uploads and replies."""
    return (1.0 - REPLY_WEIGHT) / math.sqrt(bits) + REPLY_WEIGHT / math.sqrt(reply_bits)


def _interpolate(curve: Mapping[float, float], sparsity: float) -> float:
    """Return a curve's extra steps at this sparsity. Beyond its ends, they are proportional to the sparsity."""
    measured = sorted(curve)
    # If fewer bits have measured fewer steps, that was noise.
    steps = list(accumulate((curve[point] for point in measured), max))
    if sparsity >= measured[-1]:
        return steps[-1] * sparsity / measured[-1]
    upper = bisect.bisect_right(measured, sparsity)
    if upper == 0:
        return steps[0] * sparsity / measured[0]
    share = (sparsity - measured[upper - 1]) / (measured[upper] - measured[upper - 1])
    return steps[upper - 1] + share * (steps[upper] - steps[upper - 1])


def _log2(value: float) -> float:
    """Return the binary logarithm of a value of at least 1, interpolated linearly between powers of two."""
    whole = int(value).bit_length() - 1
    return whole + value / (1 << whole) - 1.0
