"""Decide which workers run a Trainer's evaluation, and give all of them equal metrics.

The fastest worker evaluates alone if that changes nothing, so that slow ones do not delay it. The script's own code,
such as `compute_metrics`, may write files that the script reads later, so it runs on every host.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import has_stored_rows
from trainingkit.integrations.unchanged.state import as_json
from trainingkit.integrations.unchanged.user_code import UserCode, is_library_code
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup
from trainingkit.trainer.state.rng import random_state, set_random_state


class SharedEvaluation:
    """Stands in for `Trainer.evaluation_loop`. All workers call it.

    Args:
        writes: Whether this worker writes its host's outputs.
    """

    def __init__(self, trainer: Any, group: WorkerGroup, pace: Pace, *, writes: bool) -> None:
        self._trainer = trainer
        self._group = group
        self._pace = pace
        self._original: Callable[..., Any] = trainer.evaluation_loop
        has_side_effects = _has_side_effects(trainer)
        self._must_evaluate = (has_side_effects and writes) or not is_library_code(trainer.evaluate)
        self._needs_first_worker = has_side_effects or not has_stored_rows(trainer.eval_dataset)

    def __call__(self, dataloader: Any, *arguments: Any, **keywords: Any) -> Any:
        """Evaluate, and add the metrics to the run's records. A script's own `evaluate` gets predictions everywhere."""
        from transformers.trainer_utils import EvalLoopOutput

        trainer = self._trainer
        group = self._group
        began = time.perf_counter()
        # `between_steps` repeats `evaluate` if a worker is lost. These keep a finished evaluation from running again.
        own_output: Any = None
        own_summary: Any = None
        table = private.pending_metrics(trainer, "eval")

        def evaluate() -> Any:
            nonlocal own_output, own_summary
            paces = [pace or math.inf for pace in group.gather(self._pace.seconds_per_unit)]
            source = 0 if self._needs_first_worker else paces.index(min(paces))
            if own_output is None and (group.kit.rank == source or self._must_evaluate):
                output = self._original(dataloader, *arguments, **keywords)
                own_summary = as_json([output.metrics, output.num_samples, table, random_state()])
                own_output = output
            return group.gather(own_summary if group.kit.rank == source else None)[source]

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
        output = EvalLoopOutput(None, None, dict(metrics), samples) if own_output is None else own_output
        output.metrics.update(numbers)
        return output


def _has_side_effects(trainer: Any) -> bool:
    """Return whether an evaluation may write files, or change what the script saves."""
    if getattr(trainer.args, "predict_with_generate", False):  # This fills in the model's generation_config.
        return True
    if UserCode(trainer).reads_outputs:
        return True
    code = [trainer.compute_metrics, trainer.preprocess_logits_for_metrics]
    code += [trainer.evaluate, trainer.evaluation_loop, trainer.prediction_step]
    code += [getattr(each, "on_prediction_step", None) for each in trainer.callback_handler.callbacks]
    return not all(each is None or is_library_code(each) for each in code)
