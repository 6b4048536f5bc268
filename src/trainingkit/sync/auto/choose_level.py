"""Choose a compression level from the step times, and decide which levels are worth measuring.

These pure functions use only sums, products and comparisons, so that every rank gets the same answer.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass

from trainingkit.sync.auto.forecast import Forecast
from trainingkit.sync.auto.levels import PLAIN, Level

SLACK = 0.02
"""A level counts as fast enough if its step time is within this fraction of the shortest."""
TRIAL_MARGIN = 0.15
"""A less lossy level is measured if its forecast is within this fraction of the best step time."""
PLAIN_TRIAL_MARGIN = 0.35
"""The wider trial margin for plain DDP, since codecs can slow compute in ways that the timers miss."""


@dataclass(frozen=True)
class LevelTimes:
    """The measured or forecast step time of each level.

    Args:
        index: Index of the current level.
        times: The result of `weight_step_times` for each level, or None if the level is not allowed.
        measured: Indices of the levels that have been measured.
    """

    levels: Sequence[Level]
    index: int
    times: Sequence[float | None]
    measured: Container[int]


def weight_step_times(levels: Sequence[Level], step_s: Sequence[float | None]) -> list[float | None]:
    """Scale each level's step time by the extra steps that it needs, so that the result compares times to a loss."""
    return [None if each is None else each * level.time_factor for level, each in zip(levels, step_s, strict=True)]


def level_to_try(known: LevelTimes, target: int, *, local_steps: bool) -> int:
    """Return the least lossy unmeasured level that may be as fast as `target`, or else `target`.

    A candidate must be faster than all less lossy levels. A run never leaves local steps just for a trial.

    Args:
        local_steps: Whether levels with local steps are candidates. Their trials take several sync rounds.
    """
    best = min(seconds for seconds in known.times if seconds is not None)
    shortest = math.inf
    for index, seconds in enumerate(known.times[: target + 1]):
        if seconds is None:
            continue
        level = known.levels[index]
        worth = PLAIN_TRIAL_MARGIN if level.codec == PLAIN else TRIAL_MARGIN
        is_candidate = local_steps if level.local_steps else not known.levels[known.index].local_steps
        gains = is_candidate and seconds * (1.0 + SLACK) <= shortest
        shortest = min(shortest, seconds)
        if gains and index not in known.measured and seconds <= best * (1.0 + worth):
            return index
    return target


def local_steps_to_try(known: LevelTimes, target: int, forecasts: Sequence[Forecast]) -> int:
    """Return a level with local steps to measure, or else `target`. Used if the user has set `max_every`.

    The first trial is the least lossy such level that is nearly the fastest, provided that it may match `target`. After
    that, every level with a shorter forecast is tried, because forecasts underestimate the cost of traffic.
    """
    allowed = [
        index for index, level in enumerate(known.levels) if level.local_steps and known.times[index] is not None
    ]
    new = [index for index in allowed if index not in known.measured]
    if not new:
        return target
    step_s = forecasts[target].step_s
    if len(new) < len(allowed):
        return next((index for index in new if forecasts[index].step_s < step_s and index > target), target)
    best_s = min(forecasts[index].step_s for index in new)
    if best_s > step_s * (1.0 + TRIAL_MARGIN):
        return target
    return next(index for index in new if forecasts[index].step_s <= best_s * (1.0 + SLACK))


def pick_level(step_s: Sequence[float | None], local_steps: Sequence[bool], *, slack: float, worth: float) -> int:
    """Choose like `pick`, but use local steps only if all other levels are slower by more than the fraction `worth`.

    Args:
        local_steps: Whether each level takes local steps.
    """
    gradients = [
        None if is_local_steps else seconds for seconds, is_local_steps in zip(step_s, local_steps, strict=True)
    ]
    shortest = min(seconds for seconds in step_s if seconds is not None)
    near = min((seconds for seconds in gradients if seconds is not None), default=math.inf) <= shortest * (1.0 + worth)
    return pick(gradients if near else step_s, slack=slack)


def pick(step_s: Sequence[float | None], *, slack: float) -> int:
    """Return the index of the least lossy level whose step time is within `slack` of the shortest.

    Args:
        step_s: Seconds per step at each level, least lossy first. None marks a level that is not allowed.
    """
    known = [seconds for seconds in step_s if seconds is not None]
    best = min(known)
    return next(i for i, seconds in enumerate(step_s) if seconds is not None and seconds <= best * (1.0 + slack))
