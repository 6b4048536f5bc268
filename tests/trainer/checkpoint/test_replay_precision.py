"""Journal replay reproduces the updates of mixed-precision training bit for bit."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ranks import Context, Pool
from support.small_runs import FEATURES, batches, config, digest, loss_fn, open_rank
from trainingkit.precision.updates import cast_weights
from trainingkit.trainer.kit import Kit

INT4 = "all|int4(block=64)"


def test_replay_clips_scaled_bf16_gradients_as_training_did(pool: Pool, tmp_path: Path) -> None:
    sections = {"sync": {"codec": INT4}, "journal": {"steps": "squeezed"}, "step": {"clip_norm": 0.1}}
    crashed = pool.run(train_in_low_precision, 2, tmp_path, sections)
    assert pool.run(train_in_low_precision, 2, tmp_path, sections) == [(0, crashed[0][1])] * 2


def train_in_low_precision(context: Context, folder: Path, sections: dict[str, Any]) -> tuple[int, str]:
    """Train to step 3 and crash. Return the number of steps computed and a digest of the weights."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 64), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 3))
    cast_weights(model, "bf16")
    session = dataclasses.replace(open_rank(context, folder), compute="fp16")
    settings = config(precision={"weights": "bf16", "compute": "fp16"}, run={"steps": 3}, **sections)
    kit = Kit(session, model, torch.optim.SGD(model.parameters(), lr=1.0), settings)
    losses = [kit.step(loss_fn, batch) for batch in kit.batches(batches(3, 32, rank=context.rank))]
    kit._runtime.checkpointer.wait()
    kit.fail(RuntimeError("crash"))
    return len(losses), digest([parameter.float() for parameter in model.parameters()])
