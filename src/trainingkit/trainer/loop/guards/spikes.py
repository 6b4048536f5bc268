"""Detect loss spikes: steps whose loss or gradient norm is far above that of recent steps.

A value is a spike if it exceeds the mean of the last `WINDOW` committed steps by more than `SIGMAS` standard deviations
and is more than `MIN_RATIO` times that mean. Detection starts after `MIN_STEPS` steps.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.control import Collectives
from trainingkit.trainer.loop.guards.base import Commit, Rollback, Skip, StepGuard, Verdict
from trainingkit.trainer.loop.spike_detector import IN_A_ROW, SpikeDetector
from trainingkit.trainer.loop.step_result import Attempt


class SpikeGuard(StepGuard):
    """Skips a step that is a spike.

    Args:
        mean_loss: Returns the step's loss over all ranks.
    """

    def __init__(self, detector: SpikeDetector, collectives: Collectives, mean_loss: Callable[[], float]) -> None:
        self._detector = detector
        self._collectives = collectives
        self._mean_loss = mean_loss

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a commit into a skip if the loss or the gradient norm is a spike."""
        if not isinstance(verdict, Commit):
            return verdict
        if attempt.is_local:
            spike = self._detector.observe(attempt.loss, attempt.grad_norm)
        else:  # the norm is averaged because different CPUs may round it differently
            spike = self._detector.observe(self._mean_loss(), self._collectives.mean(attempt.grad_norm))
        return verdict if spike is None else Skip(spike)


class RepeatedSpikeGuard(StepGuard):
    """Rolls the run back after `IN_A_ROW` consecutive spikes. It runs last, so it counts only final skips.

    Args:
        plan_rollback: Looks for a step to roll back to, and returns whether there is one.
    """

    def __init__(self, detector: SpikeDetector, events: Dispatcher, plan_rollback: Callable[[], bool]) -> None:
        self._detector = detector
        self._events = events
        self._plan_rollback = plan_rollback

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Record a skipped spike, and turn the last of a series into a rollback if one is possible."""
        if not isinstance(verdict, Skip) or not math.isfinite(attempt.grad_norm):
            return verdict
        self._events.record_decision(attempt.step, "spike", "left out", verdict.reason)
        if self._detector.count_skip() == IN_A_ROW and self._plan_rollback():
            return Rollback(verdict.reason)
        return verdict
