"""Process groups on Gloo backends that were connected together."""

import itertools

import pytest
import torch
import torch.distributed as dist

from trainingkit.cluster import groups
from trainingkit.cluster.gloo_batch import GlooBatch
from trainingkit.compat.distributed import default_store
from trainingkit.core.errors import PeerLost


def connect_together(context):
    """All-reduce in two batch-connected groups and a plain one. Return the sums, exchange count and new key count."""
    exchanges, store, own = itertools.count(), context.store, context.rank

    def all_gather(text):  # The process keeps its latest batch, which must not keep this job's process group.
        number = next(exchanges)
        store.set(f"{number}/{own}", text)
        return [store.get(f"{number}/{rank}").decode() for rank in range(3)]

    with groups.connecting_within(60):
        groups.use_connected(GlooBatch(2, context.rank, 3, all_gather, timeout_s=60))
        dist.barrier()
        keys_before = default_store().num_keys()
        created = [groups.new_group(range(3), 60) for _ in range(2)]
        new_keys = default_store().num_keys() - keys_before
        dist.barrier()
        created.append(groups.new_group(range(3), 60))  # the batch is used up
    values = [torch.tensor([10**number * (context.rank + 1)]) for number in range(3)]
    pairs = list(zip(values, created, strict=True))
    order = pairs[context.rank :] + pairs[: context.rank]  # which works only if the groups are independent
    for work in [dist.all_reduce(value, group=group, async_op=True) for value, group in order]:
        work.wait()
    dist.barrier()
    groups.close_groups()
    return [int(value) for value in values], next(exchanges), new_keys


def test_batched_gloo_groups_are_independent_and_share_one_rendezvous(pool):
    assert pool.run(connect_together, 3) == [([6, 60, 600], 1, 0)] * 3


def test_failed_rendezvous_fails_all_batched_gloo_backends():
    def all_gather(_text):
        raise PeerLost("A member was lost.")

    batch = GlooBatch(3, 0, 2, all_gather, timeout_s=60)
    assert all(each.exception(60) is not None for each in batch.backends)
    with pytest.raises(PeerLost):
        groups.use_connected(batch)
