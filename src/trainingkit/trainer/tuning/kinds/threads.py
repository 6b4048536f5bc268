"""Tune the number of CPU threads that a worker uses for forward and backward."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from trainingkit.cluster.machine import thread_limit, usable_cores
from trainingkit.trainer.tuning.choose import RUN_CHOICES
from trainingkit.trainer.tuning.first_batch import SOURCES, FirstBatch
from trainingkit.tuning import Choice, Winner

MIN_RUN_S = 60.0
"""Shorter runs are not tuned, because a benchmark takes about twenty micro-batches per candidate."""
TRIAL_SHARE = 0.02
TRIAL_PASSES = 20


@RUN_CHOICES.register("threads")
class Threads:
    """Compares the default thread count with half of it, a quarter of it, and the worker's full share of cores."""

    def __init__(self, first: FirstBatch) -> None:
        self._first = first
        self._default = first.session.threads
        core_share = max(self._default, usable_cores() // first.session.place.local_world_size)
        self._thread_counts = sorted(
            {max(1, self._default // 4), max(1, self._default // 2), self._default, core_share}
        )

    def obstacle(self) -> str | None:
        """Return why the thread count cannot be tuned, or None."""
        if self._first.recipe.run.threads:
            return "run.threads is set"
        if thread_limit():
            return "OMP_NUM_THREADS is set"
        if self._first.session.device.type != "cpu":
            return "training runs on a GPU"
        return None if len(self._thread_counts) > 1 else "each worker has one core"

    def choice(self) -> Choice:
        """Return one candidate per thread count."""
        candidates = {_format_thread_count(number): self._step_with_threads(number) for number in self._thread_counts}
        first = self._first
        return Choice(
            "threads per worker",
            candidates,
            _format_thread_count(self._default),
            case=first.case,
            tolerance=first.tolerance,
            sources=SOURCES,
        )

    def is_worth_benchmarking(self, run_s: float) -> bool:
        """Return whether benchmarking takes only a small fraction of the run."""
        trial = TRIAL_PASSES * len(self._thread_counts) / max(1, self._first.micro_batches)
        return run_s >= MIN_RUN_S and trial <= TRIAL_SHARE

    def repays_startup(self, winner: Winner, run_s: float) -> bool:
        """Return True, because changing the thread count has no startup cost."""
        return True

    def apply_candidate(self, name: str) -> str:
        """Set the thread count of the named candidate."""
        torch.set_num_threads(int(name.partition(" ")[0]))
        return name

    def _step_with_threads(self, number: int) -> Callable[[], Any]:
        def step() -> Any:
            torch.set_num_threads(number)
            return self._first.step()

        return step


def _format_thread_count(number: int) -> str:
    return f"{number} thread" if number == 1 else f"{number} threads"
