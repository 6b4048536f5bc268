"""Dynamic loss scaling, which keeps small fp16 gradients from underflowing.

The scale is a power of two, so unscaling is exact. It changes as follows:

- A single overflow at a previously stable scale is ignored, since one batch says little about the next.
- A second overflow, or one at a new scale, lowers it. If the largest gradient was measured, the scale drops until that
  gradient fits. Otherwise it is halved, and falls faster if overflows continue.
- After `RECOVERY_STEPS` steps without overflow it doubles, up to the highest stable scale.
- After `GROWTH_STEPS` such steps it doubles beyond that.

In contrast, PyTorch's GradScaler halves the scale at every overflow and needs 2000 steps to recover.
"""

from __future__ import annotations

import math
from typing import Any

INITIAL_SCALE = 2.0**16
MIN_SCALE, MAX_SCALE = 1.0, 2.0**24
RECOVERY_STEPS = 50
GROWTH_STEPS = 1000
PATIENCE = 2
"""Number of overflows, less than `RECOVERY_STEPS` steps apart, at which a previously stable scale is lowered."""
HEADROOM = 4.0
"""Factor by which the largest measured gradient is kept below the fp16 maximum."""
FP16_MAX = 65504.0


class LossScaler:
    """Tracks the loss scale. All ranks see the same overflows, so they agree without communication.

    Args:
        scale: The initial scale.
    """

    def __init__(self, scale: float = INITIAL_SCALE) -> None:
        self._scale = scale
        self._stable_scale = 0.0
        self._finite_steps = 0
        self._overflows = 0
        self._backoff = 2.0

    def get_scale(self) -> float:
        """Return the current scale, like `GradScaler.get_scale`."""
        return self._scale

    @property
    def at_minimum(self) -> bool:
        """Whether the scale cannot fall any further."""
        return self._scale <= MIN_SCALE

    def record_finite_step(self) -> None:
        """Record a step with finite gradients."""
        self._finite_steps += 1
        if self._finite_steps >= RECOVERY_STEPS:
            self._stable_scale = max(self._stable_scale, self._scale)
            self._overflows, self._backoff = 0, 2.0
        if (
            self._finite_steps >= (RECOVERY_STEPS if self._scale < self._stable_scale else GROWTH_STEPS)
            and self._scale < MAX_SCALE
        ):
            self._scale *= 2.0
            self._finite_steps = 0

    def record_overflow(self, largest: float | None = None) -> bool:
        """Record a step whose gradients overflowed, and return whether the scale was lowered.

        Args:
            largest: The largest scaled gradient, if it was measured in higher precision.
        """
        self._finite_steps = 0
        self._overflows += 1
        if self.at_minimum or (self._scale <= self._stable_scale and self._overflows < PATIENCE):
            return False
        if largest is not None and 0.0 < largest < math.inf:
            lower = self._scale * 2.0 ** math.floor(math.log2(FP16_MAX / HEADROOM / largest))
        else:
            lower = self._scale / self._backoff
            self._backoff *= self._backoff
        self._stable_scale = min(self._stable_scale, self._scale / 2.0)
        self._scale = max(MIN_SCALE, min(lower, self._scale / 2.0))
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        return {
            "scale": self._scale,
            "held": self._stable_scale,
            "clean": self._finite_steps,
            "overflows": self._overflows,
            "fall": self._backoff,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the saved state."""
        self._scale, self._stable_scale = float(state_dict["scale"]), float(state_dict["held"])
        self._finite_steps, self._overflows = int(state_dict["clean"]), int(state_dict["overflows"])
        self._backoff = float(state_dict["fall"])
