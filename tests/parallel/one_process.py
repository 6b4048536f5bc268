"""Some steps of SGD on a mesh, against one process on the same micro-batches."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from parallel.tiny_models import MODELS, batch
from ranks import Context
from trainingkit.parallel import Degrees
from trainingkit.parallel.activation_checkpointing import checkpoint_blocks
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.parallel_model import shard_model
from trainingkit.parallel.splitting import split_model

ROWS, STEPS, RATE = 8, 5, 0.05


def find_loss(output: Any) -> torch.Tensor:
    return output if isinstance(output, torch.Tensor) else output.loss


def worst_difference(context: Context, family: str, degrees: dict[str, int], options: dict[str, Any]) -> float:
    """Return the largest of the relative errors that `differences` finds on this rank."""
    return max(differences(context, family, degrees, options).values())


def differences(context: Context, family: str, degrees: dict[str, int], options: dict[str, Any]) -> dict[str, float]:
    """Train on a mesh, and return the relative errors of weights and gradient norms against one process."""
    known: list[Any] = [None, None, None]
    if context.rank == 0:
        known = [*alone(family, Degrees(**degrees).data_ranks, options.get("micro_batches", 1))]
    dist.broadcast_object_list(known, src=0)
    expected = known[0]
    start = _initial_parameters(family)
    assert max(float((expected[name] - start[name]).abs().max()) for name in start) > 1e-3, "it has not learned"
    torch.manual_seed(0)
    mesh = Mesh(Degrees(**degrees), "cpu")
    rows = slice(*(ROWS * (mesh.data_rank + end) // mesh.degrees.data_ranks for end in (0, 1)))
    own = {name: value[rows] for name, value in batch(family, ROWS).items()}
    weigh = lambda piece: len(piece["labels"])  # noqa: E731
    layout = {name: value for name, value in options.items() if name != "recomputed"}
    split = split_model(MODELS[family](), mesh, loss=find_loss, weigh=weigh, sample=own, **layout)
    for chunk in split.chunks:
        checkpoint_blocks(chunk.model, chunk.blocks, options.get("recomputed", "none"))
    placed = shard_model(split)
    optimizer = torch.optim.SGD(placed.shards.parameters(), lr=RATE)
    for _ in range(STEPS):
        optimizer.zero_grad()
        placed.shards.clear_model_gradients()
        find_loss(placed.module(**own)).backward()
        placed.shards.take_gradients()
        placed.sum_partial_gradients()
        placed.all_reduce_tied_gradients()
        optimizer.step()
    norms, norm = placed.norms()
    found = {"norm": abs(float(placed.norm()) / known[1] - 1), "norm of all tensors": abs(norm / known[1] - 1)}
    found |= {f"norm of {name}": abs(each - known[2][name]) / known[1] for name, each in norms.items()}
    for name, part, spread in placed.shards.named_shards():
        whole = (spread.full_tensor() if spread is not None else part).detach()
        found[name] = float((whole - expected[name]).abs().max() / expected[name].abs().max().clamp(min=1e-3))
    return found


def _initial_parameters(family: str) -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    return {name: p.detach() for name, p in MODELS[family]().named_parameters()}


def alone(family: str, data_ranks: int, micro_batches: int) -> tuple[dict[str, torch.Tensor], float, dict[str, float]]:
    """Train in one process. Return the parameters, and the last gradient's total and per-tensor norms."""
    torch.manual_seed(0)
    model = MODELS[family]()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    whole, pieces = batch(family, ROWS), data_ranks * micro_batches
    for _ in range(STEPS):
        optimizer.zero_grad()
        for number in range(pieces):
            piece = {name: value.tensor_split(pieces)[number] for name, value in whole.items()}
            (find_loss(model(**piece)) / pieces).backward()
        optimizer.step()
    norm = torch.nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
    named = dict(model.named_parameters())
    norms = {name: float(p.grad.norm()) if p.grad is not None else 0.0 for name, p in named.items()}
    return {name: p.detach() for name, p in named.items()}, float(norm), norms
