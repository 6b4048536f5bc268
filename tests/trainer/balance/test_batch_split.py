"""Batches are split optimally by speed, and the split follows changes in speed."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.balance_runs import Words
from trainingkit.config.sections import read_balance
from trainingkit.data.loader import Loader
from trainingkit.trainer.balance.batch_split import Speed, ideal_step_seconds, split_batch, step_s
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.split_policy import WARMUP_STEPS

speeds = st.builds(Speed, sample_s=st.floats(0.001, 1.0), fixed_s=st.floats(0.0, 2.0))


@settings(deadline=None, max_examples=100)
@given(several=st.lists(speeds, min_size=1, max_size=4), more=st.integers(0, 7))
def test_split_minimizes_step_time(several: list[Speed], more: int) -> None:
    samples = len(several) + more
    found = split_batch(samples, several)
    assert sum(found) == samples and min(found) >= 1
    others = [counts for counts in itertools.product(range(1, more + 2), repeat=len(several)) if sum(counts) == samples]
    assert step_s(found, several) <= min(step_s(counts, several) for counts in others) * (1 + 1e-9)
    assert ideal_step_seconds(samples, several) <= step_s(found, several) * (1 + 1e-9)


@settings(deadline=None, max_examples=50)
@given(several=st.lists(speeds, min_size=2, max_size=5), samples=st.integers(5, 300), data=st.data())
def test_split_respects_feasible_memory_limits(several: list[Speed], samples: int, data: st.DataObject) -> None:
    most = data.draw(st.lists(st.integers(1, samples), min_size=len(several), max_size=len(several)))
    found = split_batch(samples, several, most)
    assert sum(found) == samples and min(found) >= 1
    if sum(most) >= samples:
        assert all(count <= limit for count, limit in zip(found, most, strict=True))


@settings(deadline=None, max_examples=100)
@given(several=st.lists(speeds, min_size=2, max_size=4), more=st.integers(0, 5), data=st.data())
def test_no_other_split_with_idle_ranks_finishes_earlier(several: list[Speed], more: int, data: st.DataObject) -> None:
    samples, optional = len(several) + more, data.draw(st.sets(st.integers(0, len(several) - 1)))
    found = split_batch(samples, several, optional=optional)
    assert sum(found) == samples and all(count or rank in optional for rank, count in enumerate(found))
    choices = [range(0 if rank in optional else 1, samples + 1) for rank in range(len(several))]
    others = [counts for counts in itertools.product(*choices) if sum(counts) == samples]
    assert step_s(found, several) <= min(step_s(counts, several) for counts in others) * (1 + 1e-9)


class Machines:
    """Simulates ranks whose `Dealer`s deal by count. `speed(rank, step)` is in samples per second.

    Attributes:
        moves: The new batch sizes, by the step after which they changed.
    """

    def __init__(self, speed: Callable[[int, int], float], *, ranks: int = 4, batch: int = 32, noise: float = 0.02):
        self.counts = (batch // ranks,) * ranks
        self.moves: dict[int, tuple[int, ...]] = {}
        self.stragglers: list[int] = []
        self.spent_s = 0.0
        self._speed = speed
        self._noise = noise
        self._random = random.Random(5)

    def run(
        self,
        steps: int,
        *,
        update_s: float = 0.02,
        update: float = 0.0,
        may_idle: bool = False,
        fitting: int | None = None,
    ) -> None:
        """Simulate steps. An update takes `update_s` plus `update` samples' time, and `fitting` samples fit a rank."""
        ranks = len(self.counts)
        loaders = [Loader(Words(), self.counts[0], 0, rank, ranks, threads=0) for rank in range(ranks)]
        dealers = []
        for rank, loader in enumerate(loaders):
            growth = None if fitting is None else lambda rank=rank: (fitting + 0.5) / self.counts[rank]
            idle = range(ranks if may_idle else 0)
            dealers.append(Dealer("auto", rank=rank, ranks=ranks, may_idle=idle, by_length=False, batch_growth=growth))
            dealers[rank].wrap_loader(loader)
        for step in range(1, steps + 1):
            sums = np.sum([dealer.control_values() for dealer in dealers], axis=0).tolist()
            seconds = []
            for rank, count in enumerate(self.counts):
                sample_s = 1 / self._speed(rank, step) * (1 + self._noise * abs(self._random.gauss(0, 1)))
                passes_s = (count + 0.5) * sample_s if count else 0.0
                phases = {"backward": passes_s, "update": update_s + update * sample_s}
                seconds.append(sum(phases.values()))
                dealers[rank].record_step(step, phases, sums, left=steps - step)
            self.spent_s += max(seconds)
            self.stragglers += [dealers[0].straggler.rank] if dealers[0].straggler else []
            (counts,) = {loader.counts for loader in loaders}
            if counts != self.counts:
                self.moves[step] = self.counts = counts


def test_unequal_machines_are_balanced_within_ten_steps() -> None:
    machines = Machines(lambda rank, step: 10.0 if rank == 3 else 40.0)
    machines.run(100)
    assert min(machines.moves) <= WARMUP_STEPS + 8 and len(machines.moves) <= 2
    assert machines.counts == (10, 10, 10, 2)


def test_batches_are_rebalanced_within_ten_steps_of_a_speed_change() -> None:
    """Rank 0 slows down, rank 3 recovers."""
    machines = Machines(lambda rank, step: 10.0 if rank == (3 if step <= 60 else 0) else 40.0)
    machines.run(120)
    after = [step for step in machines.moves if step > 60]
    assert min(after) <= 69 and len(machines.moves) <= 5
    assert machines.counts == (2, 10, 10, 10)


@pytest.mark.parametrize("noise", [0.0, 0.02, 0.2])
def test_equal_machines_are_not_rebalanced(noise: float) -> None:
    machines = Machines(lambda rank, step: 40.0, noise=noise)
    machines.run(300)
    assert machines.moves == {}


def test_shares_are_stable_under_ten_percent_timing_noise() -> None:
    machines = Machines(lambda rank, step: 10.0 if rank == 3 else 40.0, noise=0.1)
    machines.run(200)
    assert len(machines.moves) <= 4
    assert max(machines.counts[:3]) <= 11 and machines.counts[3] in (2, 3)


def test_transient_straggler_causes_no_rebalancing() -> None:
    machines = Machines(lambda rank, step: 8.0 if rank == 1 and step % 50 in (20, 21) else 40.0)
    machines.run(300)
    assert machines.moves == {}


@pytest.mark.long
def test_very_slow_rank_gets_no_samples_and_is_rechecked_with_little_overhead() -> None:
    machines = Machines(lambda rank, step: 1.0 if rank == 3 else 40.0)
    machines.run(6000, update=0.1, may_idle=True)
    first, trial, again, *_ = (size for size, _ in itertools.groupby(each[3] for each in machines.moves.values()))
    assert (first, trial, again) == (0, 1, 0)
    without = Machines(lambda rank, step: 40.0, ranks=3, batch=33)
    without.run(6000, update=0.1)
    assert machines.spent_s < 1.07 * without.spent_s, "2% for trials, and 4% for the steps before the first change"


@pytest.mark.parametrize(("update", "within"), [(0.2, 30), (0.0, 1300)])
def test_idle_rank_regains_an_equal_batch_share_after_recovery(update: float, within: int) -> None:
    """A faster update reveals the recovery at once. Otherwise the next trial does."""
    machines = Machines(lambda rank, step: 1.0 if rank == 3 and step <= 50 else 40.0)
    machines.run(50 + within, update=update, may_idle=True)
    assert [size for size, _ in itertools.groupby(each[3] for each in machines.moves.values())][:2] == [0, 1]
    assert machines.counts == (8, 8, 8, 8)


def test_moderately_slow_rank_always_gets_samples() -> None:
    machines = Machines(lambda rank, step: 10.0 if rank == 3 else 40.0, noise=0.1)
    machines.run(200, may_idle=True)
    assert all(min(counts) > 0 for counts in machines.moves.values())


@pytest.mark.parametrize(("may_idle", "update", "count"), [(False, 0.0, 1), (True, 2.0, 0)])
def test_balancer_reports_when_removing_a_rank_would_be_faster(may_idle: bool, update: float, count: int) -> None:
    machines = Machines(lambda rank, step: 1.0 if rank == 3 else 40.0)
    machines.run(60, update=update, may_idle=may_idle)
    assert machines.counts[3] == count and machines.stragglers == [3]


@pytest.mark.parametrize("fitting", [8, 9, 11])
def test_batch_shares_respect_per_rank_memory_limits(fitting: int) -> None:
    """By speed alone, rank 3 would take 18 samples."""
    machines = Machines(lambda rank, step: 40.0 if rank == 3 else 10.0)
    machines.run(40, fitting=fitting)
    assert machines.counts[3] == fitting and all(max(counts) <= fitting for counts in machines.moves.values())


def test_rebalancing_must_repay_its_cost() -> None:
    machines = Machines(lambda rank, step: 1e4 if rank == 3 else 4e4)
    machines.run(30, update_s=0.0)
    assert machines.moves == {}


@pytest.mark.parametrize("wrong", [[], [1, 0], [1, -2], ["a"], [True, 1], "even", 3, [float("inf")]])
def test_invalid_balance_setting_is_refused(wrong: object) -> None:
    with pytest.raises(ValueError, match="relative share"):
        read_balance(wrong)
