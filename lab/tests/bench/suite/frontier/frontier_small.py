"""A tiny task for the frontier benchmark's tests: a small network fits fixed random targets."""

from __future__ import annotations

from pathlib import Path
from typing import Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from trainingkit.data.batch import Batch
from trainingkit_lab.bench.suite.frontier.tasks import Metric, Task

WIDTH = 64
SEEN = 8


class SmallTask(Task):
    """Settings of a tiny regression task, which `SmallJob` implements."""

    title: ClassVar[str] = "a small task"
    metric: ClassVar[Metric] = "loss"

    steps: int = 6
    batch_size: int = 4
    lr: float = 3e-3
    muon_lr: float = 1e-2
    warmup_steps: int = 2
    weight_decay: float = 0.1
    poison_at: int | None = Field(default=None, description="number of a batch that is not finite")

    def open(self, cache: Path) -> SmallJob:
        return SmallJob(self)


class SmallJob:
    """An MLP that learns the sum of squares of random inputs, which are seeded by the batch's number."""

    facts: ClassVar[dict[str, Any]] = {"name": "random numbers"}

    def __init__(self, task: SmallTask) -> None:
        self._task = task

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(SEEN, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 1))

    def batch(self, number: int, seed: int) -> Batch:
        draw = torch.Generator().manual_seed(1000 * seed + number)
        inputs = torch.randn(self._task.batch_size, SEEN, generator=draw)
        if number == self._task.poison_at:
            inputs = inputs * torch.nan
        return {"inputs": inputs, "labels": inputs.square().sum(dim=1, keepdim=True)}

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.mse_loss(model(batch["inputs"]), batch["labels"])

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> float:
        return float(self.loss(model, self.batch(10**6, 0)))
