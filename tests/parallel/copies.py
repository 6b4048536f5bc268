"""Train unsplit or model-parallel replicas with local steps."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from parallel.one_process import ROWS, find_loss
from parallel.tiny_models import MODELS, batch
from ranks import Context
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.sync.build_local import build_local_steps
from trainingkit_lab.parallelize import parallelize

STEPS = 5


def local_steps(
    context: Context, family: str, degrees: dict[str, int], text: str, broken: str | None = None
) -> dict[str, torch.Tensor]:
    """Take local steps, run a final sync round, and return the full model's weights.

    Args:
        broken: a parameter that is not finite any more in the first copy after the third step.
    """
    torch.manual_seed(0)
    mesh = Mesh(Degrees(**degrees), "cpu")
    rows = slice(*(ROWS * (mesh.data_rank + end) // mesh.degrees.data_ranks for end in (0, 1)))
    own = {name: value[rows] for name, value in batch(family, ROWS).items()}
    options: dict[str, Any] = {"micro_batches": 2} if mesh.degrees.pipeline > 1 else {}
    placed = parallelize(
        MODELS[family](), mesh, loss=find_loss, weigh=lambda b: len(b["labels"]), sample=own, **options
    )
    optimizer = torch.optim.SGD(placed.shards.parameters(), lr=0.05, momentum=0.9)
    group = mesh.group("replicate")
    copies = build_local_steps(
        placed.shards, optimizer, text, group=group, islands="off", bucket_mb=0.001, replica=MeshReplica(placed)
    )
    with contextlib.closing(MeshSync(placed, copies)) as sync:
        assert sync.local_steps
        for step in range(STEPS):
            optimizer.zero_grad()
            sync.begin()
            with sync.micro_batch(last=True):
                find_loss(placed.module(**own)).backward()
            optimizer.step()
            if broken and step == 2 and mesh.coordinate("replicate") == 0:
                _inject_inf(placed.shards, broken)
            sync.commit()
        sync.settle()
        return {
            name: (spread.full_tensor() if spread is not None else part).detach().clone()
            for name, part, spread in placed.shards.named_shards()
        }


def _inject_inf(parts: torch.nn.Module, name: str) -> None:
    """Make a parameter non-finite on the ranks that hold its first element."""
    parameters = dict(parts.named_parameters())
    if name in parameters and parameters[name].numel():
        with torch.no_grad():
            parameters[name].view(-1)[0] = float("inf")
