"""Simulate one training run, executing all workers sequentially in this process.

Gradient schemes average the workers' gradients for one shared optimizer. In update schemes, each worker steps its own
optimizer, and the mean parameter change is added to the global model (outer SGD with rate 1). An uncompressed gradient
scheme with one worker is bitwise equal to plain training.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim import AdamW, Muon, Optimizer

from trainingkit.bench.suite.frontier.coders import Coder, Exact, Exchanged, TwoSided, mean_of
from trainingkit.bench.suite.frontier.forms import as_bf16
from trainingkit.bench.suite.frontier.schemes import ResidualName, Scheme
from trainingkit.bench.suite.frontier.tasks import Job, Task
from trainingkit.optim import OPTIMIZERS, SCHEDULES
from trainingkit.sync.parameters import compressed_names

WORKERS = 4
BF16_BITS = 16
INT8_BLOCK = 64
INT8_MAX = 127
BETA1 = 0.9
MUON_MOMENTUM = 0.95

Named = dict[str, Tensor]
OptimizersAndViews = tuple[list[Optimizer], list[tuple[nn.Parameter, nn.Parameter]]]


class ExemptCoder:
    """Sends exempt tensors in bf16 in both directions, with error feedback at the owner."""

    def __init__(self) -> None:
        self._answers: Named = {}

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return 16 bits per value."""
        return float(BF16_BITS * math.prod(shape))

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        decoded = [as_bf16(y) for y in ys]
        exact = mean_of(decoded)
        exact = exact + self._answers[name] if name in self._answers else exact
        mean = as_bf16(exact)
        self._answers[name] = exact - mean
        return Exchanged(mean, decoded)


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
        self.residuals: list[Named] = [_zeros(shapes) for _ in range(workers)]
        momenta = carried if scheme.momentum_correction else set()
        self._momenta: list[Named] = [_zeros({n: shapes[n] for n in sorted(momenta)}) for _ in range(workers)]
        self._exempt_coder = ExemptCoder()
        self._rounds = 0
        self.bits = 0.0
        self.carried_bits = 0.0

    def exchange(self, step: int, own: Sequence[Named]) -> Named:
        """Exchange all tensors, and return their means by name.

        Args:
            step: The zero-based step, which selects the coder during the warm-up.
            own: Each worker's fp32 gradients or updates by name.
        """
        self._switch_coder(next(coder for until, coder in self._stages if step < until))
        means = {
            name: self._exchange_tensor(name, self._coder, [values[name] for values in own]) for name in self._shapes
        }
        self._rounds += 1
        return means

    def _switch_coder(self, coder: Coder) -> None:
        """Switch to a coder, which inherits the owner's residuals from the previous one."""
        before, self._coder = self._coder, coder
        if coder is before or isinstance(before, Exact):
            return
        assert isinstance(before, TwoSided) and isinstance(coder, TwoSided), "cannot pass on the owner's residuals"
        coder.take_over(before)

    def _exchange_tensor(self, name: str, coder: Coder, values: list[Tensor]) -> Tensor:
        is_carried = name in self._carried
        chosen: Coder = coder if is_carried or isinstance(coder, Exact) else self._exempt_coder
        ys = [self._to_send(worker, name, value) for worker, value in enumerate(values)]
        exchanged = chosen.exchange(ys, name, self._rounds)
        for worker, (y, decoded) in enumerate(zip(ys, exchanged.decoded, strict=True)):
            self._store_residual(worker, name, y, decoded)
        bits = chosen.bits(tuple(self._shapes[name]))
        self.bits += bits
        self.carried_bits += bits if is_carried else 0.0
        return exchanged.mean

    def _to_send(self, worker: int, name: str, value: Tensor) -> Tensor:
        """Return the worker's value, or its updated momentum, plus the residual."""
        momentum = self._momenta[worker].get(name)
        if momentum is not None:
            value = momentum.mul_(self._scheme.momentum_correction).add_(value)
        return value + self.residuals[worker][name]

    def _store_residual(self, worker: int, name: str, y: Tensor, decoded: Tensor) -> None:
        """Store the new residual. The scheme's decay and format apply only to compressed tensors."""
        residual = y - decoded
        if name in self._carried:
            residual = round_to_storage(residual.mul_(self._scheme.decay), self._scheme.residual)
        self.residuals[worker][name] = residual
        momentum = self._momenta[worker].get(name)
        if momentum is not None:
            momentum[decoded != 0] = 0.0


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


def _zeros(shapes: Mapping[str, torch.Size]) -> Named:
    return {name: torch.zeros(shape) for name, shape in shapes.items()}


class ScheduledOptimizers:
    """Steps several optimizers under one learning-rate schedule.

    Args:
        optimizers: The initial `lr` of each group is its peak rate.
        factor: Maps a step to a fraction of the peak rate.
        matrix_views: Pairs of a 2-D view held by an optimizer and the underlying parameter.
    """

    def __init__(
        self,
        optimizers: list[Optimizer],
        factor: Callable[[int], float],
        matrix_views: list[tuple[nn.Parameter, nn.Parameter]],
    ) -> None:
        self._groups = [(group, float(group["lr"])) for optimizer in optimizers for group in optimizer.param_groups]
        self._optimizers = optimizers
        self._factor = factor
        self._matrix_views = matrix_views

    def step(self, step: int) -> None:
        """Update the parameters from their gradients at the rate of that step."""
        for matrix, parameter in self._matrix_views:
            matrix.grad = None if parameter.grad is None else parameter.grad.flatten(1)
        factor = self._factor(step)
        for group, peak in self._groups:
            group["lr"] = peak * factor
        for optimizer in self._optimizers:
            optimizer.step()


def make_scheduled_optimizers(model: nn.Module, carried: set[str], task: Task, scheme: Scheme) -> ScheduledOptimizers:
    """Build the scheme's optimizer for the model's trainable parameters.

    With momentum correction, the workers keep the momentum of the compressed (`carried`) tensors, so the optimizer uses
    momentum only for the others.
    """
    schedule = SCHEDULES.get("cosine")(warmup_steps=task.warmup_steps, final=0.0)
    build = _muon if scheme.optimizer == "muon" else _adamw
    optimizers, matrix_views = build(model, carried, task, scheme.momentum_correction == 0)
    return ScheduledOptimizers(optimizers, lambda step: schedule.factor(step, task.steps), matrix_views)


def _adamw(model: nn.Module, carried: set[str], task: Task, has_momentum: bool) -> OptimizersAndViews:
    settings = {"lr": task.lr, "weight_decay": task.weight_decay, "beta2": task.beta2}
    optimizer = OPTIMIZERS.get("adamw")(beta1=BETA1, **settings).build(model)
    if not has_momentum:
        _stop_momentum(optimizer, {p for name, p in model.named_parameters() if name in carried}, task)
    return [optimizer], []


def _stop_momentum(optimizer: Optimizer, without: set[nn.Parameter], task: Task) -> None:
    """Move the parameters in `without` to separate groups with beta1 = 0."""
    for group in list(optimizer.param_groups):
        moved = [p for p in group["params"] if p in without]
        group["params"] = [p for p in group["params"] if p not in without]
        if moved:
            optimizer.add_param_group({**group, "params": moved, "betas": (0.0, task.beta2)})


def _muon(model: nn.Module, carried: set[str], task: Task, has_momentum: bool) -> OptimizersAndViews:
    """Use Muon (K. Jordan et al., 2024) for the compressed tensors, and AdamW for the others.

    PyTorch's Muon accepts only matrices, so it receives a convolution weight [out, in, h, w] as [out, in * h * w].
    """
    named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    matrix_views = [(nn.Parameter(p.data.flatten(1)), p) for name, p in named if name in carried]
    momentum = MUON_MOMENTUM if has_momentum else 0.0
    matrices = [matrix for matrix, _ in matrix_views]
    muon = Muon(matrices, lr=task.muon_lr, momentum=momentum, weight_decay=task.weight_decay)
    rest = [p for name, p in named if name not in carried]
    return [muon, AdamW(rest, lr=task.lr, betas=(BETA1, task.beta2), weight_decay=0.0, fused=True)], matrix_views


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
    wire: SimulatedExchange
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
    wire = SimulatedExchange(shapes, carried, scheme, workers=workers, steps=task.steps)
    train = _train_averaging_gradients if scheme.side == "gradient" else _train_averaging_updates
    losses: list[float] = []
    for loss in train(Setup(task, job, scheme, wire, model, carried, workers, seed)):
        losses.append(loss)
        if not math.isfinite(loss):
            break
    return _outcome(job, model, wire, losses, {name: shape.numel() for name, shape in shapes.items()}, carried)


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the trainable parameters by name, listing tied ones once."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad}


def _train_averaging_gradients(run: Setup) -> Iterator[float]:
    """Train `run.model` by averaging gradients, and yield each step's loss."""
    optimizer = make_scheduled_optimizers(run.model, run.carried, run.task, run.scheme)
    parameters = trainable_parameters(run.model)
    corrected = run.scheme.momentum_correction > 0
    for step in range(run.task.steps):
        losses, gradients = [], []
        for worker in range(run.workers):
            losses.append(run.gradients(run.model, step, worker))
            if corrected:
                nn.utils.clip_grad_norm_(run.model.parameters(), run.task.clip_norm / math.sqrt(run.workers))
            gradients.append({name: _grad(p) for name, p in parameters.items()})
        for name, mean in run.wire.exchange(step, gradients).items():
            parameters[name].grad = mean
        if not corrected:
            nn.utils.clip_grad_norm_(run.model.parameters(), run.task.clip_norm)
        optimizer.step(step)
        yield sum(losses) / run.workers


def _train_averaging_updates(run: Setup) -> Iterator[float]:
    """Train by averaging local updates into the global `run.model`, and yield each step's loss."""
    global_parameters = trainable_parameters(run.model)
    replicas = [copy.deepcopy(run.model) for _ in range(run.workers)]
    optimizers = [make_scheduled_optimizers(model, run.carried, run.task, run.scheme) for model in replicas]
    for step in range(run.task.steps):
        losses = []
        for worker, (model, optimizer) in enumerate(zip(replicas, optimizers, strict=True)):
            losses.append(run.gradients(model, step, worker))
            nn.utils.clip_grad_norm_(model.parameters(), run.task.clip_norm)
            optimizer.step(step)
        if (step + 1) % run.scheme.every == 0 or step + 1 == run.task.steps:
            _average_models(run.wire, step, global_parameters, [trainable_parameters(model) for model in replicas])
        yield sum(losses) / run.workers


@torch.no_grad()
def _average_models(
    wire: SimulatedExchange,
    step: int,
    global_parameters: dict[str, nn.Parameter],
    replicas: list[dict[str, nn.Parameter]],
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
    job: Job, model: nn.Module, wire: SimulatedExchange, losses: list[float], sizes: dict[str, int], carried: set[str]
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
