"""Reject the candidates that differ from the reference, and time the others."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median

import torch

from trainingkit.core.logging import LOG
from trainingkit.device import synchronize
from trainingkit.tuning.choice import Choice, Winner
from trainingkit.tuning.comparing import max_relative_error
from trainingkit.tuning.turns import select_fastest, speedup, time_interleaved


def measure(choice: Choice) -> Winner | None:
    """Return the winner, or None if no candidate produces the correct result."""
    begin, wait = time.perf_counter(), partial(synchronize, torch.device(choice.device))
    refused, first = _check_candidates(choice, wait)
    valid = {name: choice.candidates[name] for name in first}
    for name, reason in refused.items():
        LOG.warning("%s: %s is not used because %s", choice.name, name, reason)
    if not valid:
        return None
    seconds = {name: [first[name]] for name in valid}
    if len(valid) > 1:
        seconds = time_interleaved(valid, wait=wait, budget_s=choice.budget_s)
    taken = select_fastest(seconds, choice.usual, choice.min_gain)
    others = sorted(seconds.keys() - {taken}, key=lambda name: median(seconds[name]))
    baseline = choice.usual if choice.usual in others else next(iter(others), "")
    return Winner(
        choice.name,
        taken,
        instead_of=baseline,
        speedup=speedup(seconds, taken, baseline) if baseline else 1.0,
        seconds=median(seconds[taken]),
        first_s=first[taken],
        measured_s=time.perf_counter() - begin,
        refused=refused,
    )


def _check_candidates(choice: Choice, wait: Callable[[], object]) -> tuple[dict[str, str], dict[str, float]]:
    """Run each candidate once. Return the reasons for the rejected ones, and the durations of the others."""
    expected = (choice.reference or choice.candidates[choice.usual])()
    refused: dict[str, str] = {}
    first: dict[str, float] = {}
    for name, candidate in choice.candidates.items():
        begin = time.perf_counter()
        try:
            output = candidate()
            wait()
        except Exception as error:  # compilers and drivers can raise any exception type
            refused[name] = f"it raised {type(error).__name__}: {error}".splitlines()[0]
            continue
        seconds, relative_error = time.perf_counter() - begin, max_relative_error(output, expected)
        del output  # free these gradients before the next candidate runs
        if relative_error > choice.tolerance:
            refused[name] = f"its result differs from the reference by a relative error of {relative_error:.2g}"
        else:
            first[name] = seconds
    return refused, first
