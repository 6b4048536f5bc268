"""Guards that detect harmful compression, so that the controller can step back one level.

A loss is a spike if it exceeds both mean + 6 standard deviations and 1.1 times the mean, using moving averages over
about 50 steps. Compression is too lossy if the cosine similarity between gradients and decoded messages stays below
0.3.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from typing import Any

from trainingkit.sync.auto.measurement import UNKNOWN, Measurement

DEVIATIONS = 6.0
RISE = 1.1
DECAY = 0.98
MIN_STEPS = 20
MIN_COSINE = 0.3
LOW_COSINE_SAMPLES = 3


@dataclass
class StabilityGuards:
    """Moving averages over committed steps. All ranks feed them the same combined measurements."""

    mean: float = 0.0
    square: float = 0.0
    steps: int = 0
    low: int = 0

    def check_step(self, seen: Measurement) -> str | None:
        """Update the averages, and return a description of the step's problem, or None."""
        return self._spike(seen) or self._low_similarity(seen)

    def state_dict(self) -> dict[str, Any]:
        """Return JSON-serializable state."""
        return asdict(self)

    def _spike(self, seen: Measurement) -> str | None:
        if seen.loss == UNKNOWN or not math.isfinite(seen.loss):
            return None
        deviation = math.sqrt(max(0.0, self.square - self.mean * self.mean))
        limit = max(self.mean + DEVIATIONS * deviation, RISE * self.mean)
        if self.steps >= MIN_STEPS and seen.loss > limit:
            return f"the loss jumped to {seen.loss:.4g}, where {self.mean:.4g} was usual"
        share = max(1.0 - DECAY, 1.0 / (self.steps + 1))
        self.mean += share * (seen.loss - self.mean)
        self.square += share * (seen.loss * seen.loss - self.square)
        self.steps += 1
        return None

    def _low_similarity(self, seen: Measurement) -> str | None:
        if seen.cosine == UNKNOWN:
            return None
        self.low = self.low + 1 if seen.cosine < MIN_COSINE else 0
        if self.low < LOW_COSINE_SAMPLES:
            return None
        self.low = 0
        return f"compression distorts the gradients too much (cosine {seen.cosine:.2f}, energy kept {seen.kept:.2f})"
