"""In a large job, a rank deals only within its group, and fits only its own speed."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import pytest

from support.work import count_calls
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance import deal_groups, split_policy, timing_slots
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit, deal, too_long
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.global_loader import GlobalLoader

LENGTHS = np.random.default_rng(0).lognormal(5.5, 0.5, 20_000).clip(8, 1024).astype(int).tolist()


class Chats:
    """Samples of unequal lengths, whose only token is their index."""

    def __len__(self) -> int:
        return len(LENGTHS)

    def sample_size(self, index: int) -> tuple[int, int]:
        return LENGTHS[index], LENGTHS[index] // 2

    def sample(self, index: int) -> dict[str, np.ndarray]:
        return {"input_ids": np.array([index])}


def make_loader(rank: int, ranks: int, samples: int) -> GlobalLoader:
    options: dict[str, Any] = {"seed": 0, "threads": 0, "rank": rank, "world_size": ranks}
    return GlobalLoader(Chats(), samples=samples, cost_model=CostModel(), limit=MicroBatchLimit(), **options)


def next_indices(loader: GlobalLoader) -> list[int]:
    return [int(sample["input_ids"][0]) for sample in next(loader).samples]


def test_deals_of_few_ranks_are_reproducible() -> None:
    deals = []
    for ranks in (2, 3, 8, 32):
        lengths = [8 + 7919 * number * number % 1009 for number in range(5 * ranks)]
        speeds = [Speed(1.0 + rank % 3 / 4, fixed_s=rank % 2) for rank in range(ranks)]
        limits = [600 if rank % 2 else 2000 for rank in range(ranks)]
        deals += [deal(lengths, speeds), deal(lengths, speeds, {1}, excluded=too_long(lengths, limits))]
    assert zlib.crc32(str(deals).encode()) == 1429012629


@pytest.mark.parametrize("samples", [1, 40, 400])
def test_groups_train_on_each_sample_once_and_respect_length_limits(samples: int) -> None:
    ranks = 40
    longest = [1024 if rank == 7 else 500 for rank in range(ranks)]  # Only one group has room for long samples.
    shares = []
    for rank in range(ranks):
        loader = make_loader(rank, ranks, samples)
        loader.limit_lengths(longest)
        shares.append(next_indices(loader))
    assert sorted(itertools.chain(*shares)) == sorted(next_indices(make_loader(0, 1, samples)))
    assert all(LENGTHS[index] <= limit for share, limit in zip(shares, longest, strict=True) for index in share)


def test_groups_get_samples_by_speed_and_required_ranks_get_one() -> None:
    ranks = 40
    speeds = [Speed(1000.0), *[Speed(2.0)] * 19, *[Speed(1.0)] * 20]
    seconds = []
    for rank in range(ranks):
        loader = make_loader(rank, ranks, 8 * ranks)
        loader.deal_by(speeds, frozenset({0}))
        seconds.append([speeds[rank].sample_s * LENGTHS[index] for index in next_indices(loader)])
    assert len(seconds[0]) == 1
    ends = list(map(sum, seconds[1:]))
    assert max(ends) < 1.1 * np.mean(ends)


def test_groups_evaluate_each_sample_once() -> None:
    ranks = 33
    loader = make_loader(0, ranks, ranks)
    batches = [each for rank in range(ranks) for each in loader.eval_batches(Chats(), rank, [Speed(1.0)] * ranks, 100)]
    indices = [int(index) for batch in batches for index in batch["input_ids"].flatten()]
    assert len(indices) == len(set(indices)) == 100


def count_step_calls(ranks: int) -> tuple[int, int]:
    """Return the calls of one step's deal and bookkeeping on the last rank, and the width of its timings."""
    loader = make_loader(ranks - 1, ranks, 8 * ranks)
    dealer = Dealer("auto", rank=ranks - 1, ranks=ranks, may_idle=range(ranks))
    dealer.wrap_loader(loader)

    def step(number: int) -> None:
        next(loader)
        dealer.record_step(number, {"backward": 1.0}, dealer.control_values(), left=None)

    step(1)
    return count_calls(lambda: step(2))[1], dealer.width - ranks


def test_calls_and_timings_of_a_step_do_not_grow_with_the_ranks() -> None:
    (few_calls, few_values), (many_calls, many_values) = count_step_calls(128), count_step_calls(2048)
    assert many_calls < 1.2 * few_calls and many_values == few_values


@pytest.fixture
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make seven ranks a large job, with three groups and three turns."""
    monkeypatch.setattr(deal_groups, "MAX_GROUP_RANKS", 3)
    monkeypatch.setattr(split_policy, "MAX_GROUP_RANKS", 3)
    monkeypatch.setattr(timing_slots, "MAX_SENDERS", 3)


def simulate(balancers: Sequence[Any], work: Callable[[int], float], steps: range, slowdown: float) -> list[Any]:
    """Take steps in which the last rank is slower, and return the changes, on which all ranks must agree."""
    changes = []
    for step in steps:
        sums = np.sum([each.control_values() for each in balancers], axis=0).tolist()
        seconds = [work(rank) for rank in range(len(balancers))]
        seconds[-1] *= slowdown
        results = {
            each.record_step(step, {"backward": seconds[rank], "update": 0.01}, sums, left=None)
            for rank, each in enumerate(balancers)
        }
        assert len(results) == 1
        changes += filter(None, results)
    return changes


def make_balancers(ranks: int) -> tuple[list[Dealer], list[Loader]]:
    loaders = [Loader(Chats(), batch_size=8, seed=0, rank=rank, world_size=ranks, threads=0) for rank in range(ranks)]
    balancers = [
        Dealer("auto", rank=rank, ranks=ranks, may_idle=range(ranks), by_length=False) for rank in range(ranks)
    ]
    for balancer, loader in zip(balancers, loaders, strict=True):
        balancer.wrap_loader(loader)
    return balancers, loaders


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize(("slowdown", "share"), [(4.0, 2), (100.0, 0)])
def test_ranks_that_take_turns_relieve_a_slow_rank_until_it_recovers(slowdown: float, share: int) -> None:
    balancers, loaders = make_balancers(7)
    assert len(simulate(balancers, lambda rank: loaders[rank].counts[rank], range(1, 16), slowdown)) == 1
    assert {loader.counts[-1] for loader in loaders} == {share}
    if share:
        simulate(balancers, lambda rank: loaders[rank].counts[rank], range(16, 50), 1.0)
        assert loaders[0].counts == (8,) * 7


@pytest.mark.usefixtures("small_limits")
def test_rank_that_runs_out_of_memory_does_not_wait_for_its_turn() -> None:
    balancers, loaders = make_balancers(7)
    assert not simulate(balancers, lambda rank: 8.0, range(3, 4), 1.0)
    assert balancers[6].pass_on(tokens=0)
    (change,) = simulate(balancers, lambda rank: 8.0, range(4, 5), 1.0)
    assert change.counts[6] == 4 and loaders[0].counts == change.counts


@pytest.mark.usefixtures("small_limits")
def test_dealers_that_take_turns_agree_on_the_speeds() -> None:
    loaders = [make_loader(rank, 7, 56) for rank in range(7)]
    dealers = [Dealer("auto", rank=rank, ranks=7, may_idle=range(7)) for rank in range(7)]
    for dealer, loader in zip(dealers, loaders, strict=True):
        dealer.wrap_loader(loader)
    assert simulate(dealers, lambda rank: next(loaders[rank]).work.samples, range(1, 16), 3.0)
    (speeds,) = {dealer.speeds for dealer in dealers}
    assert [each.sample_s for each in speeds] == pytest.approx([1.0] * 6 + [3.0], rel=0.05)
