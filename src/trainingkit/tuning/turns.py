"""Time candidates in interleaved trials, so that background load affects them equally."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any

MIN_ROUNDS, MOST_ROUNDS = 5, 20
BUDGET_S = 0.5
"""No further round starts after this time, once `MIN_ROUNDS` are done."""
MIN_TRIAL_S = 1e-3
"""Minimum duration of a trial. Shorter calls are repeated."""
DROP_RATIO = 2.0
"""A candidate is dropped if its best of `SCREENING_TRIALS` trials is this many times slower than the fastest."""
SCREENING_TRIALS = 3
MIN_GAIN = 0.03
"""Minimum relative speedup for replacing the default candidate."""


def time_interleaved(
    candidates: Mapping[str, Callable[[], Any]], *, wait: Callable[[], object], budget_s: float = BUDGET_S
) -> dict[str, list[float]]:
    """Return each candidate's seconds per call in every trial. The candidates must be warmed up.

    Args:
        wait: Synchronizes with the device.
    """

    def run_trial(name: str, calls: int) -> float:
        begin = time.perf_counter()
        for _ in range(calls):
            candidates[name]()
        wait()
        return (time.perf_counter() - begin) / calls

    wait()
    first: dict[str, list[float]] = {name: [] for name in candidates}
    for _ in range(SCREENING_TRIALS):
        for name in candidates:
            first[name].append(run_trial(name, 1))
    quickest = min(min(seconds) for seconds in first.values())
    contenders = [name for name in candidates if min(first[name]) <= DROP_RATIO * quickest]
    if len(contenders) < 2:
        return first
    calls = max(1, round(MIN_TRIAL_S / max(quickest, 1e-9)))
    seconds: dict[str, list[float]] = {name: [] if name in contenders else first[name] for name in candidates}
    end_s = time.perf_counter() + budget_s
    for number in range(MOST_ROUNDS):
        if number >= MIN_ROUNDS and time.perf_counter() > end_s:
            break
        shift = number % len(contenders)  # rotate the starting candidate
        for name in (*contenders[shift:], *contenders[:shift]):
            seconds[name].append(run_trial(name, calls))
    return seconds


def select_fastest(seconds: Mapping[str, Sequence[float]], usual: str, min_gain: float = MIN_GAIN) -> str:
    """Return the fastest candidate that beats `usual` by `min_gain` in 75% of the rounds, otherwise `usual`."""
    ranking = sorted(seconds, key=lambda name: median(seconds[name]))
    if usual not in seconds:
        return ranking[0]
    return next(
        (name for name in ranking if name == usual or _is_reliably_faster(seconds[name], seconds[usual], min_gain)),
        usual,
    )


def _is_reliably_faster(own: Sequence[float], usual: Sequence[float], min_gain: float) -> bool:
    ratios = sorted(before / now for now, before in zip(own, usual, strict=False))
    return ratios[len(ratios) // 4] > 1.0 + min_gain


def speedup(seconds: Mapping[str, Sequence[float]], taken: str, other: str) -> float:
    """Return the median speedup of `taken` over `other` across their common rounds."""
    return median(before / now for now, before in zip(seconds[taken], seconds[other], strict=False))
