"""Process groups connect under our names, and accept a new timeout."""

from __future__ import annotations

import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from ranks import Context, Pool
from trainingkit.cluster.groups import connecting_within, new_group
from trainingkit.compat.distributed import set_group_timeout
from trainingkit.core.errors import PeerLost


def sum_in_pairs(context: Context) -> list[float]:
    """All-reduce in overlapping groups while PyTorch would name them differently on each rank."""
    sums = []
    with mock.patch.object(distributed_c10d, "_hash_ranks_to_str", lambda ranks: f"rank{context.rank}"):
        for pair in ([0, 1], [1, 2], [0, 1], [0, 1, 2]):
            if context.rank in pair:
                total, group = torch.tensor([float(context.rank)]), new_group(pair, 20.0)
                dist.all_reduce(total, group=group)
                dist.destroy_process_group(group)
                sums.append(total.item())
    return sums


def test_groups_connect_regardless_of_pytorch_group_naming(pool: Pool) -> None:
    assert pool.run(sum_in_pairs, 3) == [[1, 1, 3], [1, 3, 1, 3], [3, 3]]


def connect_without_the_peer(context: Context) -> None:
    if context.rank == 0:
        with pytest.raises(PeerLost, match="could not connect"), connecting_within(0.05):
            new_group(range(2), 600.0)
    dist.barrier(group=context.group)


def test_a_group_that_does_not_form_after_a_change_counts_as_a_lost_peer(pool: Pool) -> None:
    pool.run(connect_without_the_peer, 2)


def wait_for_an_absent_rank(context: Context) -> str:
    group, message = new_group(range(2), 600.0), ""
    with warnings.catch_warnings(action="error"):
        set_group_timeout(group, 0.05)
    if context.rank == 0:
        with pytest.raises(RuntimeError) as caught:
            dist.all_reduce(torch.zeros(1), group=group)
        message = str(caught.value)
    dist.barrier(group=context.group)
    return message


def test_a_new_timeout_applies_without_a_warning(pool: Pool) -> None:
    assert "Timed out waiting 50ms" in pool.run(wait_for_an_absent_rank, 2)[0]
