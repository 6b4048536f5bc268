"""A user's DDP or FSDP2 loop under `compress`, and the ways in which users save and load its checkpoints."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from support.compressed_models import FEATURES, batch, digest, loss_of
from trainingkit.compat.distributed import forget_meshes
from trainingkit.core.logging import LOG


class Script:
    """Mimics a DDP or FSDP2 script that uses `compress`, with buffers, rebuilt buckets and uneven shards."""

    def __init__(self, codec: str, *, shards: int = 0, sgd: bool = False, **options: Any) -> None:
        torch.manual_seed(1)
        layers = nn.Linear(FEATURES, 131), nn.BatchNorm1d(131), nn.Tanh(), nn.Linear(131, 150), nn.Tanh()
        self.model = nn.Sequential(*layers, nn.Linear(150, 67), nn.Tanh(), nn.Linear(67, 5))
        if shards:
            forget_meshes()
            sizes = dist.get_world_size() // shards, shards
            mesh = init_device_mesh("cpu", sizes, mesh_dim_names=("replicate", "shard"))
            self.wrapped = fully_shard(self.model, mesh=mesh["shard"])
            options["replicas"] = mesh["replicate"]
        else:
            self.wrapped = DistributedDataParallel(self.model, bucket_cap_mb=0.03)
        self.optimizer = (torch.optim.SGD if sgd else torch.optim.AdamW)(self.model.parameters(), lr=0.01)
        self.sync: Any = tk.compress(self.wrapped, codec, optimizer=self.optimizer, **options)

    def train(self, steps: range, *, skips: tuple[int, int] | None = None) -> None:
        """Take these steps. `skips` is a (step, rank) pair at which the optimizer step is skipped."""
        for step in steps:
            self.optimizer.zero_grad()
            loss_of(self.wrapped, batch(step, dist.get_rank())).backward()
            if (step, dist.get_rank()) != skips:
                self.optimizer.step()
                self.optimizer.zero_grad()

    def weights(self) -> torch.Tensor:
        """Return all parameters as one flat, unsharded tensor."""
        full = (each.full_tensor() if hasattr(each, "full_tensor") else each for each in self.model.parameters())
        return torch.cat([each.detach().flatten() for each in full])

    def finish(self) -> tuple[str, str]:
        """Settle and close the synchronizer. Return digests of the final weights and of the buffers before settling."""
        buffers = digest(list(self.model.buffers()))
        self.sync.settle()
        weights = digest([self.weights()])
        dist.barrier()
        self.sync.close()
        return weights, buffers

    def save_files(self, folder: Path) -> None:
        """Save the model and the optimizer on rank 0 only, as frameworks do."""
        folder.mkdir(exist_ok=True)
        if dist.get_rank() == 0:
            torch.save([self.model.state_dict(), self.optimizer.state_dict()], folder / "shared.pt")
        torch.save(self.sync.state_dict(), folder / f"sync-{dist.get_rank()}.pt")
        dist.barrier()

    def load_files(self, folder: Path, *, sync_first: bool = False, rank: int | None = None) -> None:
        """Load what `save_files` wrote. `rank` selects another rank's synchronizer state."""
        model, optimizer = torch.load(folder / "shared.pt", weights_only=True)
        sync = torch.load(folder / f"sync-{dist.get_rank() if rank is None else rank}.pt", weights_only=True)
        loads = [(self.model, model), (self.optimizer, optimizer), (self.sync, sync)]
        for part, state in reversed(loads) if sync_first else loads:
            part.load_state_dict(state)

    def distributed_state(self) -> dict[str, Any]:
        """Return the model and optimizer state for `torch.distributed.checkpoint` (DCP)."""
        optimizer = get_optimizer_state_dict(self.model, self.optimizer)
        return {"model": self.model.state_dict(), "optimizer": optimizer}

    def save_distributed(self, folder: Path) -> None:
        dcp.save({"sync": self.sync.state_dict(), **self.distributed_state()}, checkpoint_id=folder)

    def load_distributed(self, folder: Path, *, sync_first: bool = False) -> None:
        """Load a DCP checkpoint. With `sync_first`, DCP itself calls the synchronizer's `load_state_dict`."""
        state = {"sync": self.sync if sync_first else self.sync.state_dict(), **self.distributed_state()}
        dcp.load(state, checkpoint_id=folder)
        self.model.load_state_dict(state["model"])
        if state["optimizer"].get("state"):
            set_optimizer_state_dict(self.model, self.optimizer, state["optimizer"])
        if not sync_first:
            self.sync.load_state_dict(state["sync"])


@contextlib.contextmanager
def logged_warnings() -> Iterator[list[str]]:
    """Collect TrainingKit's warnings about checkpoints."""
    messages: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING and "Ranks now take local steps" not in record.getMessage():
            messages.append(record.getMessage())
        return True

    LOG.addFilter(collect)
    try:
        yield messages
    finally:
        LOG.removeFilter(collect)
