"""State that is estimated from data comes from the step's whole batch. The oracle is one layer that sees all of it."""

from __future__ import annotations

import copy
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from ranks import Context, Pool
from support.small_runs import config, digest, open_alone, open_rank
from trainingkit.models.batch_norm import BatchNormStatistics, tracking_layers
from trainingkit.models.forward_wrappers import wrapped_slots
from trainingkit.models.step_statistics import StepStatistic, set_step_statistic
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.train_state import RECIPE_DRIVER

CHANNELS, BATCH, STEPS = 3, 12, 6


class PositiveCounts(StepStatistic):
    """Adds the number of each channel's positive inputs to a buffer, as a router counts its tokens."""

    width = CHANNELS

    def __init__(self, model: Model) -> None:
        self._model = model

    def begin(self) -> None:
        self._model.counts = torch.zeros(CHANNELS)

    def end(self) -> Tensor:
        return self._model.counts

    def apply(self, sums: Tensor) -> None:
        self._model.positives += sums

    def buffers(self) -> list[Tensor]:
        return [self._model.positives]


class Model(nn.Module):
    """Normalizes its input twice, so that neither layer's statistics depend on training."""

    positives: Tensor

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.images = nn.Sequential(nn.BatchNorm2d(CHANNELS), nn.Tanh())
        self.pooled = nn.BatchNorm1d(CHANNELS, momentum=None)
        self.frozen = nn.BatchNorm1d(CHANNELS).eval()
        self.head = nn.Linear(CHANNELS, 1)
        self.counts = torch.zeros(CHANNELS)
        self.register_buffer("positives", torch.zeros(CHANNELS, dtype=torch.float64))
        set_step_statistic(self, PositiveCounts(self))

    def forward(self, images: Tensor) -> Tensor:
        pooled = images.mean((2, 3))
        self.counts = self.counts + (pooled > 0).sum(0)
        return self.head(self.images(images).mean((2, 3)) + self.pooled(pooled) + self.frozen(pooled))


def loss_fn(model: Any, images: Tensor) -> Tensor:
    return model(images).square().mean()


def step_images(step: int) -> Tensor:
    """Return a step's images. Most of their variance lies between them, and one channel has a large mean."""
    generator = torch.Generator().manual_seed(step)
    colors = 3 * torch.randn(BATCH, CHANNELS, 1, 1, generator=generator) + torch.tensor([0, 1, 500]).view(-1, 1, 1)
    return colors + 0.1 * torch.randn(BATCH, CHANNELS, 2, 2, generator=generator)


def whole_batches(steps: range) -> dict[str, Tensor]:
    model = Model()
    for step in steps:
        model(step_images(step))
    model.positives += model.counts
    return dict(model.named_buffers())


def settings(codec: str, steps: int) -> Any:
    others: dict[str, Any] = {"step": {"accumulate": 2, "clip_norm": 0}, "balance": "off"}
    return config(sync={"codec": codec, "islands": "off"}, run={"steps": steps}, **others)


def train(context: Context, folder: str, codec: str, shares: list[int], steps: int, nan_step: int = 0) -> Any:
    """Train on these shares of each step's images, in two micro-batches. A rank without a share runs a filler."""
    model = Model()
    CheckpointedBlock(model.images)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings(codec, steps), driver=RECIPE_DRIVER) as kit:
        for step in kit.steps():
            own = step_images(step).split(shares)[kit.rank]
            scale = torch.nan if step == nan_step and kit.rank == 0 else 1.0
            for images in own.chunk(2) if len(own) else 2 * [100 + step_images(0)]:
                kit.step(lambda module, batch, scale=scale: scale * loss_fn(module, batch), images, weight=len(own))
    assert not wrapped_slots(model.pooled)
    return {name: buffer.clone() for name, buffer in model.named_buffers()}


def assert_statistics(found: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("shares", [[4, 8], [8, 4], [0, 12], [12], [4, 4, 4]])
@pytest.mark.long_variants
def test_synchronous_steps_equal_one_pass_over_each_batch(pool: Pool, tmp_path: Path, shares: list[int]) -> None:
    ends = pool.run(train, len(shares), str(tmp_path), "none", shares, STEPS)
    assert_statistics(ends[0], whole_batches(range(1, STEPS + 1)))
    assert len({digest(end) for end in ends}) == 1


def test_skipped_step_leaves_no_trace(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train, 2, str(tmp_path), "none", [4, 8], STEPS, 1)
    assert_statistics(ends[1], whole_batches(range(2, STEPS + 1)))


@pytest.mark.parametrize("codec", ["every(4)|none", "stream(4, tau=2)|none", "hidden|none"])
@pytest.mark.long_variants
def test_local_steps_give_the_same_statistics_whichever_rank_is_first(pool: Pool, tmp_path: Path, codec: str) -> None:
    steps = 24
    slow_first = pool.run(train, 2, str(tmp_path / "first"), codec, [0, 12], steps)
    other = pool.run(train, 2, str(tmp_path / "other"), codec, [8, 4], steps)
    assert digest(slow_first[0]) == digest(slow_first[1])
    torch.testing.assert_close(slow_first[0], other[0], rtol=1e-4, atol=1e-4)

    expected = whole_batches(range(1, steps + 1))
    for layer in ("images.0", "pooled"):
        mean, variance = f"{layer}.running_mean", f"{layer}.running_var"
        torch.testing.assert_close(other[0][mean], expected[mean], rtol=1e-4, atol=1e-4)
        # The variance between the steps' means adds about 1 / BATCH, and more while the last channel's mean catches up.
        torch.testing.assert_close(other[0][variance][:2], expected[variance][:2], rtol=0.2, atol=0)
    late = [whole_batches(range(1, steps + 1 - lag))["positives"] for lag in (1, 2, 3)]
    assert any(torch.equal(other[0]["positives"], each) for each in late)


def test_resuming_local_steps_is_exact(pool: Pool, tmp_path: Path) -> None:
    whole = pool.run(train, 2, str(tmp_path / "whole"), "every(4)|none", [4, 8], 8)
    pool.run(train, 2, str(tmp_path / "parts"), "every(4)|none", [4, 8], 4)
    assert digest(pool.run(train, 2, str(tmp_path / "parts"), "every(4)|none", [4, 8], 8)) == digest(whole)


def train_script(context: Context, folder: str, balance: Any) -> dict[str, Tensor]:
    """Train one epoch as a script does, and return the buffers."""
    model = Model()
    images: Any = torch.cat([step_images(step) for step in range(1, STEPS + 1)])
    sampler = torch.utils.data.DistributedSampler(images, context.world_size, context.rank, shuffle=False)
    loader = torch.utils.data.DataLoader(images, batch_size=BATCH // 2, sampler=sampler)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
    with Kit(open_rank(context, Path(folder)), model, optimizer, config(balance=balance)) as kit:
        for batch in kit.batches(loader):
            kit.step(loss_fn, batch)
    return dict(model.named_buffers())


def test_script_with_unequal_shares_uses_the_whole_batch(pool: Pool, tmp_path: Path) -> None:
    """A share of 1 in 12 would be one image, which `BatchNorm1d` refuses."""
    for end in pool.run(train_script, 2, str(tmp_path), [1, 11]):
        assert_statistics(end, whole_batches(range(1, STEPS + 1)))


def test_one_pass_per_step_is_plain_pytorch(tmp_path: Path) -> None:
    model = Model()
    with Kit(
        open_alone(tmp_path), model, torch.optim.SGD(model.parameters(), lr=1e-6), config(), driver=RECIPE_DRIVER
    ) as kit:
        for step in range(1, STEPS + 1):
            kit.step(loss_fn, step_images(step))
    assert digest(dict(model.named_buffers())) == digest(whole_batches(range(1, STEPS + 1)))


@pytest.mark.parametrize("is_compiled", [False, pytest.param(True, marks=pytest.mark.long)])
def test_recording_changes_neither_outputs_nor_gradients(is_compiled: bool) -> None:
    plain, recorded = Model(), Model()
    plain.pooled.momentum = recorded.pooled.momentum = 0.3  # PyTorch cannot compile a layer without one.
    forward = torch.compile(recorded, backend="aot_eager", fullgraph=True) if is_compiled else recorded
    forward(step_images(0))  # Code that was compiled before the wrappers existed must not be reused.
    plain(step_images(0))
    statistics = BatchNormStatistics(tracking_layers(recorded))
    for step in (1, 2):
        statistics.begin()
        loss_fn(forward, step_images(step)).backward()
        statistics.apply(statistics.end())
        loss_fn(plain, step_images(step)).backward()
    assert_statistics(dict(recorded.named_buffers()), dict(plain.named_buffers()))
    torch.testing.assert_close([p.grad for p in recorded.parameters()], [p.grad for p in plain.parameters()])

    for twin in (copy.deepcopy(recorded), pickle.loads(pickle.dumps(recorded))):
        twin(step_images(3))
        assert (recorded.pooled.num_batches_tracked, twin.pooled.num_batches_tracked) == (3, 4)
