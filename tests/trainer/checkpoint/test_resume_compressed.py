"""A compressed run resumes bitwise with its residuals, during and after the warm-up."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from crosses import crossed
from ranks import Context, Pool
from support.small_runs import FEATURES, config, digest, losses, open_rank
from trainingkit.trainer.kit import Kit

TOTAL = 8
INT4, TOPK = "all|int4(block=64)", "topk(density=0.05, chunk=4096)|int4"


def make_model() -> nn.Module:
    """Build a model with two compressed matrices in separate buckets. Its other parameters are exempt."""
    torch.manual_seed(1)
    return nn.Sequential(
        nn.Linear(FEATURES, 96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 64), nn.Linear(64, 3)
    )


def make_uneven_batches(rank: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
    generator = torch.Generator().manual_seed(100 + rank)
    made = []
    for index in range(5):
        x = torch.randn(3 + (rank + index) % 3, FEATURES, generator=generator)
        made.append((x, (x.sum(dim=1) > 0).long()))
    return made


def loss_fn(model: Any, batch: Any) -> torch.Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def train_compressed(context: Context, folder: str, codec: str, stop_at: int | None) -> dict[str, Any]:
    """Train with compression on uneven batches. A lower step count stands in for a stop."""
    steps = TOTAL if stop_at is None else stop_at
    sync = {"codec": codec, "warmup_steps": 3, "bucket_mb": 0.02}
    settings = config(run={"steps": steps}, sync=sync, snapshot={"every": 2})
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        for batch in kit.batches(make_uneven_batches(context.rank)):
            kit.step(loss_fn, batch)
        state = kit._runtime.sync.state_dict()
        kit._runtime.sync.close()
    answers = [values for name in sorted(state["answer"]) for _, values in state["answer"][name]]
    return {
        "model": digest(model.state_dict()),
        "optimizer": digest(optimizer.state_dict()),
        "own": digest(state["own"]),
        "answers": digest(answers),
        "steps": state["steps"],
        "owed": sum(float(residual.abs().sum()) for residual in state["own"].values()) > 0,
    }


@pytest.mark.parametrize(
    ("codec", "ranks", "stop_at"),
    crossed([INT4, TOPK], [2, 3], [2, 5], quick=[(INT4, 2, 2), (TOPK, 2, 5), (INT4, 3, 5)]),
)
@pytest.mark.long_variants
def test_compressed_run_resumes_bitwise(pool: Pool, tmp_path: Path, codec: str, ranks: int, stop_at: int) -> None:
    straight = pool.run(train_compressed, ranks, str(tmp_path / "straight"), codec, None)
    pool.run(train_compressed, ranks, str(tmp_path / "stopped"), codec, stop_at)
    resumed = pool.run(train_compressed, ranks, str(tmp_path / "stopped"), codec, None)
    assert resumed == straight
    for rank in range(ranks):
        assert straight[rank]["steps"] == TOTAL and straight[rank]["owed"]
        assert straight[rank]["model"] == straight[0]["model"]
        assert losses(tmp_path / "stopped", rank) == losses(tmp_path / "straight", rank)
