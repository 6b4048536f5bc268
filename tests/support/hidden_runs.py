"""Small runs with the hidden exchange, and its update rule written out in plain PyTorch for any number of ranks."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import nn

WIDTH, STEPS, CLIP = 64, 7, 0.3
KEPT = 16
TOPK = f"topk(density={KEPT / WIDTH}, chunk={WIDTH})|fp32"
OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.01, weight_decay=0.1, eps=1e-6),
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.5, momentum=0.9),
}


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Tanh(), nn.Linear(WIDTH, WIDTH, bias=False))


def lr_factor(step: int) -> float:
    return (0.5, 1.0, 0.8, 0.3)[step % 4]


def make_batch(step: int, rank: int, nans: Collection[tuple[int, int]] = ()) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch whose size depends on the rank and the step. It has NaN if (step, rank) is in `nans`."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    inputs = torch.randn(4 + 6 * ((step + rank) % 3), WIDTH, generator=generator)
    return inputs * (math.nan if (step, rank) in nans else 1.0), inputs.argmax(1)


def loss_fn(model: Any, batch: Any) -> torch.Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def flat_weights(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().cpu().float().reshape(-1) for parameter in model.parameters()])


def distance(actual: torch.Tensor, expected: torch.Tensor) -> float:
    """Return the error of trained weights, relative to how far training has moved them."""
    return float((actual - expected).norm() / (expected - flat_weights(make_model())).norm())


def top_values(values: torch.Tensor) -> torch.Tensor:
    """Zero all but the `KEPT` largest magnitudes in each row."""
    kept = values.abs().topk(KEPT, dim=1).indices
    return torch.zeros_like(values).scatter(1, kept, values.gather(1, kept))


def follow_rule(
    optimizer_name: str,
    ranks: int,
    *,
    sparse: bool = False,
    nans: Collection[tuple[int, int]] = (),
    hides: Callable[[int], bool] = lambda step: True,
    clips_first_trial: bool = True,
) -> list[torch.Tensor]:
    """Simulate hidden steps in one process, and return the shared weights after each. NaN batches are skipped."""

    def take_step(model: nn.Module, optimizer: Any, gradients: list[torch.Tensor], step: int, clips: bool) -> None:
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.grad = gradient.clone()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP if clips else math.inf)
        optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * lr_factor(step)
        optimizer.step()

    shared = make_model()
    optimizer = OPTIMIZERS[optimizer_name](shared.parameters())
    errors = [[torch.zeros_like(parameter) for parameter in shared.parameters()] for _ in range(ranks)]
    ahead: dict[int, nn.Module] = {}
    history = []
    for step in range(STEPS):
        batches = {rank: make_batch(step, rank) for rank in range(ranks) if (step, rank) not in nans}
        tokens = sum(len(batch[1]) for batch in batches.values())
        mean = [torch.zeros_like(parameter) for parameter in shared.parameters()]
        previous, ahead = ahead if hides(step) else {}, {}
        for rank, batch in batches.items():
            model = previous.get(rank, shared)
            own = list(torch.autograd.grad(loss_fn(model, batch), list(model.parameters())))
            for total, gradient, error in zip(mean, own, errors[rank], strict=True):
                message = top_values(gradient + error) if sparse else gradient
                error.add_(gradient - message)
                total.add_(message, alpha=len(batch[1]) / tokens)
            if hides(step):
                ahead[rank], trial_optimizer = copy.deepcopy((shared, optimizer))
                take_step(ahead[rank], trial_optimizer, own, step, clips_first_trial or step > 0)
        if batches:
            take_step(shared, optimizer, mean, step, True)
        history.append(flat_weights(shared))
    return history


def follow_periods(
    optimizer_name: str, period: int, lookahead: str = "trial", *, nans: Collection[tuple[int, int]] = ()
) -> torch.Tensor:
    """Simulate `hidden(period)` on two ranks, and return the final weights."""

    def clipped(gradient: torch.Tensor) -> torch.Tensor:
        return gradient * min(1.0, CLIP / float(gradient.norm()))

    def take_step(weights: torch.Tensor, optimizer: Any, gradient: torch.Tensor, steps: range) -> torch.Tensor:
        weights.grad = gradient
        optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * lr_factor(steps[-1]) * len(steps) ** 0.3
        optimizer.step()
        return weights.clone()

    model = make_model()
    shared = flat_weights(model)
    optimizer = OPTIMIZERS[optimizer_name]([shared])
    history, ahead = [shared.clone()], [shared.clone()] * 2
    for first in range(0, STEPS, period):
        steps = range(first, min(first + period, STEPS))
        sums, tokens = torch.zeros(2, len(shared)), torch.zeros(2)
        for step, rank in sorted({(step, rank) for step in steps for rank in (0, 1)} - set(nans)):
            has_arrived = lookahead == "half" and step - first >= period / 2
            nn.utils.vector_to_parameters(history[-1] if has_arrived else ahead[rank], model.parameters())
            batch = make_batch(step, rank)
            own = nn.utils.parameters_to_vector(torch.autograd.grad(loss_fn(model, batch), list(model.parameters())))
            sums[rank] += len(batch[1]) * (clipped(own) if period > 1 else own)
            tokens[rank] += len(batch[1])
        means = sums / tokens[:, None]
        ahead = [take_step(*copy.deepcopy((shared, optimizer)), clipped(own), steps) for own in means]
        history.append(take_step(shared, optimizer, clipped(sums.sum(0) / tokens.sum()), steps))
        if lookahead == "corrected" and first:  # The second period has no update to repeat, so it waits.
            ahead = [2 * history[-2] - history[-3]] * 2
        elif lookahead not in ("trial", "half"):
            ahead = [history[-1]] * 2
    return history[-1]
