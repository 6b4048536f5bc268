"""Decide which curves to train next: first the learning-rate sweep, then the search for the shortest run.

A contender is scored at the shortest run length at which every seed reaches the target loss. The first seed bisects a
few candidate lengths. The other seeds then run at the result, and the search moves upwards if one misses.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence

from trainingkit.bench.timetoloss.catalogue import BASELINE, BF16
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec, Find
from trainingkit.bench.timetoloss.learning_rates import rate_for, rate_in, sweep_of
from trainingkit.bench.timetoloss.spec import TimeToLossSpec, optimizer_of


def list_compared_contenders(spec: TimeToLossSpec) -> tuple[str, ...]:
    """Return the contenders that the checks compare: the baseline, the one under test, and bf16 DDP."""
    return tuple(dict.fromkeys((BASELINE, spec.winner, BF16)))


def target_of(spec: TimeToLossSpec, find: Find) -> float | None:
    """Return the baseline's mean final loss over all seeds, or None if a seed is missing."""
    ends = [curve.last_loss for curve in runs_at(spec, BASELINE, spec.steps, find)]
    return statistics.fmean(ends) if len(ends) == spec.seeds else None


def curve_at(spec: TimeToLossSpec, name: str, steps: int, seed: int, find: Find) -> Curve | None:
    """Return a contender's cached curve for a length and seed, at its chosen learning rate."""
    rate = rate_for(spec, name, find)
    return None if rate is None else find(spec.make_curve_spec(name, rate, steps, seed))


def runs_at(spec: TimeToLossSpec, name: str, steps: int, find: Find) -> list[Curve]:
    """Return a contender's cached curves of one length for all its seeds."""
    found = [curve_at(spec, name, steps, seed, find) for seed in spec.seeds_of(name)]
    return [curve for curve in found if curve is not None]


def tried_lengths(spec: TimeToLossSpec, name: str, target: float, find: Find) -> dict[int, bool]:
    """Return, for each length run with the first seed, whether all seeds run so far reach the target."""
    return {
        steps: all(curve.reaches(target) for curve in runs_at(spec, name, steps, find))
        for steps in spec.lengths(name)
        if curve_at(spec, name, steps, 0, find) is not None
    }


def length_of(spec: TimeToLossSpec, name: str, find: Find) -> int | None:
    """Return the shortest length that reaches the target or, if none does, the longest tried."""
    target = target_of(spec, find)
    if target is None:
        return None
    tried = tried_lengths(spec, name, target, find)
    reaching = [steps for steps, reaches in tried.items() if reaches]
    return min(reaching, default=max(tried, default=None))


def find_next_run(spec: TimeToLossSpec, name: str, seed: int, find: Find) -> CurveSpec | None:
    """Return the next run that a contender needs, or None if it needs none or depends on missing results."""
    for each in sweep_of(spec, optimizer_of(name), find) if rate_in(name) is None else ():
        if find(each) is None:
            return each
    rate = rate_for(spec, name, find)
    steps = _pending_length(spec, name, seed, find)
    assert rate is not None
    return None if steps is None else spec.make_curve_spec(name, rate, steps, seed)


def _pending_length(spec: TimeToLossSpec, name: str, seed: int, find: Find) -> int | None:
    lengths, target = spec.lengths(name), target_of(spec, find)
    if len(lengths) == 1:
        chosen = lengths[0]
    elif target is None:
        chosen = next_length(lengths, {}) if seed == 0 else None
    else:
        tried = tried_lengths(spec, name, target, find)
        further = next_length(lengths, tried)
        if further is not None:
            return further if seed == 0 else None
        chosen = min((steps for steps, reaches in tried.items() if reaches), default=None)
    return chosen if chosen is not None and curve_at(spec, name, chosen, seed, find) is None else None


def next_length(lengths: Sequence[int], tried: Mapping[int, bool]) -> int | None:
    """Return the next length of the bisection, or None if the search is complete.

    Args:
        lengths: The candidates in ascending order.
        tried: Whether each length tried so far reached the target.
    """
    reaching = [steps for steps, reaches in tried.items() if reaches]
    low = max((steps for steps, reaches in tried.items() if not reaches), default=0)
    between = [steps for steps in lengths if low < steps < min(reaching, default=lengths[-1] + 1)]
    if not between:
        return None
    return between[len(between) // 2]


def runs_of(spec: TimeToLossSpec, names: Sequence[str]) -> Iterator[tuple[str, int]]:
    """Yield all required (contender, seed) pairs, starting with those that the checks compare."""
    first = [name for name in list_compared_contenders(spec) if name in names]
    for name in dict.fromkeys((*first, *names)):
        yield from ((name, seed) for seed in spec.seeds_of(name))


def is_settled(spec: TimeToLossSpec, name: str, find: Find) -> bool:
    """Return whether a contender needs no further runs."""
    return target_of(spec, find) is not None and all(
        find_next_run(spec, name, seed, find) is None for seed in spec.seeds_of(name)
    )
