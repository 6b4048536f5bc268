"""Compute the steps to the target loss, with the same rule for every contender and the baseline.

Take the shortest run length at which every seed reaches the target, and interpolate linearly to the first crossing.
Round up to the next exchange, because there is no global model between exchanges.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from trainingkit.bench.timetoloss.catalogue import BASELINE, entry_of
from trainingkit.bench.timetoloss.curve import Curve, Find
from trainingkit.bench.timetoloss.pending_curves import curve_at, length_of, target_of
from trainingkit.bench.timetoloss.spec import TimeToLossSpec, period_of

NEVER = 0.0
"""The step ratio of a contender that never reaches the target."""
SLACK = 1e-9
"""The rounding tolerance of a crossing, in steps."""


@dataclass(frozen=True)
class StepsToTarget:
    """The result of one contender and seed.

    Args:
        steps: The steps to the target, or the run's length if it was not reached.
        curve: The run's loss curve.
    """

    steps: float
    reached: bool
    curve: Curve


def steps_to(losses: Sequence[Sequence[float]], target: float) -> float | None:
    """Interpolate the first step at which the loss is at most `target`, or return None if it never is.

    >>> steps_to([[0, 5.0], [10, 3.0], [20, 2.0]], 2.5), steps_to([[0, 5.0], [10, 3.0]], 2.5)
    (15.0, None)
    """
    before: Sequence[float] | None = None
    for step, loss in losses:
        if loss <= target:
            if before is None:
                return float(step)
            share = (before[1] - target) / (before[1] - loss)
            return before[0] + share * (step - before[0])
        before = (step, loss)
    return None


def whole_rounds(steps: float, period: int) -> int:
    """Round `steps` up to a positive multiple of the sync period.

    >>> whole_rounds(9.2, 4), whole_rounds(8.0, 4), whole_rounds(9.2, 1), whole_rounds(0.0, 4)
    (12, 8, 10, 4)
    """
    return period * max(1, math.ceil((steps - SLACK) / period))


def reach(spec: TimeToLossSpec, name: str, seed: int, find: Find) -> StepsToTarget | None:
    """Return the steps to the target for one seed, or None if a curve is missing.

    The target is the baseline's mean final loss. A baseline seed that ends above it counts as reaching it at its last
    step, which favors the baseline. Communication-free contenders use the uncompressed curve.
    """
    dense = entry_of(name).trained_as
    target, length = target_of(spec, find), length_of(spec, dense, find)
    curve = None if length is None else curve_at(spec, dense, length, seed, find)
    if target is None or curve is None:
        return None
    steps = steps_to(curve.losses, target)
    if steps is None:
        return StepsToTarget(float(curve.spec.steps), dense == BASELINE, curve)
    return StepsToTarget(float(min(curve.spec.steps, whole_rounds(steps, period_of(dense)))), True, curve)


def reaches(spec: TimeToLossSpec, name: str, find: Find) -> list[StepsToTarget]:
    """Return the results of all seeds that have been run."""
    found = [reach(spec, name, seed, find) for seed in spec.seeds_of(entry_of(name).trained_as)]
    return [each for each in found if each is not None]


def step_ratios(spec: TimeToLossSpec, name: str, reference: str, find: Find) -> list[float]:
    """Return the reference's steps divided by the contender's, paired by seed.

    A seed that misses the target gives `NEVER`. A reference that misses it counts with its run length, an
    underestimate. A reference with a single seed is paired with every seed.
    """
    ratios = []
    for seed in spec.seeds_of(entry_of(name).trained_as):
        own = reach(spec, name, seed, find)
        other = reach(spec, reference, seed, find) or reach(spec, reference, 0, find)
        if own is not None and other is not None:
            ratios.append(other.steps / own.steps if own.reached else NEVER)
    return ratios
