"""Data, a model and a memory limit for the tests of load balancing."""

from __future__ import annotations

import contextlib
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from support.latest_steps import latest_steps
from trainingkit.core.records import read_records
from trainingkit.core.runfolder import RunFolder

RANKS, SIZE = 4, 4
SAMPLE_BYTES = 256 << 20
"""Never touched, and so large that the free heap that earlier tests left in a worker cannot hold a batch."""


class Words:
    """A dataset of eight-token samples with varying numbers of ignored labels."""

    def __len__(self) -> int:
        return 100

    def sample(self, index: int) -> dict[str, np.ndarray]:
        words = np.random.default_rng(index).integers(16, size=8)
        labels = np.where(np.arange(8) < index % 9, words[::-1], -100)
        return {"input_ids": words, "labels": labels}


class Sentences:
    """Provides 100 samples of 2 to 12 tokens, some of them without labels."""

    def __len__(self) -> int:
        return 100

    def sample(self, index: int) -> dict[str, np.ndarray]:
        tokens, labels = self.sample_size(index)
        words = np.random.default_rng(index).integers(16, size=tokens)
        return {"input_ids": words, "labels": np.where(np.arange(tokens) < labels, words[::-1], -100)}

    def sample_size(self, index: int) -> tuple[int, int]:
        """Return the sample's numbers of tokens and of labels."""
        return 2 + index % 11, min(2 + index % 11, index % 9)


def small_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 16))


def loss_of(model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    return cross_entropy(model(batch["input_ids"]).flatten(0, 1), batch["labels"].flatten())


@contextlib.contextmanager
def little_memory() -> Iterator[None]:
    """Limit this process's memory growth to six and a half samples."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    before = resource.getrlimit(resource.RLIMIT_DATA)
    now = 1024 * int(status["VmData"].split()[0])
    resource.setrlimit(resource.RLIMIT_DATA, (now + 6 * SAMPLE_BYTES + SAMPLE_BYTES // 2, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)


def allocating_loss(model: Any, batch: dict[str, torch.Tensor], *, backward: bool) -> torch.Tensor:
    """Compute the loss, and allocate `SAMPLE_BYTES` per sample during forward or backward."""

    def allocate_batch_memory(_gradient: torch.Tensor | None = None) -> None:
        torch.empty(len(batch["labels"]) * SAMPLE_BYTES, dtype=torch.uint8)

    inner = model.module if hasattr(model, "module") else model
    words = inner[0](batch["input_ids"])
    words.register_hook(allocate_batch_memory) if backward else allocate_batch_memory()
    return cross_entropy(inner[1](words).flatten(0, 1), batch["labels"].flatten())


def mean_losses(folder: Path, ranks: int = RANKS) -> list[float]:
    """Return each step's loss, averaged over the tokens of all ranks."""
    by_rank = [latest_steps(read_records(RunFolder(folder).metrics(rank))[0]) for rank in range(ranks)]
    return [
        sum((record.loss or 0.0) * record.tokens for record in step) / sum(record.tokens for record in step)
        for step in zip(*by_rank, strict=True)
    ]
