"""Resuming on another world size preserves the residuals and the data position."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from ranks import Context, Pool
from support.small_runs import FEATURES, config, digest, events, losses, open_rank
from trainingkit.data import SampleOrder
from trainingkit.data.loader import Loader
from trainingkit.sync.gradients.residuals import extract_residuals, sum_pending_error
from trainingkit.trainer.kit import Kit

INT4, TOPK = "all|int4(block=64)", "topk(density=0.05, chunk=4096)|int4"
SAMPLES, BATCH = 70, 3
SEED = 5


class Numbered:
    """A dataset of distinct points, each paired with its index."""

    def __len__(self) -> int:
        return SAMPLES

    def sample(self, index: int) -> dict[str, np.ndarray]:
        point = np.random.default_rng(index).standard_normal(FEATURES).astype(np.float32)
        return {"x": point, "y": np.array(int(point[0] > 0)), "index": np.array(index)}


def make_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(FEATURES, 96), nn.Tanh(), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 3))


def train(context: Context, folder: str, codec: str, steps: int) -> dict[str, Any]:
    """Train up to step `steps`. Return this rank's sample indices by step, and the final residuals."""
    warmup = {} if codec == "auto" else {"warmup_steps": 1}
    sync = {"codec": codec, **warmup, "bucket_mb": 0.02, "islands": "off"}
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    torch.manual_seed(2 + context.rank)
    used: dict[int, list[int]] = {}
    loader = Loader(Numbered(), BATCH, SEED, context.rank, context.world_size, threads=0)
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(run={"steps": steps}, sync=sync)) as kit:
        begun = kit._runtime.sync.state_dict()
        drawn = digest(torch.get_rng_state())
        for batch in kit.batches(loader):
            used[kit.step_number + 1] = batch["index"].tolist()
            kit.step(lambda m, b: nn.functional.cross_entropy(m(b["x"]), b["y"]), batch)
        ended = kit._runtime.sync.state_dict()
    weights = {name: values.clone() for name, values in model.state_dict().items()}
    return {"model": digest(weights), "weights": weights, "used": used, "begun": begun, "ended": ended, "drawn": drawn}


def pending_error(states: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
    """Combine the ranks' error-feedback residuals by parameter, and return the nonzero ones."""
    return {
        name: values
        for name, values in sum_pending_error([extract_residuals(state) for state in states]).items()
        if values.any()
    }


@pytest.mark.parametrize(
    "codec", [INT4, "none", *(pytest.param(each, marks=pytest.mark.slow) for each in (TOPK, "auto"))]
)
@pytest.mark.long_variants
def test_world_size_changes_preserve_residuals_and_data_position(pool: Pool, tmp_path: Path, codec: str) -> None:
    """Without compression, the run matches a plain PyTorch loop over the same batches."""
    ended: list[dict[str, Any]] = []
    used: list[int] = []
    before: dict[str, torch.Tensor] = {}
    steps = 0
    for ranks in (4, 2, 3, 1, 4):
        steps += 3
        ended = pool.run(train, ranks, str(tmp_path), codec, steps)
        assert len({each["model"] for each in ended}) == 1
        now = pending_error([each["begun"] for each in ended])
        assert set(now) == set(before)
        for name, values in before.items():
            torch.testing.assert_close(now[name], values, rtol=1e-6, atol=1e-9)
        before = pending_error([each["ended"] for each in ended])
        assert codec == "auto" or bool(before) == (codec != "none" and ranks > 1)
        assert len({each["drawn"] for each in ended}) == ranks, "no two ranks draw the same numbers"
        for step in range(steps - 2, steps + 1):
            used += [index for each in ended for index in each["used"][step]]
    assert used == SampleOrder(SAMPLES, SEED).indices(0, 3 * BATCH * (4 + 2 + 3 + 1 + 4)).tolist()
    epoch = used[:SAMPLES]
    assert sorted(epoch) == list(range(SAMPLES)), "every sample of the epoch once"
    told = [text for _, event, text in events(tmp_path) if event == "resume" and "The snapshot was taken by" in text]
    assert told[0].startswith("The snapshot was taken by 4 ranks, and the run continues with 2.")
    assert "1 new rank with a new random seed" in told[1] and len(told) == 4
    assert sorted(losses(tmp_path)) == list(range(1, steps + 1))
    if codec == "none":
        for name, values in oracle([(ranks, 3) for ranks in (4, 2, 3, 1, 4)]).items():
            torch.testing.assert_close(ended[0]["weights"][name], values, rtol=1e-5, atol=1e-6)


def oracle(schedule: list[tuple[int, int]]) -> dict[str, torch.Tensor]:
    """Train on the same global batches in plain PyTorch. `schedule` lists consecutive (ranks, steps) phases."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    order, at, data = SampleOrder(SAMPLES, SEED), 0, Numbered()
    for ranks, steps in schedule:
        for _ in range(steps):
            found = [data.sample(int(index)) for index in order.indices(at, ranks * BATCH)]
            at += ranks * BATCH
            x, y = (torch.from_numpy(np.stack([each[name] for each in found])) for name in "xy")
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    return model.state_dict()


def train_indices(context: Context, folder: str, steps: int, sampled: bool) -> list[int]:
    """Train with a DataLoader or a list of batches, and return the sample indices that this rank used."""
    data = [(torch.randn(FEATURES), index) for index in range(24)]
    if sampled:
        sampler = DistributedSampler(data, context.world_size, context.rank, seed=3)  # type: ignore[arg-type]
        loader: Any = DataLoader(data, batch_size=2, sampler=sampler)  # type: ignore[arg-type]
    else:
        loader = [(x[None], torch.tensor([index])) for x, index in data][context.rank :: context.world_size]
    model = nn.Linear(FEATURES, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    used: list[int] = []
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(run={"steps": steps})) as kit:
        for batch in kit.batches(loader):
            used += batch[1].tolist()
            kit.step(lambda m, b: m(b[0]).square().mean(), batch)
    return used


@pytest.mark.parametrize(("first", "then", "again"), [(2, 3, 0), (3, 2, 0), (3, 2, 1)])
@pytest.mark.long_variants
def test_distributed_sampler_resumes_on_another_world_size(
    pool: Pool, tmp_path: Path, first: int, then: int, again: int
) -> None:
    """No sample is repeated if the number of consumed batches is divisible by the new world size."""
    done = {(2, 0): 3, (3, 0): 2, (3, 1): 1}[first, again]
    left = -(-(12 - first * done) // then) + (1 if again else 0)
    before = pool.run(train_indices, first, str(tmp_path), done, True)
    after = pool.run(train_indices, then, str(tmp_path), done + left, True)
    seen = sorted(index for rank in (*before, *after) for index in rank)
    told = [text for _, event, text in events(tmp_path) if event == "data"]
    if again:
        assert told == ["Batches of this epoch that are repeated: 1; 1 on each of 3 ranks do not divide by 2."]
        assert set(seen) == set(range(24))
    else:
        assert not told and seen == list(range(24))


def test_loader_that_cannot_be_repartitioned_is_reported(pool: Pool, tmp_path: Path) -> None:
    pool.run(train_indices, 2, str(tmp_path), 3, False)
    pool.run(train_indices, 3, str(tmp_path), 5, False)
    told = [text for _, event, text in events(tmp_path) if event == "data"]
    assert len(told) == 1 and told[0].startswith("The loader's position was saved by 2 ranks, and 3 continue: ")
