"""Simulate one training run, executing all workers sequentially in this process.

Gradient schemes average the workers' gradients for one shared optimizer. In update schemes, each worker steps its own
optimizer, and the mean parameter change is added to the global model (outer SGD with rate 1). An uncompressed gradient
scheme with one worker is bitwise equal to plain training.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import clip_grad_norm_
from torch.optim import AdamW, Optimizer

from trainingkit.core.section import Section
from trainingkit.optim import OPTIMIZERS, SCHEDULES
from trainingkit.sync.parameters import compressed_names
from trainingkit_lab.bench.suite.frontier.coders import Coder, Exact, TwoSided
from trainingkit_lab.bench.suite.frontier.forms import Bf16, as_bf16
from trainingkit_lab.bench.suite.frontier.schemes import ResidualName, Scheme
from trainingkit_lab.bench.suite.frontier.tasks import LoadedTask, Task

WORKERS = 4
INT8_BLOCK = 64
INT8_MAX = 127
BETA1 = 0.9
MUON_MOMENTUM = 0.95

NamedTensors = dict[str, Tensor]


class Outcome(Section):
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


def simulate(task: Task, job: LoadedTask, scheme: Scheme, *, seed: int, workers: int = WORKERS) -> Outcome:
    """Train and evaluate deterministically. `job` is the result of `task.open`."""
    run = _Run(task, job, scheme, seed, workers)
    losses: list[float] = []
    for loss in run.average_gradients() if scheme.side == "gradient" else run.average_updates():
        losses.append(loss)
        if not math.isfinite(loss):
            break
    value = job.evaluate(run.model.eval()) if math.isfinite(losses[-1]) else math.nan
    parameters = sum(p.numel() for p in run.parameters.values())
    carried_parameters = sum(run.parameters[name].numel() for name in run.carried)
    return Outcome(
        value=value if math.isfinite(value) else None,
        bits=run.exchange.bits / parameters / len(losses),
        carried_bits=run.exchange.carried_bits / max(1, carried_parameters) / len(losses),
        parameters=parameters,
        carried_parameters=carried_parameters,
        diverged_at=None if math.isfinite(value) else len(losses),
        losses=[loss for loss in losses if math.isfinite(loss)],
    )


class _Run:
    """Trains a simulated run's global model by averaging either gradients or weight updates."""

    def __init__(self, task: Task, job: LoadedTask, scheme: Scheme, seed: int, workers: int) -> None:
        self._task, self._job, self._scheme, self._seed, self._workers = task, job, scheme, seed, workers
        torch.manual_seed(seed)
        self.model = job.build(seed).train()
        self.parameters = trainable_parameters(self.model)
        self.carried = compressed_names(self.model) & self.parameters.keys()
        shapes = {name: p.shape for name, p in self.parameters.items()}
        self.exchange = SimulatedExchange(shapes, self.carried, scheme, workers=workers, steps=task.steps)

    def average_gradients(self) -> Iterator[float]:
        """Train with one optimizer on the workers' mean gradient."""
        optimizer = ScheduledOptimizers(self.model, self.carried, self._task, self._scheme)
        corrected = self._scheme.momentum_correction > 0
        for step in range(self._task.steps):
            losses, gradients = [], []
            for worker in range(self._workers):
                losses.append(self._backward(self.model, step, worker))
                if corrected:
                    clip_grad_norm_(self.model.parameters(), self._task.clip_norm / math.sqrt(self._workers))
                named = self.parameters.items()
                gradients.append({name: torch.zeros_like(p) if p.grad is None else p.grad for name, p in named})
            for name, mean in self.exchange.exchange(step, gradients).items():
                self.parameters[name].grad = mean
            if not corrected:
                clip_grad_norm_(self.model.parameters(), self._task.clip_norm)
            optimizer.step(step)
            yield sum(losses) / self._workers

    def average_updates(self) -> Iterator[float]:
        """Train one replica per worker. Each exchange adds their mean change to the global model and copies it back."""
        replicas = [copy.deepcopy(self.model) for _ in range(self._workers)]
        optimizers = [ScheduledOptimizers(model, self.carried, self._task, self._scheme) for model in replicas]
        by_worker = [trainable_parameters(model) for model in replicas]
        for step in range(self._task.steps):
            losses = []
            for worker, (model, optimizer) in enumerate(zip(replicas, optimizers, strict=True)):
                losses.append(self._backward(model, step, worker))
                clip_grad_norm_(model.parameters(), self._task.clip_norm)
                optimizer.step(step)
            if (step + 1) % self._scheme.every == 0 or step + 1 == self._task.steps:
                with torch.no_grad():
                    updates = [{name: p - self.parameters[name] for name, p in own.items()} for own in by_worker]
                    for name, mean in self.exchange.exchange(step, updates).items():
                        self.parameters[name].add_(mean)
                        for own in by_worker:
                            own[name].copy_(self.parameters[name])
            yield sum(losses) / self._workers

    def _backward(self, model: nn.Module, step: int, worker: int) -> float:
        """Run forward and backward on a worker's batch, and return the loss."""
        batch = self._job.batch(step * self._workers + worker, self._seed)
        model.zero_grad(set_to_none=True)
        loss = self._job.loss(model, batch)
        loss.backward()
        return float(loss.detach())


class SimulatedExchange:
    """Simulates the exchange between all workers, with error feedback, and counts the bits.

    As in real training, exempt tensors are sent in bf16 with a residual. The scheme's coder, decay and residual format
    apply only to the others. With the `Exact` coder, everything is sent in fp32. Each worker stores one residual per
    parameter, plus a momentum if the scheme uses momentum correction (Lin et al., "Deep Gradient Compression", ICLR
    2018): a worker then adds u = m u + g to its residual, and clears u at the positions that were sent.

    Args:
        shapes: The shape of each trainable parameter.
        carried: The names of the parameters that the scheme compresses.
        steps: The length of the run, which determines the warm-up.

    Attributes:
        residuals: Each worker's fp32 error-feedback residuals by parameter name.
        bits, carried_bits: The bits that one worker has sent, for all tensors and for the compressed ones.
    """

    def __init__(
        self, shapes: Mapping[str, torch.Size], carried: set[str], scheme: Scheme, *, workers: int, steps: int
    ) -> None:
        self._shapes = shapes
        self._carried = carried
        self._scheme = scheme
        self._stages = [(share * steps, make()) for share, make in scheme.warmup] + [(math.inf, scheme.coder())]
        self._coder = self._stages[0][1]
        self._exempt_coder = TwoSided(Bf16())
        self.residuals = [{name: torch.zeros(shape) for name, shape in shapes.items()} for _ in range(workers)]
        with_momentum = carried if scheme.momentum_correction else set()
        self._momenta = [{name: torch.zeros(shapes[name]) for name in with_momentum} for _ in range(workers)]
        self._rounds = 0
        self.bits = self.carried_bits = 0.0

    def exchange(self, step: int, own: Sequence[NamedTensors]) -> NamedTensors:
        """Exchange all tensors, and return their means by name.

        Args:
            step: The zero-based step, which selects the coder during the warm-up.
            own: Each worker's fp32 gradients or updates by name.
        """
        before, coder = self._coder, next(coder for until, coder in self._stages if step < until)
        if coder is not before and not isinstance(before, Exact):
            assert isinstance(before, TwoSided) and isinstance(coder, TwoSided), "cannot pass on the owner's residuals"
            coder.take_over(before)
        self._coder = coder
        means = {name: self._exchange_tensor(name, [values[name] for values in own]) for name in self._shapes}
        self._rounds += 1
        return means

    def _exchange_tensor(self, name: str, values: list[Tensor]) -> Tensor:
        scheme, is_carried = self._scheme, name in self._carried
        coder: Coder = self._coder if is_carried or isinstance(self._coder, Exact) else self._exempt_coder
        ys = []
        for value, momenta, residuals in zip(values, self._momenta, self.residuals, strict=True):
            sent = momenta[name].mul_(scheme.momentum_correction).add_(value) if name in momenta else value
            ys.append(sent + residuals[name])
        exchanged = coder.exchange(ys, name, self._rounds)
        for y, decoded, momenta, residuals in zip(ys, exchanged.decoded, self._momenta, self.residuals, strict=True):
            residual = y - decoded
            residuals[name] = round_to_storage(residual.mul_(scheme.decay), scheme.residual) if is_carried else residual
            if name in momenta:
                momenta[name][decoded != 0] = 0.0
        bits = coder.bits(tuple(self._shapes[name]))
        self.bits += bits
        self.carried_bits += bits if is_carried else 0.0
        return exchanged.mean


def round_to_storage(residual: Tensor, kind: ResidualName) -> Tensor:
    """Return an fp32 residual after a round trip through the storage format. For "fp32", it is not copied.

    The rounding error is discarded, so that the benchmark measures its effect.
    """
    if kind == "fp32":
        return residual
    return as_bf16(residual) if kind == "bf16" else as_int8(residual)


def as_int8(values: Tensor) -> Tensor:
    """Round fp32 values to the nearest int8, with each block's largest magnitude at 127, and return them as fp32."""
    flat = values.flatten()
    blocks = F.pad(flat, (0, -len(flat) % INT8_BLOCK)).view(-1, INT8_BLOCK)
    scale = blocks.abs().amax(dim=1, keepdim=True) / INT8_MAX
    whole = torch.round(blocks / scale.clamp_min(torch.finfo(torch.float32).tiny))
    return (whole * scale).flatten()[: len(flat)].view(values.shape)


class ScheduledOptimizers:
    """Steps a scheme's optimizers under the task's learning-rate schedule.

    Muon (K. Jordan et al., 2024) updates the compressed (`carried`) tensors, and AdamW the others. PyTorch's Muon
    accepts only matrices, so it receives a convolution weight [out, in, h, w] as a view of shape [out, in * h * w].
    With momentum correction, the workers keep the momentum of the compressed tensors, so the optimizer has none there.
    """

    def __init__(self, model: nn.Module, carried: set[str], task: Task, scheme: Scheme) -> None:
        named = trainable_parameters(model)
        compressed = [p for name, p in named.items() if name in carried]
        self._matrix_views: list[tuple[nn.Parameter, nn.Parameter]] = []
        if scheme.optimizer == "muon":
            self._matrix_views = [(nn.Parameter(p.data.flatten(1)), p) for p in compressed]
            matrices = [matrix for matrix, _ in self._matrix_views]
            momentum = 0.0 if scheme.momentum_correction else MUON_MOMENTUM
            rest = [p for name, p in named.items() if name not in carried]
            self._optimizers: list[Optimizer] = [
                torch.optim.Muon(matrices, lr=task.muon_lr, momentum=momentum, weight_decay=task.weight_decay),
                AdamW(rest, lr=task.lr, betas=(BETA1, task.beta2), weight_decay=0.0, fused=True),
            ]
        else:
            settings = {"lr": task.lr, "weight_decay": task.weight_decay, "beta1": BETA1, "beta2": task.beta2}
            adamw = OPTIMIZERS.get("adamw")(**settings).build(model)
            without_momentum = set(compressed) if scheme.momentum_correction else set()
            for group in list(adamw.param_groups):
                if moved := [p for p in group["params"] if p in without_momentum]:
                    group["params"] = [p for p in group["params"] if p not in without_momentum]
                    adamw.add_param_group({**group, "params": moved, "betas": (0.0, task.beta2)})
            self._optimizers = [adamw]
        self._peak_rates = [(group, float(group["lr"])) for each in self._optimizers for group in each.param_groups]
        self._schedule = SCHEDULES.get("cosine")(warmup_steps=task.warmup_steps, final=0.0)
        self._steps = task.steps

    def step(self, step: int) -> None:
        """Update the parameters from their gradients, with the learning rate scheduled for `step`."""
        for matrix, parameter in self._matrix_views:
            matrix.grad = None if parameter.grad is None else parameter.grad.flatten(1)
        for group, peak in self._peak_rates:
            group["lr"] = peak * self._schedule.factor(step, self._steps)
        for optimizer in self._optimizers:
            optimizer.step()


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the trainable parameters by name, listing tied ones once."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad}
