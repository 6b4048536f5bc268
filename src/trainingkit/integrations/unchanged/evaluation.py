"""Run a Trainer's evaluation on the fastest worker, so that slow ones do not delay it, and all get equal metrics."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.splitting import is_library_code
from trainingkit.integrations.unchanged.state import as_json
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup
from trainingkit.trainer.state.rng import random_state, set_random_state


class SharedEvaluation:
    """Stands in for `Trainer.evaluation_loop`. All workers call it."""

    def __init__(self, trainer: Any, group: WorkerGroup, pace: Pace) -> None:
        self._trainer, self._group, self._pace = trainer, group, pace
        self._original: Callable[..., Any] = trainer.evaluation_loop

    def __call__(self, dataloader: Any, *arguments: Any, **keywords: Any) -> Any:
        """Evaluate, and add the metrics to the run's records. A script's own `evaluate` gets predictions everywhere."""
        from transformers.trainer_utils import EvalLoopOutput

        trainer, group, began = self._trainer, self._group, time.perf_counter()
        own: list[Any] = []
        table = private.pending_metrics(trainer, "eval")

        def evaluate() -> Any:
            paces = [pace or math.inf for pace in group.gather(self._pace.seconds_per_unit)]
            fastest = paces.index(min(paces))
            if not own and (group.kit.rank == fastest or not is_library_code(trainer.evaluate)):
                output = self._original(dataloader, *arguments, **keywords)
                own.extend([output, as_json([output.metrics, output.num_samples, table, random_state()])])
            return group.gather(own[1] if group.kit.rank == fastest else None)[fastest]

        metrics, samples, pending, random = group.between_steps(evaluate)
        set_random_state(random)
        table.update(pending)
        trainer.model.eval()
        trainer.callback_handler.eval_dataloader = dataloader
        numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
        if "eval_loss" in numbers:
            named = {name.removeprefix("eval_"): float(value) for name, value in numbers.items()}
            group.kit.loop.events.evaluation(named, samples, time.perf_counter() - began)
        else:
            group.kit.log(numbers)
        output = own[0] if own else EvalLoopOutput(None, None, dict(metrics), samples)
        output.metrics.update(numbers)
        return output
