"""Loops as a user of FSDP2 writes them, with `compress`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from parallel.one_process import RATE, ROWS, STEPS
from parallel.tiny_models import MODELS, batch
from ranks import Context
from support import compressed_models
from support.compressed_models import FEATURES, loss_of
from support.resumed_scripts import logged_warnings
from support.slow_link import pretend_link
from trainingkit.compat.distributed import forget_meshes
from trainingkit.core.errors import ConfigError
from trainingkit.sync.loop.traits import Trait

SLOW_RATE = 1e4
STREAMED_STEPS = 30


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


def stream(context: Context, codec: str, shards: int, folder: Path, options: dict[str, Any]) -> dict[str, Any]:
    """Train two replicas on a slow link, with DDP if `shards` is 0. Return what a checkpoint and `settle` give.

    All ranks of a replica get the same batches, so the layout does not change the gradients.
    """
    replica = context.rank // max(1, shards)
    with pretend_link(context, SLOW_RATE), logged_warnings() as warnings:
        model, optimizer, sync = _build(codec, shards)
        for step in range(STREAMED_STEPS):
            if step == options.get("resumes_at"):
                path = folder / f"{context.rank}.pt"
                torch.save([model.state_dict(), optimizer.state_dict(), sync.state_dict()], path)
                sync.close()
                model, optimizer, sync = _build(codec, shards)
                for part, state in zip((model, optimizer, sync), torch.load(path, weights_only=False), strict=True):
                    part.load_state_dict(state)
            if step == options.get("ends_at") and context.rank == 1:
                sync.inner.guard.traits.add(Trait.PULLED_APART)
            optimizer.zero_grad()
            loss_of(model, compressed_models.batch(step, replica)).backward()
            optimizer.step()
        result = {"local_steps": sync.local_steps, "saved": _gather(model.state_dict().values()), "warnings": warnings}
        sync.settle()
        moments = [optimizer.state[parameter]["exp_avg"] for parameter in model.parameters()]
        result |= {"weights": _gather(model.parameters()), "moments": _gather(moments)}
        sync.close()
    return result


def _build(codec: str, shards: int) -> tuple[Any, torch.optim.Optimizer, Any]:
    torch.manual_seed(1)
    model: Any = nn.Sequential(nn.Linear(FEATURES, 131), nn.Tanh(), nn.Linear(131, 67), nn.Tanh(), nn.Linear(67, 5))
    if shards:
        mesh = whole_mesh(2, shards)["shard"]
        fully_shard(model[2], mesh=mesh)
        fully_shard(model, mesh=mesh)
    else:
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, weight_decay=0.5)
    return model, optimizer, tk.compress(model, codec, optimizer=optimizer)


def _gather(tensors: Iterable[Any]) -> torch.Tensor:
    full = (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in tensors)
    return torch.cat([tensor.detach().flatten() for tensor in full])
