"""A training loop whose gradients are given, so that a CPU and a GPU must agree bit for bit."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from ranks import Context
from support.compressed_models import wrapped
from trainingkit.device import set_current_device, to_device
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps


def device_of(context: Context, kind: str) -> torch.device:
    """Select this rank's device. Ranks share a GPU where there are fewer."""
    if kind == "cpu":
        return torch.device("cpu")
    device = torch.device("cuda", context.rank % torch.cuda.device_count())
    set_current_device(device)
    return device


class GivenGradients(nn.Sequential):
    """Three buckets of parameters. The loss is linear in them, with coefficients drawn from a seed."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Linear(130, 131), nn.Linear(131, 101), nn.Linear(101, 5))

    def forward(self, seed: int, layers: slice = slice(None)) -> torch.Tensor:  # pyright: ignore[reportIncompatibleMethodOverride]
        generator = torch.Generator().manual_seed(seed)
        used = [parameter for layer in list(self)[layers] for parameter in layer.parameters()]
        terms = [(p * to_device(torch.randn(p.shape, generator=generator), p.device)).sum() for p in used]
        return torch.stack(terms).sum()


class Run:
    """One rank's model, optimizer and synchronizer. A GPU run uses NCCL."""

    def __init__(
        self, context: Context, kind: str, codec: str, *, dtype: torch.dtype = torch.float32, **options: Any
    ) -> None:
        self.rank = context.rank
        self.model = GivenGradients().to(device_of(context, kind), dtype)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.125)  # exact with or without fused multiply-add
        group: Any = dist.new_group(backend="nccl") if kind == "cuda" else context.group
        self.sync: Any
        if codec.startswith(("every", "stream")):
            self.sync = build_local_steps(self.model, self.optimizer, codec, group=group, bucket_mb=0.05, **options)
        else:
            ddp = wrapped(self.model, process_group=group)
            self.sync = build_sync(ddp, codec, optimizer=self.optimizer, **options)

    def backward(self, step: int, *, factor: float = 1.0, layers: slice = slice(None)) -> None:
        """Compute and exchange the gradients of a step, with unequal weights."""
        self.sync.begin()
        self.sync.weight = 1.0 + (self.rank + step) % 3
        self.optimizer.zero_grad()
        (self.sync.module(100 * step + self.rank, layers) * factor).backward()

    def step(self, step: int, **options: Any) -> Any:
        """Take a whole step and return its statistics."""
        self.backward(step, **options)
        self.optimizer.step()
        return self.sync.commit()

    def close(self) -> None:
        """Stop the exchange threads."""
        self.sync.close()
