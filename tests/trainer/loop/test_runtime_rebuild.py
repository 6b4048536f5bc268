"""Closing and rebuilding the runtime in mid-run, on new process groups, changes no bit of the training."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn

from ranks import Context, Pool
from support.runtime_rebuild import rebuild_runtime
from support.small_runs import FEATURES, batches, config, digest, loss_fn, open_rank
from trainingkit import Callback
from trainingkit.trainer.callbacks import RunContext
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session.session import Session

GROUPS = ("group", "control_group", "snapshot_group")
INT4 = "all|int4(block=64)"
STEPS = 9


class WorldChanges(Callback):
    """Records the steps at which `on_world_change` is called."""

    def __init__(self) -> None:
        self.steps: list[int] = []

    def on_world_change(self, kit: RunContext) -> None:
        self.steps.append(kit.step_number)


def reconnect(session: Session) -> Session:
    """Replace all groups of the session and destroy the old ones."""
    new = dataclasses.replace(session, **{name: dist.new_group(backend="gloo") for name in GROUPS})
    for name in GROUPS:
        if getattr(session, name) is not dist.group.WORLD:
            dist.destroy_process_group(getattr(session, name))
    return new


def train(
    context: Context, folder: Path, sections: dict[str, Any], rebuild_at: list[int], crash: bool = False
) -> dict[str, Any]:
    """Train, and rebuild the runtime on new process groups after each step in `rebuild_at`."""
    torch.manual_seed(1)
    model = nn.Sequential(
        nn.Linear(FEATURES, 64), nn.BatchNorm1d(64), nn.Linear(64, 64), nn.Tanh(), nn.Dropout(0.2), nn.Linear(64, 3)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)
    data = [batches(1, 3 + (step + context.rank) % 4, rank=2 * step + context.rank)[0] for step in range(STEPS)]
    changes, losses = WorldChanges(), []
    settings = config(**sections)
    with Kit(open_rank(context, folder), model, optimizer, settings, rate=rate, callbacks=[changes]) as kit:
        for batch in kit.batches(data):
            losses.append(kit.step(loss_fn, batch))
            if kit.step_number in rebuild_at:
                rebuild_runtime(kit, reconnect)
        saved = sorted(path.name for path in kit.session.run.snapshots.glob("*step*"))
        dist.barrier()
        if crash:
            kit.fail(RuntimeError("crash"))
    assert changes.steps == rebuild_at
    return {"losses": losses, "weights": digest(list(model.parameters())), "saved": saved}


@pytest.mark.parametrize("codec", ["none", INT4, f"every(3)|{INT4}", f"hidden|{INT4}"])
@pytest.mark.long_variants
def test_rebuild_leaves_losses_and_weights_unchanged(pool: Pool, tmp_path: Path, codec: str) -> None:
    sections = {"sync": {"codec": codec}, "step": {"clip": "adaptive", "spikes": "undo"}}
    undisturbed = pool.run(train, 2, tmp_path / "undisturbed", sections, [])
    rebuilt = pool.run(train, 2, tmp_path / "rebuilt", sections, [2, 3, 7])
    assert rebuilt == undisturbed
    assert len(rebuilt[0]["losses"]) == STEPS and rebuilt[0]["saved"] == []


def test_the_journal_continues_after_a_rebuild(pool: Pool, tmp_path: Path) -> None:
    sections = {"sync": {"codec": INT4}, "journal": {"steps": "squeezed"}, "snapshot": {"every": 6}}
    crashed = pool.run(train, 2, tmp_path, sections, [2, 6], True)
    resumed = pool.run(train, 2, tmp_path, sections, [])
    assert resumed[0]["losses"] == [] and resumed[0]["weights"] == crashed[0]["weights"]
