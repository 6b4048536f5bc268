"""One step of a Trainer: deal its samples, and run the script's `training_step` on this worker's share.

All of this is the "loss function" of one `Kit.step`. It leaves the mean gradient of the share in `.grad`, and the Kit
then averages over the workers, clips and updates. If a worker is lost before the update, the step is dealt again.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.compat import trainer as private
from trainingkit.core.errors import OutOfMemory, is_out_of_memory
from trainingkit.integrations.unchanged.batches import MicroBatch, fingerprint
from trainingkit.integrations.unchanged.rollouts import Rollouts, is_online
from trainingkit.integrations.unchanged.savings import Savings
from trainingkit.integrations.unchanged.settings import refusal
from trainingkit.integrations.unchanged.splitting import WHOLE, Samples, Splitter
from trainingkit.integrations.unchanged.state import diverted_metrics, record_metrics
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup
from trainingkit.trainer.balance.balancer import free_memory

BATCHES_DIFFER = (
    "Warning: the workers have read different batches, so the first one sends its own, which takes time. "
    "Give every host the same data, and every random generator a seed."
)


class Part(NamedTuple):
    """Some samples of the step's micro-batch `number`, and the rule that weights them."""

    number: int
    indices: Sequence[int]
    rule: str


class PartResult(NamedTuple):
    """A part's fraction of the step's samples, its term of the step's loss, and TRL's metrics with their weights."""

    number: int
    fraction: float
    loss: float
    metrics: Mapping[str, Sequence[float]]


@dataclass
class _DeferredBatch:
    """A placeholder for the batch and the weight of `Kit.step`. It is filled in once the samples are dealt."""

    samples: int = 0
    batch_size: int = 0

    def __float__(self) -> float:
        return float(self.samples)


class SharedStep:
    """Computes the steps of one Trainer.

    Attributes:
        results: This worker's parts of the latest step.
    """

    def __init__(self, trainer: Any, model: torch.nn.Module, group: WorkerGroup) -> None:
        self._trainer, self._model, self._group, self._kit = trainer, model, group, group.kit
        self._splitter, self.pace = Splitter(trainer, self._backward), Pace()
        self.rollouts = Rollouts(trainer, group) if is_online(trainer) else None
        self._savings: Savings | None = None
        self._max_tokens = math.inf
        self._reached: set[torch.nn.Parameter] = set()
        self._seconds = 0.0
        self._dealt_attempt: object = None
        self._shares: list[list[int]] = []
        self.results: list[PartResult] = []

    def run(self, batches: list[MicroBatch]) -> None:
        """Attempt the step. `Kit.step_number` shows whether it was completed."""
        share: Any = _DeferredBatch()
        began, self.results = time.perf_counter(), []
        self._kit.step(lambda *_: self._compute(batches, share), share, weight=share)
        self._seconds = time.perf_counter() - began

    def record(self, results: Sequence[PartResult]) -> None:
        """Add the loss and metrics of all workers to the Trainer's. Those of a lost worker are extrapolated."""
        trainer, running = self._trainer, private.running_loss(self._trainer)
        loss = sum(each.loss for each in results) / (sum(each.fraction for each in results) or math.nan)
        if not math.isfinite(loss) and (trainer.args.logging_nan_inf_filter or not results):
            loss = float(running) / max(1, private.steps_since_log(trainer) - 1)
        running += loss
        for number in sorted({each.number for each in results}):
            record_metrics(trainer, [each.metrics for each in results if each.number == number])
        if self.rollouts is not None:
            private.pending_metrics(trainer)["step_time"].append(self._seconds)

    def close(self) -> None:
        """Restore the model."""
        if self._savings is not None:
            self._savings.close()

    def _compute(self, batches: list[MicroBatch], share: _DeferredBatch) -> Tensor:
        """Leave the gradient of this worker's share in the model, and return its loss."""
        group, (runtime, loop), waited_s = self._group, self._kit.parts(), self._group.waited_s
        self._model.train()  # TRL chooses the metrics that it logs by this mode, also on an idle worker.
        if self.rollouts is not None:
            batches = self.rollouts.prepare(self._agree(batches, None)[0])
        step = [Samples(self._trainer, each) for each in batches]
        if self._savings is None:
            self._start_savings(step[0])
        step, parts = self._deal(batches, step)
        share.samples = sum(len(part.indices) for part in parts)
        share.batch_size = sum(step[part.number].costs[index] for part in parts for index in part.indices)
        scale = sum(each.size for each in step) / max(1, share.samples)
        with group.working(self.pace, share.batch_size, (self._trainer.args.seed,)):
            self._run_until_it_fits(step, parts, scale)
        for parameter in () if group.is_alone else self._reached:
            if parameter.grad is None:  # DDP expects a gradient even if only a check has reached the parameter.
                parameter.grad = torch.zeros_like(parameter)
        self._reached.clear()
        if self._splitter.has_batch_norm:
            runtime.buffers.align()
        loop.state.clock.move("forward", "stall", group.waited_s - waited_s)
        loss = scale * sum(each.loss for each in self.results)
        return torch.tensor(loss, device=self._kit.device, requires_grad=True)

    def _start_savings(self, samples: Samples) -> None:
        self._savings = Savings(self._trainer, self._kit.config.script)
        self._savings.verify(partial(self._splitter.probe, samples))
        self._model.zero_grad()
        for line in self._savings.describe():
            self._group.notify_once(line)

    def _agree(self, batches: list[MicroBatch], message: Any, *, warns: bool = True) -> tuple[list[MicroBatch], Any]:
        """Return the first worker's micro-batches, and every worker's `message`."""
        if self._group.is_alone:
            return batches, [message]
        own = [[dict(inputs) if isinstance(inputs, Mapping) else inputs, *rest] for inputs, *rest in batches]
        fingerprints, messages = zip(*self._group.gather((fingerprint(own), message)), strict=True)
        agreed, differed = self._group.unify(own, fingerprints)
        if differed and warns:
            self._group.notify_once(BATCHES_DIFFER)
        return batches if agreed is own else [MicroBatch(*each) for each in agreed], messages

    def _deal(self, batches: list[MicroBatch], step: list[Samples]) -> tuple[list[Samples], list[Part]]:
        """Return the agreed micro-batches and this worker's parts. The first worker decides what may be split."""
        group, splitter, rank = self._group, self._splitter, self._kit.rank
        everything = [Part(number, range(each.size), WHOLE) for number, each in enumerate(step)]
        if group.is_alone:
            return step, everything
        decision = (
            ([splitter.rule(each) for each in step], splitter.obstacle, splitter.is_stateful) if rank == 0 else None
        )
        agreed, messages = self._agree(batches, (self.pace.seconds_per_unit, decision), warns=self.rollouts is None)
        rules, obstacle, is_stateful = messages[0][1]
        if is_stateful:
            group.notify_once(f"Warning: the first worker computes every step alone, because {obstacle}.")
            return step, everything if rank == 0 else []
        if agreed is not batches:
            step = [Samples(self._trainer, each) for each in agreed]
        if (
            step[0].size == 1 < self._trainer.args.train_batch_size
            and self._kit.step_number == self._kit.loop.state.start_step
        ):
            obstacle = obstacle or "they do not have one row per sample"
        if obstacle:
            group.notify_once(
                f"Micro-batches stay whole, because {obstacle}. Only as many workers can compute as there are "
                f"gradient_accumulation_steps ({self._trainer.args.gradient_accumulation_steps})."
            )
        units = [
            (number, indices)
            for number, (each, rule) in enumerate(zip(step, rules, strict=True))
            for indices in ([range(each.size)] if rule == WHOLE else [[index] for index in range(each.size)])
        ]
        costs = [sum(step[number].costs[index] for index in indices) for number, indices in units]
        own: dict[int, list[int]] = {}
        for unit in self._deal_or_rotate(costs, [pace for pace, _ in messages])[rank]:
            own.setdefault(units[unit][0], []).extend(units[unit][1])
        if splitter.has_batch_norm and rank == 0:  # Its running statistics must see every micro-batch, in order.
            own = {number: own.get(number, []) for number in range(len(step))}
        return step, [Part(number, indices, rules[number]) for number, indices in own.items()]

    def _deal_or_rotate(self, costs: Sequence[float], paces: Sequence[float]) -> list[list[int]]:
        """Return each worker's share. If the same workers repeat a suspect step, each takes its neighbor's share."""
        membership = self._kit.session.membership
        attempt = membership and membership.roster, self._kit.step_number, len(costs)
        is_repeated, self._dealt_attempt = attempt == self._dealt_attempt, attempt
        self._shares = self._shares[1:] + self._shares[:1] if is_repeated else self._group.deal(costs, paces)
        return self._shares

    def _run_until_it_fits(self, step: list[Samples], parts: list[Part], scale: float) -> None:
        """Run the parts, and start over after running out of memory or overflowing fp16."""
        while True:
            pieces = [piece for part in parts for piece in self._split_to_fit(step[part.number], part)]
            try:
                self._accumulate(step, pieces, scale)
                if not self._lower_loss_scale():
                    return
                failure = ""
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
                failure = str(error).partition("\n")[0] or type(error).__name__
            self._model.zero_grad()
            self._kit.loop.runtime.buffers.restore()
            if failure:  # This comes after the handler, whose traceback holds the activations.
                piece = pieces[min(len(self.results), len(pieces) - 1)]
                self._reduce_memory(step[piece.number], piece, failure)

    def _split_to_fit(self, samples: Samples, part: Part) -> list[Part]:
        if len(part.indices) * samples.width <= self._max_tokens:
            return [part]
        rule = self._splitter.rule(samples) if part.rule == WHOLE else part.rule
        size = samples.size if rule == WHOLE else max(1, int(self._max_tokens // samples.width))
        return [Part(part.number, part.indices[at : at + size], rule) for at in range(0, len(part.indices), size)]

    def _reduce_memory(self, samples: Samples, part: Part, failure: str) -> None:
        free_memory(self._kit.device)
        if self._savings is not None and self._savings.reduce_memory():
            for line in self._savings.describe():
                self._group.notify_once(line)
            return
        size = len(part.indices)
        if not self._kit.config.script.split_on_oom:
            reason = "script.split_on_oom is off"
        elif size <= 1:
            reason = "this pass has only one row or sample"
        elif size * samples.width > self._max_tokens:
            reason = self._splitter.obstacle or "the loss could not be checked"
        else:
            self._max_tokens = math.ceil(size / 2) * samples.width
            self._group.notify_once(
                f"A pass over {size} samples ran out of memory. Trying {math.ceil(size / 2)} at a time."
            )
            return
        raise OutOfMemory(
            f"A step ran out of memory. Micro-batches cannot be split further, because {reason}.",
            found=failure,
            next_step="Lower per_device_train_batch_size or the length of the samples, or use gradient checkpointing.",
        )

    def _accumulate(self, step: list[Samples], parts: list[Part], scale: float) -> None:
        """Sum the weighted gradients. The script calls backward itself, so the sum is rescaled before each part."""
        trainer, unit, self.results = self._trainer, 1.0, []
        for part in parts:
            samples, loss, metrics = step[part.number], 0.0, {}
            self._kit.session.raise_if_interrupted()
            if not part.indices:
                self._update_batch_norm(samples)
            elif weight := samples.weight(part.rule, part.indices):
                self._scale_gradients(unit / weight)
                trainer.accelerator.sync_gradients = part.number == len(step) - 1
                with diverted_metrics(trainer) as metrics:
                    loss, unit = weight * float(self._backward(samples.select(part.indices))), weight
            metrics.pop("step_time", None)
            weighted = {name: (value, samples.metric_weight(name, part.indices)) for name, value in metrics.items()}
            fraction = len(part.indices) / sum(each.size for each in step)
            self.results.append(PartResult(part.number, fraction, loss, weighted))
        trainer.accelerator.sync_gradients = True
        scaler = trainer.accelerator.scaler
        self._scale_gradients(unit * scale / (1.0 if scaler is None else scaler.get_scale()))

    def _update_batch_norm(self, samples: Samples) -> None:
        """Run only the forward pass of another worker's micro-batch."""
        trainer, batch = self._trainer, samples.select(range(samples.size))
        with torch.no_grad(), diverted_metrics(trainer), trainer.compute_loss_context_manager():
            inputs = getattr(trainer, private.PREPARE_INPUTS)(batch.inputs)
            trainer.compute_loss(self._model, inputs, num_items_in_batch=batch.items)

    def _backward(self, batch: MicroBatch) -> Tensor:
        trainer = self._trainer
        trainer.current_gradient_accumulation_steps = batch.accumulation
        timed_backward = self._kit.loop.state.clock.nested("forward", "backward")(trainer.accelerator.backward)
        with contextlib.ExitStack() as undo:
            undo.enter_context(private.replaced(trainer.accelerator, "backward", timed_backward))
            undo.callback(lambda: self._reached.update(p for p in self._model.parameters() if p.grad is not None))
            undo.enter_context(register_optimizer_step_pre_hook(_refuse_update))
            if self.rollouts is not None:
                undo.enter_context(private.replaced(trainer, private.PREPARE_INPUTS, lambda inputs: inputs))
            return trainer.training_step(self._model, batch.inputs, batch.items).detach()

    def _gradients(self) -> list[Tensor]:
        return [each.grad for each in self._model.parameters() if each.grad is not None]

    def _scale_gradients(self, factor: float) -> None:
        for gradient in self._gradients() if factor != 1.0 else ():
            gradient.mul_(factor)

    def _lower_loss_scale(self) -> bool:
        """Adapt this worker's own fp16 loss scale, and return whether its gradient has overflowed."""
        scaler = self._trainer.accelerator.scaler
        if scaler is None or not self._gradients() or not all(math.isfinite(each.loss) for each in self.results):
            return False
        if not torch.nn.utils.get_total_norm(self._gradients()).isfinite() and scaler.get_scale() > 1:
            scaler.update(scaler.get_scale() * scaler.get_backoff_factor())
            return True
        if (self._kit.step_number + 1) % scaler.get_growth_interval() == 0:
            scaler.update(scaler.get_scale() * scaler.get_growth_factor())
        return False


def _refuse_update(*_: object) -> None:
    raise refusal("A `training_step` that steps an optimizer", "Leave the update to the Trainer.")
