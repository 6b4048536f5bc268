"""JSON collectives between real processes."""

import math

import pytest
import torch.distributed as dist

from trainingkit.cluster.messages import all_gather_json, broadcast_bytes, broadcast_json
from trainingkit.core.errors import ClusterError

VALUES = [None, {"text": "ü\ud800 " * 999, "numbers": [0.1 + 0.2, math.inf, 2**70]}, [True]]


def gather_and_broadcast(context):
    own = VALUES[context.rank]
    pair = dist.new_group([1, 2])
    in_pair = broadcast_json(own, pair, src=1) if context.rank else VALUES[2]
    return all_gather_json(own, context.group), in_pair, broadcast_bytes(b"x" * context.rank, context.group)


def test_values_of_unequal_size_arrive_unchanged(pool):
    assert pool.run(gather_and_broadcast, 3) == [(VALUES, VALUES[2], b"")] * 3


def exceed_limit(context):
    with pytest.raises(ClusterError, match="rank 1 exceeds the size limit"):
        all_gather_json("x" * 100 * context.rank, context.group, max_bytes=50)
    with pytest.raises(ClusterError, match="rank 1 exceeds the size limit"):
        broadcast_json("x" * 100, context.group, src=1, max_bytes=50)
    return all_gather_json(context.rank, context.group)


def test_an_oversized_message_fails_on_all_ranks_and_the_group_stays_usable(pool):
    assert pool.run(exceed_limit, 2) == [[0, 1]] * 2


def test_json_collectives_round_trip_values_without_a_process_group():
    assert all_gather_json({1: (2,)}, None) == [broadcast_json({1: (2,)}, None)] == [{"1": [2]}]
