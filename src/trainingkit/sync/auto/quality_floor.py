"""The floor on quality: low ranks are allowed only while their measured error is small.

The error is the norm of the factorized matrices' residuals, divided by the norm of their gradients.
Each rank sums the squared norms over several steps, and the highest ratio among the ranks counts. The limit is
fitted to small tasks (docs/benchmarks/quality.md). It detects large losses, and does not certify that there are none.
"""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass

import torch

from trainingkit.sync.auto.levels import (
    Level,
    is_watched,
)
from trainingkit.sync.auto.measurement import UNKNOWN

MAX_RESIDUAL_RATIO = 2.0
RESIDUAL_STEPS = 8
"""The number of steps over which the residual ratio is measured."""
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
        steps: The steps since the limits last changed.
    """

    min_rank: int = 0
    steps: int = 0
    retry_steps: int = FIRST_RETRY_STEPS

    def allows(self, level: Level) -> bool:
        """Return whether a level is within the limit."""
        return not is_watched(level) or level.rank >= self.min_rank

    def observe(self, level: Level, error: float) -> str:
        """Count a step at `level`, with its error or `UNKNOWN`. Return why the limit has changed, or ""."""
        self.steps += 1
        is_limited = self.min_rank > 0
        if is_limited and self.steps >= self.retry_steps:
            self.min_rank = 0
            self.retry_steps *= 2
            return "stronger compression is tried again"
        # The first measurement after a change still contains the error of the previous level.
        is_stale = is_limited and self.steps <= RESIDUAL_STEPS + 2
        if is_stale or not is_watched(level) or error <= MAX_RESIDUAL_RATIO:
            return ""
        self.steps = 0
        self.min_rank = level.rank + 1
        return f"quality needs a milder level, because the residuals reached {error:.1f} times the gradient's norm"
