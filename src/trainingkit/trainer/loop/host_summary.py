"""Periodically record the hosts, their links and their work, so that `status` on any host can describe all of them.

With separate disks, the other ranks' step records arrive only with snapshots. Load balancing already tells every rank
the timings of all, so this needs no collective.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from trainingkit.config.recipe import Recipe
from trainingkit.core.exchange_plan import Traffic
from trainingkit.core.records import HOSTS_EVENT
from trainingkit.trainer.balance.batch_split import split_own_time
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.state.train_state import TrainState

SKIPPED_STEPS = 2
"""The first steps compile kernels and open connections."""
MIN_STEPS = 3
FIRST_INTERVAL_S = 2.0
MAX_INTERVAL_S = 60.0


class HostSummary:
    """Averages the steps of one runtime over doubling intervals, and records an event after each.

    Attributes:
        own_seconds: This rank's time in the latest step that depends on its samples, and the rest without waiting.
    """

    def __init__(self, state: TrainState, events: Dispatcher, ranks: int) -> None:
        self._state = state
        self._events = events
        self._samples = state.config.samples_per_step(ranks) if isinstance(state.config, Recipe) else 0
        self._steps = -SKIPPED_STEPS
        self._seconds = 0.0
        self._interval_s = FIRST_INTERVAL_S
        self._work: list[Sequence[Sequence[float]]] = []
        self.own_seconds = (0.0, 0.0)

    def add_work(self, samples: int, work: Sequence[Sequence[float]]) -> None:
        """Add each rank's share and `own_seconds` for the latest step, whose `samples` a Trainer script has dealt."""
        self._samples = samples
        if self._steps > 0:
            self._work.append(work)

    def after_step(self, metrics: StepMetrics, speeds: Sequence[float], traffic: Callable[[], Traffic | None]) -> None:
        """Add a step with the summed `Control.speeds`. `traffic` returns what the run currently sends."""
        self._steps += 1
        if self._steps <= 0:
            return
        self._seconds += metrics.seconds
        self.own_seconds = split_own_time(metrics.seconds, metrics.phases)
        if speeds and (work := self._state.balance.work_by_rank(speeds)):
            self._work.append(work)
        is_due = self._steps >= MIN_STEPS and (self._state.all_done or self._seconds >= self._interval_s)
        if is_due and (sent := traffic()) is not None:
            detail = {
                "traffic": sent.to_table(),
                "work": np.mean(self._work, axis=0).round(6).tolist() if self._work else [],
                "samples": self._samples,
                "step_s": self._seconds / self._steps,
            }
            text = "The shares and links of the hosts were recorded."
            self._events.event(self._state.step, HOSTS_EVENT, text, show=False, detail=detail)
            self._steps = 0
            self._seconds = 0.0
            self._work = []
            self._interval_s = min(2 * self._interval_s, MAX_INTERVAL_S)
