"""The uncompressed level matches DDP bitwise with equal weights, and gives the weighted mean otherwise."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import batch, compressed, digest, gradients, loss_of, net, wrapped
from trainingkit.sync.auto.levels import PLAIN, Level, LevelChange, write_change
from trainingkit.sync.auto.policy import AutoSettings

STEPS = 4


def train_uncompressed(context: Context, folder: str, weights: list[list[float]]) -> dict[str, Any]:
    """Train at the uncompressed level. `weights` is indexed by step and rank."""
    path = Path(folder) / f"changes-{context.rank}.jsonl"
    write_change(path, LevelChange(0, Level(PLAIN), "begin"))
    ours, plain = net(), net()
    ddp, own = wrapped(ours), wrapped(plain)
    worst, seen, same = 0.0, [], True
    with compressed(ddp, "auto", auto=AutoSettings(replay=path)) as sync:
        for step, of_step in enumerate(weights):
            sync.weight = of_step[context.rank]
            for model in (ddp, own):
                model.zero_grad()
                loss_of(model, batch(step, context.rank)).backward()
            for mine, expected in zip(gradients(ours), _exact_mean_gradients(step, of_step), strict=True):
                worst = max(worst, float((mine - expected).abs().max()))
            same &= digest(gradients(ours)) == digest(gradients(plain))
            seen.append(digest(gradients(ours)))
            sync.commit()
    return {"worst": worst, "seen": seen, "same": same}


def _exact_mean_gradients(step: int, weights: list[float]) -> list[torch.Tensor]:
    alone = []
    for rank in range(len(weights)):
        model = net()
        loss_of(model, batch(step, rank)).backward()
        alone.append([gradient.double() for gradient in gradients(model)])
    total = sum(weights)
    shares = torch.tensor([weight / total for weight in weights], dtype=torch.float64)
    return [torch.tensordot(shares, torch.stack(each), dims=1) for each in zip(*alone, strict=True)]


@pytest.mark.parametrize("ranks", [2, 3])
def test_equal_weights_match_ddp_bitwise(pool: Pool, tmp_path: Path, ranks: int) -> None:
    ended = pool.run(train_uncompressed, ranks, str(tmp_path), [[7.0] * ranks] * STEPS)
    assert all(one["same"] and one["seen"] == ended[0]["seen"] for one in ended)


@pytest.mark.parametrize(
    "weights",
    [
        [[1.0, 3.0, 2.0]] * STEPS,
        [[5.0, 5.0, 5.0], [5.0, 1.0, 5.0], [5.0, 5.0, 5.0], [2.0, 2.0, 2.0]],
        [[4.0, 4.0, 0.0], [4.0, 0.0, 4.0], [0.0, 4.0, 4.0], [4.0, 4.0, 4.0]],
    ],
    ids=["constant", "of one step", "zero"],
)
def test_unequal_weights_give_the_weighted_mean(pool: Pool, tmp_path: Path, weights: list[list[float]]) -> None:
    ended = pool.run(train_uncompressed, 3, str(tmp_path), weights)
    assert all(one["seen"] == ended[0]["seen"] for one in ended)
    assert max(one["worst"] for one in ended) < 1e-6
