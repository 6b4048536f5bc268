"""The floor on quality: low ranks and long periods are allowed only while their measured error is small.

    low rank    the norm of the factorized matrices' residuals, divided by the norm of their gradients
    streaming   the distance from a rank's weights to the mean that replaces them, divided by the norm of the weights

Each rank sums the squared norms over several steps, and the highest ratio among the ranks counts. The limits are
fitted to small tasks (docs/benchmarks/quality.md). They detect large losses, and do not certify that there are none.
"""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass

import torch

from trainingkit.sync.auto.levels import (
    LOCAL_STEP_LEVELS,
    MAX_EVERY,
    Level,
    is_watched,
)
from trainingkit.sync.auto.measurement import UNKNOWN

MAX_RESIDUAL_RATIO = 2.0
MAX_DRIFT = 0.3
FIRST_MAX_PERIOD = 16
"""A longer period needs a measured drift that would stay below the limit if it grew in proportion."""
RESIDUAL_STEPS = 8
"""The number of steps over which the residual ratio is measured. Drift is measured over one period."""
FIRST_RETRY_STEPS = 400
"""Errors are often largest early in a run, so an excluded level is tried again. The interval doubles each time."""


class ErrorMeter:
    """Measures the relative error of a level on one rank. Only `step_done` waits for the device."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._norms: list[torch.Tensor] = []
        self._steps = 0

    def add(self, error: torch.Tensor, reference: torch.Tensor, scale: float = 1.0) -> None:
        """Count a tensor's error, and the values that it is compared with, which are multiplied by `scale`."""
        reference_norm = torch.linalg.vector_norm(reference, dtype=torch.float32) / scale
        norms = torch.stack([torch.linalg.vector_norm(error).to(reference.device), reference_norm])
        with self._lock:
            self._norms.append(norms)

    def step_done(self, period: int) -> float:
        """Return the ratio of the norms after every `period` steps, and `UNKNOWN` in between."""
        self._steps += 1
        if self._steps < period or not self._norms:
            return UNKNOWN
        with self._lock:
            pairs, self._norms = self._norms, []
        self._steps = 0
        norms = torch.stack([pair.to(pairs[0].device) for pair in pairs]).cpu()
        error, reference = norms[norms.isfinite().all(1)].double().square().sum(0).tolist()
        return math.sqrt(error / reference) if reference else UNKNOWN


@dataclass
class QualityFloor:
    """The levels that the measured errors still allow. It is equal on all ranks, and survives joins and resumes.

    Args:
        proven_period: The longest period that a measurement has supported.
        steps: The steps since the limits last changed.
    """

    min_rank: int = 0
    max_period: int = MAX_EVERY
    proven_period: int = FIRST_MAX_PERIOD
    steps: int = 0
    retry_steps: int = FIRST_RETRY_STEPS

    def allows(self, level: Level) -> bool:
        """Return whether a level is within the limits."""
        if not is_watched(level):
            return True
        return level.every <= min(self.max_period, self.proven_period) if level.streams else level.rank >= self.min_rank

    def observe(self, level: Level, error: float) -> str:
        """Count a step at `level`, with its error or `UNKNOWN`. Return why the limits have changed, or ""."""
        self.steps += 1
        is_limited = self.min_rank > 0 or self.max_period < MAX_EVERY
        if is_limited and self.steps >= self.retry_steps:
            self.min_rank = 0
            self.max_period = MAX_EVERY
            self.retry_steps *= 2
            return "stronger compression is tried again"
        if level.streams and is_watched(level) and error != UNKNOWN:
            periods = [other.every for other in LOCAL_STEP_LEVELS if error * other.every <= MAX_DRIFT * level.every]
            if max(periods, default=0) > self.proven_period:
                self.proven_period = max(periods)
                return "the replicas stay close enough for a longer period"
        # The first measurement after a change still contains the error of the previous level.
        is_stale = is_limited and self.steps <= max(level.every, RESIDUAL_STEPS) + 2
        if is_stale or not is_watched(level) or error <= (MAX_DRIFT if level.streams else MAX_RESIDUAL_RATIO):
            return ""
        self.steps = 0
        if level.streams:
            ratio = MAX_DRIFT / error
            self.max_period = int(level.every * ratio * ratio)  # Drift grows at least with the root of the period.
            return f"quality needs a milder level, because the replicas drifted apart by {error:.0%} of their norm"
        self.min_rank = level.rank + 1
        return f"quality needs a milder level, because the residuals reached {error:.1f} times the gradient's norm"
