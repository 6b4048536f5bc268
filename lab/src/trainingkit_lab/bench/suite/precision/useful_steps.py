"""Count the batches that update the model in an fp16 run with injected faults, compared with GradScaler.

Both methods train the same small network with the same optimizer and batches. The seeded faults are:

    a gradient that overflows at the current loss scale    1 batch in 20
    an outlier channel that overflows in forward           1 batch in 4, in the second half
    a NaN batch, which no method can use                   1 batch in 50

A step is useful if the parameters change and stay finite. GradScaler skips an overflowing batch. TrainingKit recomputes
it in fp32, which counts as an extra pass.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from trainingkit.config.recipe import load_kit_config
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import open_session

FEATURES, WIDTH, CLASSES, BATCH = 16, 64, 4, 32
CLEAN, GRADIENT, VALUES, NAN = "clean", "gradient", "values", "nan"
FACTORS = {GRADIENT: 2.0**12, NAN: float("nan")}
OUTLIER = 3e5
RATE, CLIP = 3e-3, 1.0


@dataclass(frozen=True)
class UsefulSteps:
    """The results of one run with injected faults. `plain` refers to GradScaler.

    Attributes:
        steps: The number of batches, including NaN batches.
        ours_lost, plain_lost: The number of skipped batches by type of fault.
        passes: The number of forward passes that TrainingKit ran.
        ours_loss, plain_loss: The final loss on clean samples.
    """

    steps: int
    ours_lost: dict[str, int]
    plain_lost: dict[str, int]
    passes: int
    ours_loss: float
    plain_loss: float

    @property
    def ours(self) -> int:
        """The number of steps that updated the model with TrainingKit."""
        return self.steps - sum(self.ours_lost.values())

    @property
    def plain(self) -> int:
        """The number of steps that updated the model with GradScaler."""
        return self.steps - sum(self.plain_lost.values())

    @property
    def gain(self) -> float:
        """The ratio of TrainingKit's useful steps to GradScaler's."""
        return self.ours / max(1, self.plain)

    @property
    def steadier(self) -> float:
        """The ratio of GradScaler's skipped steps to TrainingKit's."""
        return (self.steps - self.plain) / max(1, self.steps - self.ours)


def useful_steps(steps: int = 200, seed: int = 0) -> UsefulSteps:
    """Train with TrainingKit and with GradScaler under the same faults. Takes about 30 seconds on a slow CPU."""
    faults = draw_faults(steps, seed)
    ours, passes, ours_loss = _train_with_kit(faults, seed)
    plain, plain_loss = _train_with_grad_scaler(faults, seed)
    return UsefulSteps(steps, dict(ours), dict(plain), passes, ours_loss, plain_loss)


def draw_faults(steps: int, seed: int) -> list[str]:
    """Return the fault to inject into each batch, or "" for none."""
    chances = torch.rand(steps, 3, generator=torch.Generator().manual_seed(seed)).tolist()
    faults = []
    for step, (nan, values, gradient) in enumerate(chances):
        fault = NAN if nan < 1 / 50 else VALUES if values < 1 / 4 and step >= steps // 2 else ""
        faults.append(fault or (GRADIENT if gradient < 1 / 20 else ""))
    return faults


class Network(nn.Module):
    """A three-layer network. `has_outlier` amplifies one channel, like the SwiGLU outliers late in a training run."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.has_outlier = nn.Linear(FEATURES, WIDTH), False
        self.middle, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, CLASSES)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Map [n, FEATURES] inputs to [n, CLASSES] logits."""
        hidden = torch.tanh(self.first(x))
        if self.has_outlier:
            hidden = hidden * torch.ones(WIDTH).index_fill(0, torch.tensor([3]), OUTLIER)
        return self.head(torch.tanh(self.middle(hidden)))


class Task:
    """Generates batches and computes their loss with injected faults."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = Network()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=RATE)
        self.passes = 0
        self._generator = torch.Generator().manual_seed(seed + 1)
        self._teacher = torch.randn(FEATURES, CLASSES, generator=self._generator)

    def batch(self, count: int = BATCH) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the next [count, FEATURES] inputs and [count] labels."""
        x = torch.randn(count, FEATURES, generator=self._generator)
        return x, (x @ self._teacher).argmax(dim=1)

    def loss(self, model: Any, batch: tuple[torch.Tensor, torch.Tensor], fault: str) -> torch.Tensor:
        """Return a batch's loss with the fault `fault` injected."""
        self.passes += 1
        self.model.has_outlier = fault == VALUES
        return cross_entropy(model(batch[0]).float(), batch[1]) * FACTORS.get(fault, 1.0)

    def clean_loss(self) -> float:
        """Return the fp32 loss on clean samples."""
        with torch.no_grad():
            return float(self.loss(self.model, self.batch(4096), ""))


def _train_with_kit(faults: list[str], seed: int) -> tuple[Counter[str], int, float]:
    task, lost = Task(seed), Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        settings = load_kit_config(
            {
                "run": {"steps": len(faults), "log_every": 10 * len(faults), "device": "cpu"},
                "step": {"clip_norm": CLIP, "max_aborts": len(faults)},
                "precision": {"compute": "fp16"},
                "snapshot": {"every": 0},
            }
        )
        session = open_session(settings, run=RunFolder(Path(folder) / "run"))
        with Kit(session, task.model, task.optimizer, settings) as kit:
            for fault in faults:
                before = task.model.head.bias.detach().clone()
                kit.step(lambda model, batch, fault=fault: task.loss(model, batch, fault), task.batch())
                lost[fault or CLEAN] += not _was_updated(task.model, before)
    passes = task.passes
    return +lost, passes, task.clean_loss()


def _train_with_grad_scaler(faults: list[str], seed: int) -> tuple[Counter[str], float]:
    task, scaler, lost = Task(seed), torch.amp.GradScaler("cpu"), Counter[str]()
    for fault in faults:
        before = task.model.head.bias.detach().clone()
        task.optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = task.loss(task.model, task.batch(), fault)
        scaler.scale(loss).backward()
        scaler.unscale_(task.optimizer)
        torch.nn.utils.clip_grad_norm_(task.model.parameters(), CLIP)
        scaler.step(task.optimizer)
        scaler.update()
        lost[fault or CLEAN] += not _was_updated(task.model, before)
    return +lost, task.clean_loss()


def _was_updated(model: Network, old_bias: torch.Tensor) -> bool:
    now = model.head.bias.detach()
    return bool(now.isfinite().all()) and not torch.equal(now, old_bias)
