"""Decide when a rank that gets no samples should be timed again.

An idle rank still exchanges and applies the gradients. If that work becomes much faster, its machine has probably
recovered. Other causes, such as a slow disk, show only in a real step. The rank therefore also gets a trial whenever
the time since the last one is long enough to make the trial's cost negligible.
"""

from __future__ import annotations

import statistics
from collections import deque

from trainingkit.trainer.balance.dealing import Speed
from trainingkit.trainer.balance.speed import MIN_STEPS

TRIAL_BUDGET = 0.02
"""The fraction of the training time that trials of a rank that is still slow may cost."""
TRIAL_STEPS = MIN_STEPS + 1
"""The length of a trial: enough steps for an estimate, whose timings arrive one step late."""
RECOVERED = 0.5
"""A trial starts early if the rank's update takes less than this fraction of its earlier time."""
WINDOW = 7


class IdleRank:
    """Tracks one rank from the step in which it lost its samples until it gets more than a trial.

    Args:
        speed: The rank's speed when it became idle.
        change_s: The cost of changing the batch split.
    """

    def __init__(self, speed: Speed, change_s: float) -> None:
        self._change_s = change_s
        self._update_s: deque[float] = deque(maxlen=WINDOW)
        self._reference_s = speed.seconds(0)
        self.restart(speed)

    def restart(self, speed: Speed) -> None:
        """Start an idle period. An update time that led to a failed trial does not lead to another one."""
        self.speed = speed
        self._reference_s = min(self._reference_s, statistics.median(self._update_s or [speed.seconds(0)]))
        self._update_s.clear()
        self._idle_s = 0.0
        self._step_s = 0.0

    def add(self, update_s: float, step_s: float) -> None:
        """Record the rank's own time in an idle step, and the longest compute time of any rank."""
        self._update_s.append(update_s)
        self._idle_s += step_s
        self._step_s = step_s

    @property
    def trial_due(self) -> bool:
        """Whether the rank should get a sample now, to measure its speed."""
        if len(self._update_s) < WINDOW:
            return False
        cost_s = TRIAL_STEPS * max(0.0, self.speed.seconds(1) - self._step_s) + 2 * self._change_s
        return (
            TRIAL_BUDGET * self._idle_s >= cost_s or statistics.median(self._update_s) < RECOVERED * self._reference_s
        )
