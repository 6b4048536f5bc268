"""Choose the level of the first steps on a slow link, where waiting for a full measurement would take minutes.

The first step uses the best gradient level for the probed link and an assumed step time. Each of the next steps can
then move straight to the best level for the shortest step time so far. A run never starts with local steps,
because entering them is free and leaving them is not.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from trainingkit.sync.auto.choose_level import SLACK, pick, weight_step_times
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.auto.measurement import Measurement

ASSUMED_STEP = ComputeWindow(compute_s=1.0, hide_s=0.5, shared=0.0)
FIRST_STEPS = 5
"""The number of steps after each of which the level may change at once."""
STEPS_BEFORE_FINAL = 3
"""The steps that are measured before a switch that cannot be corrected later."""
CLEAR_GAIN = 0.15
"""Such a change must be forecast to gain this fraction. Smaller gains are left to the regular search."""
COLD_WAIT = 0.25
"""The very first step is used only if it waited for the network for this fraction of its compute time."""


def first_level(levels: Sequence[Level], allowed: Sequence[bool], link: Link, plain_bytes: float) -> int:
    """Return the index of the best allowed level, given the bytes of an uncompressed exchange."""
    times = [
        forecast(ASSUMED_STEP, link, ExchangeLoad((plain_bytes / level.ratio,), 1, 0.0)).step_s if usable else None
        for level, usable in zip(levels, allowed, strict=True)
    ]
    return pick(weight_step_times(levels, times), slack=SLACK)


@dataclass
class FirstSteps:
    """Turns the measurements of the first steps into samples, although warm-up makes these steps too slow.

    Args:
        link: The probed link. Small messages understate the rate, so the higher of both measurements counts.
    """

    link: Link
    steps: int = 0
    window_s: float = math.inf
    code_s: float = 0.0

    @property
    def is_cold(self) -> bool:
        """Whether only one step has run. Its compute time is an upper bound, which can justify only fewer bytes."""
        return self.steps == 1

    @property
    def is_over(self) -> bool:
        """Whether the regular search should take over."""
        return self.steps >= FIRST_STEPS

    def sample(self, seen: Measurement, level: Level) -> Measurement | None:
        """Count a step, and return its measurement with the best values so far. Return None if it tells nothing."""
        self.steps += 1
        if seen.window_s <= 0 or (self.is_cold and seen.exposed_s < COLD_WAIT * seen.window_s):
            return None
        self.window_s = min(self.window_s, seen.window_s)
        if not level.local_steps:  # local steps encode only once per round
            self.code_s = seen.code_s / level.code_cost
        return replace(
            seen,
            window_s=self.window_s,
            hide_s=seen.hide_s * self.window_s / seen.window_s,
            code_s=self.code_s * level.code_cost,
            rate=max(seen.rate, self.link.bytes_per_s),
            latency_s=self.link.latency_s,
        )
