"""`compute = "loss-rate"`: use bf16 while the loss changes quickly, and fp16 while it changes slowly.

This is a published switching rule. The rate of change says nothing about whether values fit a format, so `"auto"`
measures that directly. docs/precision.md compares the two.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, ClassVar

from trainingkit.precision.policy import MaxReduce
from trainingkit.precision.rules import FormatChange

WINDOW = 20
"""Number of steps over which the change in loss is measured."""
SMOOTHING = 0.9


class LossRatePolicy:
    """Switches the whole model between bf16 and fp16, depending on how fast the loss changes.

    Args:
        threshold: Relative change of the smoothed loss over `WINDOW` steps above which bf16 is used.
    """

    kind: ClassVar[str] = "loss-rate"
    may_use_fp16 = True

    def __init__(self, threshold: float, *, worst: MaxReduce) -> None:
        self._threshold = threshold
        self._max_reduce = worst
        self._steps = 0
        self._smoothed = math.nan
        self._before = math.nan
        self.format = "bf16"

    def formats(self) -> dict[str, str]:
        """Return the format of the whole model, under the empty module name."""
        return {"": self.format}

    def micro_batch(self) -> None:
        """Do nothing; this policy does not observe the forward pass."""

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Update the smoothed loss, and choose the format at the end of each window."""
        self._steps += 1
        if math.isfinite(loss):
            old = self._smoothed
            self._smoothed = loss if math.isnan(old) else SMOOTHING * old + (1 - SMOOTHING) * loss
        if self._steps % WINDOW:
            return []
        now = self._max_reduce([self._smoothed if math.isfinite(self._smoothed) else math.inf])[0]
        before, self._before = self._before, now
        if not (math.isfinite(before) and math.isfinite(now) and before):
            return []
        change, old = abs(now - before) / abs(before), self.format
        self.format = "bf16" if change > self._threshold else "fp16"
        if self.format == old:
            return []
        faster = "more" if self.format == "bf16" else "not more"
        reason = f"the loss changed by {change:.2%} in {WINDOW} steps, {faster} than {self._threshold:.2%}"
        return [FormatChange("", old, self.format, reason)]

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        known = {"smoothed": self._smoothed, "before": self._before}
        finite = {name: value for name, value in known.items() if math.isfinite(value)}
        return {"kind": self.kind, "steps": self._steps, "format": self.format, **finite}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""
        self._steps, self.format = int(state_dict["steps"]), str(state_dict["format"])
        self._smoothed = float(state_dict.get("smoothed", math.nan))
        self._before = float(state_dict.get("before", math.nan))
