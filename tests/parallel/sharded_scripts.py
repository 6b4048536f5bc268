"""Loops as a user of FSDP2 writes them, with `compress`."""

from __future__ import annotations

import contextlib
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import trainingkit as tk
from parallel.one_process import RATE, ROWS, STEPS
from parallel.tiny_models import MODELS, batch
from ranks import Context
from trainingkit.compat.distributed import forget_meshes
from trainingkit.core.errors import ConfigError


def sharded(shards: DeviceMesh) -> Any:
    """Build a small model, and shard it over the given mesh with FSDP2."""
    torch.manual_seed(0)
    model: Any = MODELS["one element"]()
    for block in model.blocks:
        fully_shard(block, mesh=shards)
    fully_shard(model, mesh=shards)
    return model


def whole_mesh(copies: int, shards: int) -> DeviceMesh:
    """Create a (replicate, shard) device mesh of this shape."""
    forget_meshes()
    return init_device_mesh("cpu", (copies, shards), mesh_dim_names=("replicate", "shard"))


def train(context: Context, codec: str, micro_batches: int) -> tuple[dict[str, torch.Tensor], dict[str, Any]]:
    """Train two replicas of two shards each. Return the full model and a description of the exchange."""
    model = sharded(whole_mesh(2, 2)["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    samples = {name: value.tensor_split(4)[context.rank] for name, value in batch("plain", ROWS).items()}
    with contextlib.closing(tk.compress(model, codec, optimizer=optimizer)) as sync:
        for _ in range(STEPS):
            optimizer.zero_grad()
            for number in range(micro_batches):
                model.set_requires_gradient_sync(number == micro_batches - 1)
                piece = {name: value.tensor_split(micro_batches)[number] for name, value in samples.items()}
                (model(**piece) / micro_batches).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 100.0)
            optimizer.step()
        sync.settle()
        return {name: p.full_tensor().detach() for name, p in model.named_parameters()}, sync.stats()


def refusal(context: Context, how: str) -> str:
    """Return the error that `compress` raises for an unsupported model."""
    mesh = whole_mesh(2 if how == "native" else 1, 1 if how == "native" else 2)
    model = sharded(mesh if how == "native" else mesh["shard"])
    try:
        tk.compress(model, "all|int4")
    except ConfigError as refused:
        return str(refused)
    return ""
