"""Decide when a layer changes its format: precision is raised immediately and lowered cautiously.

A layer moves to the cheapest format that passed its last `wait` measurements. If its current format fails a
measurement, it moves to a more precise one at once and `wait` doubles. The rules are deterministic, so ranks with the
same statistics agree.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from trainingkit.precision.operands import RoundingStats

FIRST_WAIT, LONGEST_WAIT = 2, 64
MAX_UNDERFLOW = 0.5
"""Fraction of values that may underflow. It is high because gradients contain many negligible values."""
MAX_OVERFLOW = 0.0
MIN_GAIN = math.sqrt(3.0)


@dataclass(frozen=True)
class FormatChange:
    """A format change that takes effect in the next step. An empty `module` stands for the whole model."""

    module: str
    old: str
    new: str
    reason: str


@dataclass
class LayerFormatState:
    """One layer's current format and its recent measurement history.

    Args:
        clean: For each cheaper format, the number of consecutive measurements that it passed.
    """

    format: str
    wait: int = FIRST_WAIT
    clean: dict[str, int] = field(default_factory=dict)

    def record_measurement(
        self, figures: Mapping[str, RoundingStats], formats: Sequence[str], least_db: float
    ) -> str | None:
        """Record one measurement, and return the reason if it changed the layer's format.

        Args:
            figures: Statistics by format. Formats without an entry count as accurate enough.
            formats: The available formats, cheapest first.
            least_db: Minimum signal-to-noise ratio of a format.
        """
        if not all(each.known for each in figures.values()):
            return None
        problems = {name: rejection_reason(figures[name], least_db) if name in figures else None for name in formats}
        place, reason = formats.index(self.format), problems[self.format]
        more_precise = formats[place + 1 :]
        if reason is not None and more_precise:
            self.format = next((name for name in more_precise if problems[name] is None), more_precise[-1])
            self.clean = {}
            self.wait = min(2 * self.wait, LONGEST_WAIT)
            return reason
        cheaper = formats[:place]
        self.clean = {name: 0 if problems[name] else self.clean.get(name, 0) + 1 for name in cheaper}
        ready = next((name for name in cheaper if self.clean[name] >= self.wait), None)
        if ready is None:
            return None
        self.format, self.clean = ready, {}
        return f"signal to noise of {figures[ready].snr_db:.1f} dB, and {self.wait} consecutive measurements passed"

    def state(self) -> list[Any]:
        """Return the state as JSON-serializable values."""
        return [self.format, self.wait, self.clean]


def rejection_reason(figures: RoundingStats, least_db: float) -> str | None:
    """Return why a format with these statistics is too inaccurate, or None if it is acceptable."""
    if figures.beyond > MAX_OVERFLOW:
        return "an operand overflows the format, or contains NaN or Inf"
    if figures.snr_db < least_db:
        return f"signal to noise of {figures.snr_db:.1f} dB, below {least_db:g}"
    if figures.lost > MAX_UNDERFLOW:
        return f"{figures.lost:.0%} of the values underflow to zero"
    if figures.gain < MIN_GAIN:
        return f"the rounding error is {1 / max(figures.gain, 1e-09):.1f} times the weight gradient"
    return None
