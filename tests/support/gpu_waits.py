"""Count how often the steady steps of a run wait for the simulated GPU."""

from __future__ import annotations

from typing import Any

import simulated_cuda
import trainingkit

STEPS = 7
"""In longer runs, the codec "auto" decides by measured time."""
STEADY = (6, 7)
"""Earlier steps calibrate the loss denominator, and replicas are compared after each power of two."""


class StepWatcher(trainingkit.Callback):
    """Collects each step's results, and the places where TrainingKit blocks the training thread in steady steps."""

    def __init__(self) -> None:
        self.results: list[tuple[float, int, float]] = []
        self.waits: list[list[str]] = []
        self._open: Any = None

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.results.append((metrics.loss, metrics.tokens, metrics.grad_norm))
        if self._open is not None:
            (context, traced), self._open = self._open, None
            context.__exit__(None, None, None)
            places = [each.location for each in traced.synchronizations if each.thread == "training"]
            self.waits.append([place for place in places if not place.startswith("transformers/")])
        if metrics.step + 1 in STEADY:
            context = simulated_cuda.trace()
            self._open = context, context.__enter__()


def assert_one_wait_per_step(watchers: list[StepWatcher]) -> None:
    for watcher in watchers:
        assert [len(places) for places in watcher.waits] == [1] * len(STEADY), watcher.waits
