"""The oracle: training in one process with plain PyTorch, transformers and peft, in fp32."""

from __future__ import annotations

import copy
import itertools
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lifecycle import workloads
from lifecycle.cases import CLIP_NORM, OPTIMIZERS, STEPS, Case


@dataclass(frozen=True)
class Reference:
    """The loss and gradient norm of each step, and the final weights with any adapters merged."""

    losses: list[float]
    grad_norms: list[float]
    weights: dict[str, torch.Tensor]


def train(case: Case, pretrained: Path, steps: list[list[list[int]]]) -> Reference:
    """Train on the given sample indices, which are grouped by step and micro-batch.

    A step is computed as one batch, except for a mixture of experts, whose auxiliary loss is defined per micro-batch.
    """
    model = workloads.load_for_training(case, pretrained)
    optimizers, losses, norms = _optimizers(case, model), [], []
    for micro_batches in steps:
        loss, _ = _backward(case, model, micro_batches)
        losses.append(loss)
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM).item())
        for optimizer in optimizers:
            optimizer.step()
    return Reference(losses, norms, _merged_weights(case, model))


def train_locally(case: Case, pretrained: Path, steps: list[list[list[list[int]]]]) -> dict[str, torch.Tensor]:
    """Take local steps on sample indices by replica, step and micro-batch, and return the final weights.

    After every second step, the replicas take the mean of their weights, weighted by their targets. Streaming does that
    for half of the weights at a time, which makes little difference in so few steps.
    """
    first = workloads.load_for_training(case, pretrained)
    models = [copy.deepcopy(first) for _ in steps]
    optimizers = [_optimizers(case, model) for model in models]
    if case.streams and case.optimizer != "sgd":
        for optimizer in itertools.chain(*optimizers):
            _scale_rates(optimizer, math.sqrt(len(models)))
    for start in range(0, STEPS, 2):
        targets = torch.zeros(len(models))
        for replica, model in enumerate(models):
            for micro_batches in steps[replica][start : start + 2]:
                targets[replica] += _backward(case, model, micro_batches)[1]
                nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
                for optimizer in optimizers[replica]:
                    optimizer.step()
        weights = torch.stack([nn.utils.parameters_to_vector(model.parameters()) for model in models])
        mean = (targets / targets.sum()) @ weights.detach()
        for model in models:
            nn.utils.vector_to_parameters(mean.clone(), model.parameters())
    return _merged_weights(case, models[0])


def _scale_rates(optimizer: torch.optim.Optimizer, factor: float) -> None:
    """Apply the square-root rule for a smaller batch. It never lifts Adam's rate above a fifth of the weights' RMS."""
    weights = [weight.detach().flatten() for group in optimizer.param_groups for weight in group["params"]]
    if not weights:
        return
    rate = "muon_lr" if isinstance(optimizer, _Muon) else "lr"
    max_lr = 0.2 * torch.cat(weights).square().mean().sqrt().item() if rate == "lr" else math.inf
    for group in optimizer.param_groups:
        limited = min(factor, max(1.0, max_lr / group[rate]))
        group[rate] *= limited
        group["weight_decay"] /= limited


def _backward(case: Case, model: nn.Module, micro_batches: list[list[int]]) -> tuple[float, int]:
    """Compute the gradients of one step, and return its loss and its number of targets."""
    rows, _ = workloads.samples(case.family, case.padding)
    groups = micro_batches if case.family == "moe" else [[index for each in micro_batches for index in each]]
    batches = [workloads.collate([rows[index] for index in group]) for group in groups]
    counts = [workloads.count_targets(case, batch) for batch in batches]
    loss = sum(model(**batch).loss * count for batch, count in zip(batches, counts, strict=True)) / sum(counts)
    model.zero_grad()
    loss.backward()
    return loss.item(), sum(counts)


def _merged_weights(case: Case, model: Any) -> dict[str, torch.Tensor]:
    return (model.merge_and_unload() if case.adapter == "lora" else model).state_dict()


@torch.no_grad()
def validation_loss(case: Case, model: nn.Module) -> float:
    return model.eval()(**workloads.collate(workloads.samples(case.family, case.padding)[1])).loss.item()


def torch_optimizer(case: Case, named: dict[str, nn.Parameter]) -> torch.optim.Optimizer:
    """Return SGD or AdamW, without weight decay on vectors, positions and the class token."""
    settings = OPTIMIZERS[case.optimizer]
    exempt = {name for name, p in named.items() if p.dim() < 2 or "position_embeddings" in name or "cls_token" in name}
    groups = [
        {"params": [p for name, p in named.items() if name not in exempt], "weight_decay": settings["weight_decay"]},
        {"params": [p for name, p in named.items() if name in exempt], "weight_decay": 0.0},
    ]
    groups = [group for group in groups if group["params"]] or groups
    if case.optimizer == "sgd":
        return torch.optim.SGD(groups, lr=settings["lr"], momentum=settings["momentum"])
    return torch.optim.AdamW(groups, settings["lr"], (settings["beta1"], settings["beta2"]), settings["eps"])


def _optimizers(case: Case, model: nn.Module) -> list[torch.optim.Optimizer]:
    named = {name: p for name, p in model.named_parameters() if p.requires_grad}
    if case.optimizer != "muon":
        return [torch_optimizer(case, named)]
    outer = ("embed", "lm_head", "classifier")
    hidden = {name: p for name, p in named.items() if p.dim() > 1 and not any(word in name for word in outer)}
    others = {name: p for name, p in named.items() if name not in hidden}
    return [_Muon(hidden.items(), dict(OPTIMIZERS["muon"])), torch_optimizer(case, others)]


class _Muon(torch.optim.Optimizer):
    """Implements Muon with an fp64 SVD. `torch.optim.Muon` iterates in bf16, too coarsely for an oracle."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        (group,) = self.param_groups
        for name, p in zip(group["param_names"], group["params"], strict=True):
            momentum = self.state[p].setdefault("momentum", torch.zeros_like(p)).mul_(group["momentum"]).add_(p.grad)
            rows = p.shape[-2] // 2 if name.endswith("experts.gate_up_proj") else p.shape[-2]
            matrices = (p.grad + group["momentum"] * momentum).reshape(-1, rows, p.shape[-1])
            left, values, right = torch.linalg.svd(matrices.double(), False)
            values = values / values.norm(dim=1, keepdim=True).clamp(min=1e-7)
            for _ in range(group["ns_steps"]):
                values = 3.4445 * values - 4.775 * values**3 + 2.0315 * values**5
            scale = math.sqrt(max(1, rows / p.shape[-1]))
            update = (left * values[:, None] @ right).float().reshape(p.shape)
            p.sub_(group["weight_decay"] * p + scale * update, alpha=group["muon_lr"])
