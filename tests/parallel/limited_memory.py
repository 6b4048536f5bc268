"""A model for command-line runs that limits its worker's memory when it is built."""

from __future__ import annotations

import resource
from pathlib import Path

import torch
from torch import nn

WIDTH, BLOCKS = 1024, 16
MODEL_BYTES = 4 * WIDTH * WIDTH * BLOCKS


class Wide(nn.Module):
    """Has 16 million parameters, in linear blocks that need little compute."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(256, WIDTH)
        self.blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(BLOCKS))
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        hidden = self.table(input_ids[:, :-1])
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return nn.functional.cross_entropy(self.head(hidden).transpose(1, 2), labels[:, 1:])


def wide(models: float) -> nn.Module:
    """Limit this process's memory growth, and build a `Wide` model.

    Args:
        models: memory that the process may still take, in sizes of the model's parameters.
    """
    status = Path("/proc/self/status").read_text()
    has = next(int(line.split()[1]) << 10 for line in status.splitlines() if line.startswith("VmData"))
    limit = has + int(models * MODEL_BYTES)
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    return Wide()
