"""Ranks that resume in a new layout agree on the optimizer's settings, even if the old replicas did not."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from ranks import Context, Pool
from trainingkit.recovery import Snapshots, training_tensors
from trainingkit.recovery.locate import locate
from trainingkit.trainer.checkpoint.rank_state import MESH, read_mesh_state


def resume_without_mesh(context: Context, folder: str) -> float:
    """Save a learning rate per rank, as an adaptive optimizer does in local steps, and return the restored one."""
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0 + context.rank)
    tensors, rest = training_tensors(model, optimizer)
    with Snapshots(Path(folder), keep=1, rank=context.rank, world_size=2, group=context.group) as snapshots:
        snapshots.save(1, tensors, {"training": rest, "sync": {}, MESH: "another mesh"}, wait=True)
    snapshot, _ = locate(snapshots.target, print)
    assert snapshot is not None
    session: Any = SimpleNamespace(rank=context.rank, world_size=2, snapshot_group=context.group)
    restored, *_ = read_mesh_state(snapshot, session, None, model, optimizer)
    return restored.rest["optimizer"]["groups"][0]["lr"]


def test_new_layout_takes_the_optimizer_settings_of_the_first_replica(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(resume_without_mesh, 2, str(tmp_path)) == [1.0, 1.0]
