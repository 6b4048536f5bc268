"""Build the optimizer of a simulated run: AdamW, or Muon for matrices and AdamW for the other parameters.

PyTorch's Muon (K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024) accepts only
matrices, so it receives a convolution weight [out, in, h, w] as a view of shape [out, in * h * w].
"""

from __future__ import annotations

from collections.abc import Callable

from torch import nn
from torch.optim import AdamW, Muon, Optimizer

from trainingkit.bench.frontier.scheme import OptimizerName, Scheme
from trainingkit.bench.frontier.task import Task
from trainingkit.optim import OPTIMIZERS, SCHEDULES

BETA1 = 0.9
MUON_MOMENTUM = 0.95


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
    optimizers, matrix_views = _BUILDERS[scheme.optimizer](model, carried, task, scheme.momentum_correction == 0)
    return ScheduledOptimizers(optimizers, lambda step: schedule.factor(step, task.steps), matrix_views)


OptimizersAndViews = tuple[list[Optimizer], list[tuple[nn.Parameter, nn.Parameter]]]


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
    named = [(name, p) for name, p in model.named_parameters() if p.requires_grad]
    matrix_views = [(nn.Parameter(p.data.flatten(1)), p) for name, p in named if name in carried]
    momentum = MUON_MOMENTUM if has_momentum else 0.0
    matrices = [matrix for matrix, _ in matrix_views]
    muon = Muon(matrices, lr=task.muon_lr, momentum=momentum, weight_decay=task.weight_decay)
    rest = [p for name, p in named if name not in carried]
    return [muon, AdamW(rest, lr=task.lr, betas=(BETA1, task.beta2), weight_decay=0.0, fused=True)], matrix_views


_BUILDERS: dict[OptimizerName, Callable[[nn.Module, set[str], Task, bool], OptimizersAndViews]] = {
    "adamw": _adamw,
    "muon": _muon,
}
