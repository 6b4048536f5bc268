"""Decide which workers run a Trainer's evaluation, and give all of them equal metrics.

During local or hidden steps, an evaluation that only computes losses is divided by whole batches. Otherwise the fastest
worker evaluates alone, so that slow ones do not delay it. The script's own code, such as `compute_metrics`, may write
files that the script reads later, so it runs on every host.
"""

from __future__ import annotations

import itertools
import math
import time
import zlib
from collections.abc import Callable, Container, Sequence, Sized
from functools import partial
from typing import Any

import torch

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import has_stored_rows
from trainingkit.integrations.unchanged.rollouts import is_online
from trainingkit.integrations.unchanged.state import as_json
from trainingkit.integrations.unchanged.user_code import UserCode, is_library_code
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup
from trainingkit.trainer.state.rng import preserved_random_state, random_state, set_random_state


class SharedEvaluation:
    """Stands in for `Trainer.evaluation_loop`. All workers call it.

    Args:
        writes: Whether this worker writes its host's outputs.
    """

    def __init__(self, trainer: Any, group: WorkerGroup, pace: Pace, *, writes: bool) -> None:
        self._trainer = trainer
        self._group = group
        self._pace = pace
        self._random_after_loop: dict[str, Any] | None = None
        self._original: Callable[..., Any] = trainer.evaluation_loop
        has_side_effects = _has_side_effects(trainer)
        self._must_evaluate = (has_side_effects and writes) or not is_library_code(trainer.evaluate)
        self._needs_first_worker = has_side_effects or not has_stored_rows(trainer.eval_dataset)
        has_only_losses = trainer.compute_metrics is None and not is_online(trainer)
        self._is_divisible = has_only_losses and not (self._needs_first_worker or UserCode(trainer).takes_part)

    def call_with_weights(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Call a function without collectives, while the model has the shared weights."""
        if self._group.lag == 1:  # The workers have merged their weights.
            return function(*arguments, **keywords)
        with self._group.kit.loop.runtime.sync.global_weights():
            return function(*arguments, **keywords)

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
        run_loop = partial(self.call_with_weights, self._original, dataloader, *arguments, **keywords)

        def evaluate() -> Any:
            nonlocal own_output, own_summary
            is_divisible = self._is_divisible and not group.is_synchronous and own_output is None
            batches = len(dataloader) if is_divisible and isinstance(dataloader.dataset, Sized) else 0
            reports, counts = zip(*group.gather((self._pace.seconds_per_unit, batches)), strict=True)
            if batches > 1 and len(set(counts)) == 1:
                shares = group.deal([1.0] * batches, [(unit_s, 0.0) for unit_s in reports])
                summary = self._evaluate_share(run_loop, set(shares[group.kit.rank]))
                checksum = zlib.crc32(repr(self._random_after_loop).encode())
                summaries, checksums = zip(*group.gather((summary, checksum)), strict=True)
                has_drawn_alike = len(set(checksums)) == 1
                return [*_combine(summaries), None if has_drawn_alike else group.gather(self._random_after_loop)[0]]
            paces = [unit_s or math.inf for unit_s in reports]
            source = 0 if self._needs_first_worker else paces.index(min(paces))
            if own_output is None and (group.kit.rank == source or self._must_evaluate):
                output = run_loop()
                own_summary = as_json([output.metrics, output.num_samples, table, random_state()])
                own_output = output
            return group.gather(own_summary if group.kit.rank == source else None)[source]

        metrics, samples, pending, random = group.between_steps(evaluate)
        set_random_state(random or self._random_after_loop or random_state())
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

    def _evaluate_share(self, run_loop: Callable[[], Any], share: Container[int]) -> list[Any]:
        """Run the Trainer's whole loop with a loss of zero for the other workers' batches, so that the means add up."""
        trainer = self._trainer
        predict = trainer.prediction_step
        numbers = itertools.count()
        has_losses = True

        def predict_own(*arguments: Any, **keywords: Any) -> Any:
            nonlocal has_losses
            if next(numbers) not in share:
                return torch.zeros((), device=trainer.args.device), None, None
            loss, *_ = predict(*arguments, **keywords)
            has_losses &= loss is not None
            return loss, None, None

        table = private.pending_metrics(trainer, "eval")
        with private.replaced(trainer, "prediction_step", predict_own), preserved_random_state():
            output = run_loop()
            self._random_after_loop = random_state()
        summary = as_json([output.metrics, output.num_samples, table, has_losses])
        table.clear()  # A lost worker makes the others evaluate again.
        return summary


def _combine(summaries: Sequence[Any]) -> list[Any]:
    """Return the metrics, the samples and TRL's metrics of all shares."""
    parts, samples, tables, has_losses = zip(*summaries, strict=True)
    metrics = {}
    for name, value in parts[0].items():
        if not name.endswith("_loss"):
            metrics[name] = value
        elif all(has_losses):
            metrics[name] = sum(part[name] for part in parts)
    pending: dict[str, list[float]] = {}
    for table in tables:
        for name, values in table.items():
            pending.setdefault(name, []).extend(values)
    return [metrics, samples[0], pending]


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
