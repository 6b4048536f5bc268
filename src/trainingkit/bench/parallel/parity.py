"""Compare the parameters after a few SGD steps on a mesh with those of a single process."""

from __future__ import annotations

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

from trainingkit.cluster.messages import broadcast_bytes
from trainingkit.core.datainfo import DataInfo
from trainingkit.models import MODELS
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.parallel_model import parallelize

MESHES = {
    "4 x shard": (Degrees(shard=4), 1),
    "2 x shard, 2 x tensor": (Degrees(shard=2, tensor=2), 1),
    "2 x shard, 2 x pipeline": (Degrees(shard=2, pipeline=2), 4),
    "4 x pipeline": (Degrees(pipeline=4), 4),
}
"""The meshes to test, each with its number of micro-batches."""
ROWS, SEQ, STEPS, RATE = 8, 16, 5, 0.1


def worst_differences(info: DataInfo) -> dict[str, float]:
    """Return each mesh's largest parameter error, relative to that parameter's largest value.

    All ranks must call this.
    """
    errors = {}
    for name, (degrees, micro_batches) in MESHES.items():
        reference = _train_reference(info, degrees.data_ranks * micro_batches) if dist.get_rank() == 0 else {}
        expected = safetensors.torch.load(broadcast_bytes(safetensors.torch.save(reference), dist.group.WORLD))
        own = torch.tensor(_error_on_mesh(info, degrees, micro_batches, expected), dtype=torch.float64)
        dist.all_reduce(own, op=dist.ReduceOp.MAX)
        errors[name] = float(own)
    return errors


def _model(info: DataInfo) -> nn.Module:
    torch.manual_seed(0)
    sizes = {"layers": 4, "hidden": 64, "feed_forward": 128, "heads": 4, "kv_heads": 2}
    return MODELS.get("llama")(**sizes).build(info)


def _batch(info: DataInfo) -> dict[str, torch.Tensor]:
    tokens = torch.randint(0, info.vocab_size or 2, (ROWS, SEQ), generator=torch.Generator().manual_seed(1))
    return {"input_ids": tokens, "labels": tokens.clone()}


def _train_reference(info: DataInfo, micro_batches: int) -> dict[str, torch.Tensor]:
    model = _model(info)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    for _ in range(STEPS):
        optimizer.zero_grad()
        for number in range(micro_batches):
            piece = {name: value.tensor_split(micro_batches)[number] for name, value in _batch(info).items()}
            (model(**piece).loss / micro_batches).backward()
        optimizer.step()
    return {name: parameter.detach() for name, parameter in model.named_parameters()}


def _error_on_mesh(info: DataInfo, degrees: Degrees, micro_batches: int, expected: dict[str, torch.Tensor]) -> float:
    mesh = Mesh(degrees, "cpu")
    own = {name: value.tensor_split(degrees.data_ranks)[mesh.data_rank] for name, value in _batch(info).items()}
    placed = parallelize(
        _model(info),
        mesh,
        loss=lambda output: output.loss,
        weigh=lambda piece: len(piece["labels"]),
        sample=own,
        micro_batches=micro_batches,
    )
    optimizer = torch.optim.SGD(placed.parts.parameters(), lr=RATE)
    for _ in range(STEPS):
        optimizer.zero_grad()
        placed.parts.clear_model_gradients()
        output = placed.module(**own)
        (output if isinstance(output, torch.Tensor) else output.loss).backward()
        placed.parts.take_gradients()
        placed.all_reduce_tied_gradients()
        optimizer.step()
    worst = 0.0
    for name, part, dtensor in placed.parts.named_shards():
        full = (dtensor.full_tensor() if dtensor is not None else part).detach()
        worst = max(worst, float((full - expected[name]).abs().max() / expected[name].abs().max()))
    return worst
