"""Simulate one training run, executing all workers sequentially in this process.

Gradient schemes average the workers' gradients for one shared optimizer. In update schemes, each worker steps its own
optimizer, and the mean parameter change is added to the global model (outer SGD with rate 1). An uncompressed gradient
scheme with one worker is bitwise equal to plain training.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import nn

from trainingkit.bench.frontier.optimizing import make_scheduled_optimizers
from trainingkit.bench.frontier.scheme import Scheme, Side
from trainingkit.bench.frontier.task import Job, Task
from trainingkit.bench.frontier.wire import Named, Wire
from trainingkit.sync.parameters import compressed_names

WORKERS = 4


@dataclass(frozen=True)
class Outcome:
    """The result of a simulated run.

    Attributes:
        value: The task's final metric, or None if the run diverged.
        bits: Bits sent by one worker per trainable parameter and step, including the warm-up.
        carried_bits: The same, counting only the compressed tensors.
        parameters, carried_parameters: The numbers of trainable and of compressed parameters.
        diverged_at: The first step with a NaN or Inf loss.
        losses: The training loss of each step, averaged over workers.
    """

    value: float | None
    bits: float
    carried_bits: float
    parameters: int
    carried_parameters: int
    diverged_at: int | None
    losses: list[float]


@dataclass(frozen=True)
class Setup:
    """The components of a simulated run: task, data, exchange and global model."""

    task: Task
    job: Job
    scheme: Scheme
    wire: Wire
    model: nn.Module
    carried: set[str]
    workers: int
    seed: int

    def gradients(self, model: nn.Module, step: int, worker: int) -> float:
        """Run forward and backward on a worker's batch, and return the loss."""
        batch = self.job.batch(step * self.workers + worker, self.seed)
        model.zero_grad(set_to_none=True)
        loss = self.job.loss(model, batch)
        loss.backward()
        return float(loss.detach())


def simulate(task: Task, job: Job, scheme: Scheme, *, seed: int, workers: int = WORKERS) -> Outcome:
    """Train and evaluate deterministically. `job` is the result of `task.open`."""
    torch.manual_seed(seed)
    model = job.build(seed)
    model.train()
    carried = compressed_names(model) & trainable_parameters(model).keys()
    shapes = {name: p.shape for name, p in trainable_parameters(model).items()}
    wire = Wire(shapes, carried, scheme, workers=workers, steps=task.steps)
    run = _SIDES[scheme.side](Setup(task, job, scheme, wire, model, carried, workers, seed))
    losses: list[float] = []
    for loss in run:
        losses.append(loss)
        if not math.isfinite(loss):
            break
    return _outcome(job, model, wire, losses, {name: shape.numel() for name, shape in shapes.items()}, carried)


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the trainable parameters by name, listing tied ones once."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad}


def _train_averaging_gradients(run: Setup) -> Iterator[float]:
    """Train `run.model` by averaging gradients, and yield each step's loss."""
    optimizing = make_scheduled_optimizers(run.model, run.carried, run.task, run.scheme)
    parameters = trainable_parameters(run.model)
    corrected = run.scheme.momentum_correction > 0
    for step in range(run.task.steps):
        losses, gradients = [], []
        for worker in range(run.workers):
            losses.append(run.gradients(run.model, step, worker))
            if corrected:
                _clip(run.model, run.task.clip_norm / math.sqrt(run.workers))
            gradients.append({name: _grad(p) for name, p in parameters.items()})
        for name, mean in run.wire.exchange(step, gradients).items():
            parameters[name].grad = mean
        if not corrected:
            _clip(run.model, run.task.clip_norm)
        optimizing.step(step)
        yield sum(losses) / run.workers


def _train_averaging_updates(run: Setup) -> Iterator[float]:
    """Train by averaging local updates into the global `run.model`, and yield each step's loss."""
    global_parameters = trainable_parameters(run.model)
    locals_ = [copy.deepcopy(run.model) for _ in range(run.workers)]
    optimizers = [make_scheduled_optimizers(model, run.carried, run.task, run.scheme) for model in locals_]
    for step in range(run.task.steps):
        losses = []
        for worker, (model, optimizing) in enumerate(zip(locals_, optimizers, strict=True)):
            losses.append(run.gradients(model, step, worker))
            _clip(model, run.task.clip_norm)
            optimizing.step(step)
        if (step + 1) % run.scheme.every == 0 or step + 1 == run.task.steps:
            _average_models(run.wire, step, global_parameters, [trainable_parameters(model) for model in locals_])
        yield sum(losses) / run.workers


@torch.no_grad()
def _average_models(
    wire: Wire, step: int, global_parameters: dict[str, nn.Parameter], replicas: list[dict[str, nn.Parameter]]
) -> None:
    """Add the workers' mean parameter change to the global model, and reset all workers to it."""
    updates: list[Named] = [
        {name: p - global_parameters[name] for name, p in parameters.items()} for parameters in replicas
    ]
    for name, mean in wire.exchange(step, updates).items():
        global_parameters[name].add_(mean)
        for parameters in replicas:
            parameters[name].copy_(global_parameters[name])


def _outcome(
    job: Job, model: nn.Module, wire: Wire, losses: list[float], sizes: dict[str, int], carried: set[str]
) -> Outcome:
    model.eval()
    value = job.evaluate(model) if math.isfinite(losses[-1]) else math.nan
    parameters, carried_parameters = sum(sizes.values()), sum(sizes[name] for name in carried)
    is_finite = math.isfinite(value)
    return Outcome(
        value=value if is_finite else None,
        bits=wire.bits / parameters / len(losses),
        carried_bits=wire.carried_bits / max(1, carried_parameters) / len(losses),
        parameters=parameters,
        carried_parameters=carried_parameters,
        diverged_at=None if is_finite else len(losses),
        losses=[loss for loss in losses if math.isfinite(loss)],
    )


def _grad(parameter: nn.Parameter) -> torch.Tensor:
    return torch.zeros_like(parameter) if parameter.grad is None else parameter.grad


def _clip(model: nn.Module, norm: float) -> None:
    torch.nn.utils.clip_grad_norm_(model.parameters(), norm)


_SIDES: dict[Side, Callable[[Setup], Iterator[float]]] = {
    "gradient": _train_averaging_gradients,
    "update": _train_averaging_updates,
}
