"""Detect loss spikes: steps whose loss or gradient norm is far above that of recent steps.

A value is a spike if it exceeds the mean of the last `WINDOW` committed steps by more than `SIGMAS` standard deviations
and is more than `MIN_RATIO` times that mean. Detection starts after `MIN_STEPS` steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

WINDOW, MIN_STEPS = 128, 32
SIGMAS = 6.0
MIN_RATIO = 1.1
MAX_CONSECUTIVE_SPIKES = 3
"""After this many consecutive spikes, the run either rolls back or accepts the new level as normal."""


class SpikeDetector:
    """Compares each step's loss and gradient norm with a window of recent steps."""

    def __init__(self) -> None:
        self._accepted = 0
        self._skipped = 0
        self._window: dict[str, list[float]] = {}

    def observe(self, loss: float, norm: float) -> str | None:
        """Return a description of the spike, or add a normal step to the window and return None."""
        if self._skipped >= MAX_CONSECUTIVE_SPIKES:
            self._accepted, self._window = 0, {}
        for index, (name, value) in enumerate((("loss", loss), ("gradient norm", norm))):
            sigmas = sigmas_above([pair[index] for pair in self._window.values()], value)
            if sigmas > SIGMAS:
                steps = len(self._window)
                return f"a spike, with a {name} of {value:.4g}, {sigmas:.3g} sigma above the last {steps} steps"
        if math.isfinite(loss):
            self._window[str(self._accepted % WINDOW)] = [loss, norm]
            self._accepted += 1
        self._skipped = 0
        return None

    def count_skip(self) -> int:
        """Count a skipped spike and return the number of consecutive ones."""
        self._skipped += 1
        return self._skipped

    def state_dict(self) -> dict[str, Any]:
        """Return the JSON state. The window is a dict, so that the journal stores only the entry that changed."""
        return {"taken": self._accepted, "left_out": self._skipped, "last": dict(self._window)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the window and the counters."""
        self._accepted, self._skipped = int(state_dict["taken"]), int(state_dict["left_out"])
        self._window = dict(state_dict["last"])


def sigmas_above(history: Sequence[float], value: float) -> float:
    """Return by how many standard deviations `value` exceeds the mean; 0 for a small rise or a short history.

    >>> sigmas_above([1.0, 3.0] * 16, 12.0)
    10.0
    """
    if len(history) < MIN_STEPS:
        return 0.0
    mean = math.fsum(history) / len(history)
    if value <= MIN_RATIO * mean or math.isnan(value):
        return 0.0
    deviation = math.sqrt(math.fsum((each - mean) * (each - mean) for each in history) / len(history))
    return (value - mean) / deviation if deviation > 0.0 else math.inf
