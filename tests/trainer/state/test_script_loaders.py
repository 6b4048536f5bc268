"""A script's own loaders: streams are reshuffled in each epoch, and an evaluation skips a sampler's padding."""

from __future__ import annotations

import itertools
import json
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import BatchSampler, ChainDataset, DataLoader, DistributedSampler, IterableDataset

from ranks import Context, Pool
from support.small_runs import Net, config, loss_fn, open_alone, open_rank, samples
from trainingkit.data.script_loaders import without_padding
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.data_position import ResumableLoader

ROWS, BATCH = 12, 4


class Stream(IterableDataset[int]):
    """Yields row numbers in an order that depends on `set_epoch`."""

    def __init__(self) -> None:
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return iter(shuffle_rows(self.epoch))


def shuffle_rows(epoch: int) -> list[int]:
    return random.Random(epoch).sample(range(ROWS), ROWS)


def take(batches: Any, count: int) -> list[int]:
    """Return the samples of the next `count` batches as one flat list."""
    return [number for batch in itertools.islice(batches, count) for number in batch.tolist()]


STREAMS: dict[str, Callable[[], Any]] = {
    "plain": lambda: DataLoader(Stream(), BATCH),
    "nested": lambda: DataLoader(ChainDataset([Stream()]), BATCH),
    "persistent workers": lambda: DataLoader(
        Stream(), BATCH, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    ),
}


@pytest.mark.parametrize("kind", STREAMS)
def test_a_stream_is_reshuffled_and_resumes_within_a_later_epoch(kind: str) -> None:
    first, second = (ResumableLoader(STREAMS[kind](), passes=None) for _ in range(2))
    batches = iter(first)
    seen = take(batches, 4)
    second.load_state_dict(json.loads(json.dumps(first.state_dict())))
    assert seen + take(second, 5) == shuffle_rows(0) + shuffle_rows(1) + shuffle_rows(2)


@pytest.mark.long
def test_a_shuffling_loader_with_persistent_workers_resumes_within_a_later_epoch() -> None:
    def make_loader() -> Any:
        options: dict[str, Any] = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
        return ResumableLoader(DataLoader(range(ROWS), BATCH, shuffle=True, **options), passes=None)

    first, second = make_loader(), make_loader()
    batches = iter(first)
    take(batches, 4)
    second.load_state_dict(json.loads(json.dumps(first.state_dict())))
    with torch.random.fork_rng(devices=[]):
        expected = take(batches, 5)
    assert take(second, 5) == expected


@pytest.mark.long
def test_hf_iterable_dataset_order_matches_a_manual_set_epoch_loop() -> None:
    datasets = pytest.importorskip("datasets")

    def make_loader() -> Any:
        stream = datasets.Dataset.from_dict({"number": list(range(ROWS))}).to_iterable_dataset(num_shards=4)
        return DataLoader(stream.shuffle(seed=1, buffer_size=4), BATCH)

    plain, expected = make_loader(), []
    for epoch in range(3):
        plain.dataset.set_epoch(epoch)
        expected += [batch["number"].tolist() for batch in plain]
    assert expected[:3] != expected[3:6]
    assert [batch["number"].tolist() for batch in ResumableLoader(make_loader(), passes=3)] == expected


@pytest.mark.parametrize("offset", [None, 10])
def test_manual_set_epoch_is_not_overridden(tmp_path: Path, offset: int | None) -> None:
    model, loader, seen = Net(0.0), STREAMS["plain"](), []
    with Kit(open_alone(tmp_path), model, torch.optim.SGD(model.parameters(), lr=0.1), config()) as kit:
        for epoch in kit.epochs(3):
            if offset is not None:
                loader.dataset.set_epoch(offset + epoch)
            seen.append(take(kit.batches(loader), ROWS))
    assert seen == [shuffle_rows((offset or 0) + epoch) for epoch in range(3)]


def make_accelerate_loader(data: Any, ranks: int, rank: int) -> Any:
    module = pytest.importorskip("accelerate.data_loader")
    return DataLoader(data, batch_sampler=module.BatchSamplerShard(BatchSampler(data, 2, False), ranks, rank))


PADDED: dict[str, Callable[[Any, int, int], Any]] = {
    "sampler": lambda data, *place: DataLoader(data, 2, sampler=DistributedSampler(data, *place)),
    "drop_last": lambda data, *place: DataLoader(data, 1, sampler=DistributedSampler(data, *place), drop_last=True),
    "unbatched": lambda data, *place: DataLoader(data, None, sampler=DistributedSampler(data, *place)),
    "batch sampler": lambda data, *place: DataLoader(
        data, batch_sampler=BatchSampler(DistributedSampler(data, *place), 3, False)
    ),
    "batches as samples": lambda data, *place: DataLoader(
        data, None, sampler=BatchSampler(DistributedSampler(data, *place), 3, False)
    ),
    "accelerate": make_accelerate_loader,
}


@pytest.mark.parametrize("kind", PADDED)
def test_without_padding_yields_each_sample_once_and_restores_the_loader(kind: str) -> None:
    for rows, ranks in itertools.product((1, 2, 7, 12, 13), (1, 2, 3, 4)):
        seen = []
        for rank in range(ranks):
            loader = PADDED[kind](torch.arange(rows), ranks, rank)
            before = [batch.tolist() for batch in loader]
            with without_padding(loader) as unpadded:
                seen += [number for batch in unpadded for number in batch.reshape(-1).tolist()]
            assert [batch.tolist() for batch in loader] == before
        assert sorted(seen) == list(range(rows)), (rows, ranks)


def validate(context: Context, folder: Path) -> tuple[float, float]:
    """Return the loss that `kit.evaluate` finds with a `DistributedSampler`, and the exact loss over the dataset."""
    torch.manual_seed(1)
    model, data = Net(0.0, norm=False), samples(21)
    with Kit(open_rank(context, folder), model, torch.optim.SGD(model.parameters(), lr=0.1), config()) as kit:
        loader = DataLoader(data, 5, sampler=DistributedSampler(data, kit.world_size, kit.rank))
        return kit.evaluate(loader, loss_fn)["loss"], loss_fn(model, data.tensors).item()


def test_distributed_validation_loss_counts_each_sample_once(pool: Pool, tmp_path: Path) -> None:
    for found, expected in pool.run(validate, 2, tmp_path):
        assert found == pytest.approx(expected, rel=1e-6)
