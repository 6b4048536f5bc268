"""Hosts that stream are balanced over several steps, although the ranks of each host wait for each other."""

from __future__ import annotations

import contextlib
import itertools
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.balance_runs import Sentences, Words
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import CostModel, Hosts, MicroBatchLimit, deal, too_long
from trainingkit.trainer.balance.global_loader import GlobalLoader

STEPS = 15
TWO_AND_ONE = ((0, 1), (2,))


def read_steps(source: Any, rank: int, ranks: int, hosts: Hosts, first: int = 0) -> list[list[list[int]]]:
    """Return the tokens of a rank's samples in each step from `first` on, which is when streaming begins."""
    options: dict[str, Any] = {"seed": 3, "rank": rank, "world_size": ranks, "threads": 0}
    loader = GlobalLoader(source, samples=16, cost_model=CostModel(), limit=MicroBatchLimit(), **options)
    with contextlib.closing(loader):
        for _ in range(first):
            next(loader)
        loader.set_streaming_hosts(hosts)
        return [[sample["input_ids"].tolist() for sample in next(loader).samples] for _ in range(first, STEPS)]


@pytest.mark.parametrize("hosts", [TWO_AND_ONE, ((0,), (1, 2))])
def test_three_equal_ranks_never_idle_and_stay_close(hosts: Hosts) -> None:
    counts = np.array([list(map(len, read_steps(Words(), rank, 3, hosts))) for rank in range(3)])
    first, second = (counts[list(host)].max(axis=0).cumsum() for host in hosts)
    assert first[-1] == second[-1] == STEPS * 16 / 3
    assert abs(first - second).max() <= 2


@pytest.mark.parametrize("source", [Words(), Sentences()])
def test_steps_keep_their_samples_and_depend_only_on_the_position(source: Any) -> None:
    by_rank = [read_steps(source, rank, 3, TWO_AND_ONE) for rank in range(3)]
    for whole, *shares in zip(read_steps(source, 0, 1, ()), *by_rank, strict=True):
        assert sorted(itertools.chain(*shares)) == sorted(whole)
    assert read_steps(source, 2, 3, TWO_AND_ONE, first=5) == by_rank[2][5:]


@given(st.lists(st.integers(1, 9), min_size=1, max_size=16), st.integers(1, 9))
def test_waiting_rank_gets_no_sample_that_is_too_long(lengths: list[int], limit: int) -> None:
    shares = deal(lengths, [Speed(1.0)] * 3, excluded=too_long(lengths, [9, limit, 9]), hosts=TWO_AND_ONE)
    assert sorted(itertools.chain(*shares)) == list(range(len(lengths)))
    assert all(lengths[sample] <= limit for sample in shares[1])
