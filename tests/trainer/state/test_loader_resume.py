"""A resumed loop gets the samples of an uninterrupted one, however they are shuffled."""

from __future__ import annotations

import json
import multiprocessing
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from trainingkit.trainer.state.data_position import DataPosition, _convert_to_world_size
from trainingkit.trainer.state.phases import PhaseClock
from trainingkit.trainer.state.rng import random_state, seed_all, set_random_state

EPOCHS, LENGTH = 3, 4
STOPS = (1, 3, 4, 6, 8, 11)
DATA: Any = TensorDataset(torch.arange(4 * LENGTH))


def make_generator(seed: int = 3) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


class NumpySampler:
    """A sampler with a NumPy generator that does not subclass `Sampler`."""

    def __init__(self) -> None:
        self.rng = np.random.default_rng(3)

    def __iter__(self) -> Iterator[int]:
        yield from self.rng.permutation(len(DATA)).tolist()

    def __len__(self) -> int:
        return len(DATA)


class Stream(IterableDataset[Any]):
    """Shuffles with Python's generator and NumPy's legacy one."""

    def __init__(self) -> None:
        self.rng, self.old = random.Random(3), np.random.RandomState(3)

    def __iter__(self) -> Iterator[int]:
        order = list(range(len(DATA)))
        self.rng.shuffle(order)
        self.old.shuffle(order)
        yield from order


class StatefulLoader:
    """A stateful loader with a tensor in its state, like torchdata's. The loop must save its generator."""

    def __init__(self) -> None:
        self.generator = make_generator()
        self.order, self.at = torch.empty(0, dtype=torch.int64), 0

    def __iter__(self) -> Iterator[Any]:
        if self.at == 0:
            self.order = torch.randperm(4 * LENGTH, generator=self.generator)
        while self.at < LENGTH:
            self.at += 1
            yield self.order[4 * (self.at - 1) : 4 * self.at]
        self.at = 0

    def state_dict(self) -> dict[str, Any]:
        return {"order": self.order, "at": self.at}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.order, self.at = state_dict["order"], state_dict["at"]


def loader(**options: Any) -> DataLoader[Any]:
    return DataLoader(DATA, batch_size=4, **options)


KINDS: dict[str, Callable[[], Any]] = {
    "global": lambda: loader(shuffle=True),
    "loader": lambda: loader(shuffle=True, generator=make_generator()),
    "sampler": lambda: loader(
        sampler=RandomSampler(DATA, replacement=True, num_samples=16, generator=make_generator())
    ),
    "weighted": lambda: loader(sampler=WeightedRandomSampler([1.0, 2.0] * 8, 16, generator=make_generator())),
    "subset": lambda: loader(sampler=SubsetRandomSampler(range(16), generator=make_generator())),
    "numpy": lambda: loader(sampler=NumpySampler()),
    "distributed": lambda: loader(sampler=DistributedSampler(DATA, 1, 0, seed=3)),
    "batch sampler": lambda: DataLoader(DATA, batch_sampler=BatchSampler(DistributedSampler(DATA, 1, 0), 4, False)),
    "iterable": lambda: DataLoader(Stream(), batch_size=4),
    "workers": lambda: loader(shuffle=True, generator=make_generator(), num_workers=1),
    "stateful": StatefulLoader,
}


def iterate(make: Callable[[], Any], stop: int, saved: Any, *, each: bool = False, reseeds: bool = False) -> Any:
    """Return the batches from the start, or from `saved`, up to `stop`, and the state that a snapshot stores."""
    seed_all(1)
    kept, generators = saved or (None, None)
    if generators is not None:
        set_random_state(generators)
    said: list[str] = []
    passes = DataPosition(
        endless=False,
        min_over_ranks=int,
        clock=PhaseClock(),
        ranks=1,
        notify=lambda event, text: said.append(text),
    )
    if kept is not None:
        passes.load_state_dict(kept)
    seen: list[Any] = []
    data = make()
    for epoch in passes.epochs(EPOCHS, lambda: len(seen) == stop):
        data = make() if each else data
        if reseeds:
            data.generator.manual_seed(epoch)
        for batch in passes.batches(data, lambda: len(seen) == stop):
            torch.rand(2)  # as dropout draws
            seen.append(torch.as_tensor(batch[0] if isinstance(batch, list) else batch).tolist())
    return seen, json.loads(json.dumps((passes.state_dict(), random_state()))), said


@pytest.mark.parametrize("kind", KINDS)
def test_resumed_loader_keeps_the_sample_order(kind: str) -> None:
    multiprocessing.set_forkserver_preload([__name__])  # Each loader worker would otherwise import PyTorch again.
    whole, _, _ = iterate(KINDS[kind], -1, None)
    assert len(whole) == EPOCHS * LENGTH and whole[:LENGTH] != whole[LENGTH : 2 * LENGTH]
    for stop in STOPS if kind != "workers" else (6,):
        first, saved, _ = iterate(KINDS[kind], stop, None)
        rest, _, said = iterate(KINDS[kind], -1, saved)
        assert (first + rest, said) == (whole, [])


@pytest.mark.parametrize("how", [{"reseeds": True}, {"each": True}, {"each": True, "reseeds": True}])
def test_resume_supports_a_generator_seeded_per_epoch(how: dict[str, bool]) -> None:
    whole, _, _ = iterate(KINDS["loader"], -1, None, **how)
    for stop in STOPS:
        if how == {"each": True} and stop == LENGTH:
            continue  # nothing shows yet that the second epoch begins with a fresh one
        first, saved, _ = iterate(KINDS["loader"], stop, None, **how)
        assert first + iterate(KINDS["loader"], -1, saved, **how)[0] == whole


class Unseeded(Dataset[int]):
    """Shuffles its samples with an unseeded generator, so that a resume cannot reproduce the order."""

    def __init__(self) -> None:
        self.order = np.random.default_rng().permutation(len(DATA)).tolist()

    def __len__(self) -> int:
        return len(self.order)

    def __getitem__(self, index: int) -> int:
        return self.order[index]


def test_unreproducible_sample_order_is_reported() -> None:
    def make_unseeded_loader() -> Any:
        return DataLoader(Unseeded(), batch_size=4)

    _, saved, _ = iterate(make_unseeded_loader, 3, None)
    _, _, said = iterate(make_unseeded_loader, -1, saved)
    assert len(said) == 1 and "may be repeated or skipped: the loader now yields a different batch" in said[0]
    _, saved, _ = iterate(KINDS["loader"], 3, None)
    del saved[0]["loader_random"]  # as an earlier version kept it
    _, _, said = iterate(KINDS["loader"], -1, saved)
    assert len(said) == 1 and "does not hold the state of the loader's own random generator" in said[0]


def test_batch_sampler_continues_at_the_first_unseen_sample_with_fewer_ranks() -> None:
    data = list(range(48))
    for size in (2, 4):
        loader = DataLoader(data, batch_sampler=BatchSampler(DistributedSampler(data, 1, 0, False), size, False))
        state, warning = _convert_to_world_size({"ranks": 2, "batches": 3, "batch_size": 2}, loader, 1)
        assert list(loader)[state["batches"]][0] == 12
        assert warning is None
