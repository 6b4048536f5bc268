"""Rendezvous finds exactly the live ranks, despite stale keys in the store."""

from __future__ import annotations

import dataclasses
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
from torch._C._distributed_c10d import HashStore, PrefixStore, Store

from support.clocks import ManualTime
from support.ports import reserve_port
from trainingkit.cluster.rank import ALONE, Place
from trainingkit.cluster.rendezvous import JoinedRanks, find_ranks, join_round, joined_before
from trainingkit.core.errors import ClusterError


class MissingRanks(Exception):
    """Carries the missing ranks."""


def run_round(store: Store, size: int, *, absent: int | None = None, deadline_s: float = 20.0) -> list[str | list[int]]:
    """Run a rendezvous. Return, for each rank, the round's name or the list of missing ranks."""
    found: list[str | list[int]] = [""] * size

    def run(rank: int) -> None:
        try:
            found[rank] = join_round(store, rank, size, deadline_s=deadline_s, missing=MissingRanks)
        except MissingRanks as error:
            found[rank] = error.args[0]

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(size) if rank != absent]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found


def run_round_without(store: Store, size: int, absent: int) -> list[str | list[int]]:
    """Run a round that times out. Its clock advances only while all ranks that are present sleep."""
    clock = ManualTime()
    asleep = threading.Barrier(size - 1, action=lambda: clock.sleep(0.05))
    lockstep = SimpleNamespace(monotonic=clock.monotonic, sleep=lambda _seconds: asleep.wait(60))
    with mock.patch("trainingkit.cluster.rendezvous.time", lockstep):
        return run_round(store, size, absent=absent, deadline_s=0.3)


def test_rounds_in_a_persistent_store_get_unique_names() -> None:
    store = HashStore()
    names = [run_round(store, size) for size in (4, 2, 3, 3, 1, 4)]
    assert all(len(set(map(str, each))) == 1 for each in names)
    assert len({str(each[0]) for each in names}) == len(names)


def test_missing_ranks_are_named() -> None:
    assert run_round_without(HashStore(), 3, absent=1)[::2] == [[1], [1]]
    assert run_round_without(HashStore(), 2, absent=0)[1] == [0]


def test_stale_keys_of_a_dead_rank_are_ignored() -> None:
    """The store has rank 2's keys from the previous round, and the new rank 2 never arrives."""
    store = HashStore()
    assert len(set(map(str, run_round(store, 3)))) == 1
    assert run_round_without(store, 3, absent=2)[:2] == [[2], [2]]


def test_a_rank_that_comes_late_is_waited_for() -> None:
    """Rank 0 starts the round with the dead rank's token before its replacement writes a new one."""
    store = HashStore()
    run_round(store, 2)
    old = store.get("roll")
    names: dict[int, str] = {}

    def join(rank: int) -> None:
        names[rank] = join_round(store, rank, 2, deadline_s=20.0, missing=MissingRanks)

    first = threading.Thread(target=join, args=(0,))
    first.start()
    while store.get("roll") == old:
        threading.Event().wait(0.001)
    stale = store.get("roll")
    join(1)
    first.join()
    assert names[0] == names[1] and names[0] not in old.decode() + stale.decode()


@pytest.mark.parametrize("kept", [True, False])
def test_job_values_survive_a_restart_only_in_a_persistent_store(kept: bool) -> None:
    job = HashStore() if kept else None
    found = [
        JoinedRanks(None, PrefixStore("round", HashStore()), 0, job).share_across_restarts("run/0", value)  # type: ignore[arg-type]
        for value in ("first", "second")
    ]
    assert found == ["first", "first" if kept else "second"]


def test_restartable_job_without_a_persistent_store_counts_as_restarted() -> None:
    assert not joined_before(ALONE, join_s=1.0)
    for most in (0, 3):
        place = Place(0, 2, 0, 2, "torchrun", max_restarts=most)
        assert joined_before(place, join_s=1.0) == (most > 0)


def test_a_rank_of_another_job_is_refused_at_once() -> None:
    port = reserve_port()
    first = Place(0, 2, 0, 2, "srun", master_port=port, job="slurm 7.0")
    other = dataclasses.replace(first, rank=1, job="slurm 7.1")
    own = dataclasses.replace(first, rank=1)
    found: dict[int, object] = {}
    leader = threading.Thread(target=lambda: found.update({0: find_ranks(first, join_s=20.0)}))
    leader.start()
    with pytest.raises(ClusterError, match="Another job is using") as caught:
        find_ranks(other, join_s=20.0)
    assert "slurm 7.0 of 2 ranks" in str(caught.value)
    assert find_ranks(own, join_s=20.0)
    leader.join()
    assert found[0]
