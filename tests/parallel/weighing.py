"""One step over micro-batches and ranks with unequal numbers of labels, on a mesh."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from parallel.one_process import find_loss
from parallel.tiny_models import MODELS, batch
from ranks import Context
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.sync.build import build_sync
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.trainer.loss import StepWeights
from trainingkit_lab.parallelize import parallelize

ROWS = 16
IGNORED = -100
MICRO_BATCHES = 2


def samples() -> dict[str, torch.Tensor]:
    """Return a batch of 16 rows, of which only the first ten have a label."""
    found = batch("plain", ROWS)
    found["labels"][10:] = IGNORED
    return found


def whole_gradient() -> dict[str, torch.Tensor]:
    """Compute the gradient over all labels in one process."""
    torch.manual_seed(0)
    model = MODELS["plain"]()
    model(**samples()).backward()
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def gradient(context: Context, degrees: dict[str, int], codec: str) -> dict[str, torch.Tensor]:
    """Compute the gradient on the mesh, and gather this rank's shards into full tensors."""
    torch.manual_seed(0)
    mesh = Mesh(Degrees(**degrees), "cpu")
    placed = parallelize(MODELS["plain"](), mesh, loss=find_loss, weigh=_count_labels, sample=samples())
    group = mesh.group("replicate")
    copies: Any = SingleProcess(placed.shards)
    if mesh.degrees.replicate > 1:
        copies = build_sync(wrap_in_ddp(placed.shards, group, bucket_mb=None, kind=StepDDP), codec, islands="off")
    pieces = mesh.degrees.data_ranks * MICRO_BATCHES
    with contextlib.closing(MeshSync(placed, copies)) as sync:
        weights = StepWeights(sync, placed.module, MICRO_BATCHES)
        sync.begin()
        for number in range(MICRO_BATCHES):
            place_in_step = mesh.data_rank * MICRO_BATCHES + number
            piece = {name: value.tensor_split(pieces)[place_in_step] for name, value in samples().items()}
            last = number == MICRO_BATCHES - 1
            with sync.micro_batch(last=last):
                loss = placed.module(**piece)
                weights.add(_count_labels(piece))
                sync.weight = weights.total
                weights.scale_loss(loss, _count_labels(piece), last=last).backward()
        sync.commit()
        found = {}
        for name, part, spread in placed.shards.named_shards():
            assert part.grad is not None
            found[name] = part.grad if spread is None else _gather_shards(part.grad, mesh)
        return found


def _count_labels(piece: Any) -> float:
    return float((piece["labels"] != IGNORED).sum())


def _gather_shards(part: torch.Tensor, mesh: Mesh) -> torch.Tensor:
    parts: list[Any] = [None] * mesh.degrees.shard
    torch.distributed.all_gather_object(parts, part, group=mesh.group("shard"))
    return torch.cat(parts)
