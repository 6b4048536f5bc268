"""Measure the footprint of this rank among real ones, or of all ranks simulated in this process."""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist

from trainingkit.bench.exchange.footprint import Footprint, Gradients, PeakRam, build, commit, layouts
from trainingkit.bench.exchange.spec import Task
from trainingkit.cluster.islands import Islands
from trainingkit.cluster.messages import max_over_ranks
from trainingkit.codec import Codec
from trainingkit.exchange import EXCHANGES, pick_exchange
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.in_process import drive, memory_communicators


def real_footprint(task: Task, group: dist.ProcessGroup) -> Footprint:
    """Return the largest footprint of any rank. All ranks must call this."""
    exchange, codec = pick_exchange(task.ranks), Codec(task.codec)
    codec.warm()
    communicators = [
        Communicator(_duplicate_group(group)) for _ in EXCHANGES.get(exchange).groups(Islands.flat(task.ranks))
    ]
    bucket_layouts = layouts(exchange, communicators, codec, task.buckets)
    gradients = Gradients(task.buckets, [each.padded for each in bucket_layouts], seed=dist.get_rank(group))
    gradients.fill()
    ram = PeakRam()
    rounds = build(exchange, communicators, codec, bucket_layouts, gradients)
    for _ in range(task.steps):
        for each in rounds:
            for stage in each.stages:
                stage()
        commit(rounds)
    sent, grown = max_over_ranks(group, _sent_bytes(communicators) // task.steps, ram.grown)
    return Footprint(round(sent), round(grown))


def simulated_footprint(task: Task) -> Footprint:
    """Simulate all ranks sequentially in this process, and return their mean footprint."""
    exchange, codec = pick_exchange(task.ranks), Codec(task.codec)
    codec.warm()
    rank_communicators = memory_communicators(exchange, Islands.flat(task.ranks))
    bucket_layouts = layouts(exchange, rank_communicators[0], codec, task.buckets)
    padded = [each.padded for each in bucket_layouts]
    gradients = [Gradients(task.buckets, padded, seed=rank) for rank in range(task.ranks)]
    for each in gradients:
        each.fill()
    ram = PeakRam()
    ranks = [
        build(exchange, communicators, codec, bucket_layouts, rank_gradients)
        for communicators, rank_gradients in zip(rank_communicators, gradients, strict=True)
    ]
    for _ in range(task.steps):
        for bucket in zip(*ranks, strict=True):
            drive(bucket)
        for rounds in ranks:
            commit(rounds)
    sent = sum(_sent_bytes(communicators) for communicators in rank_communicators)
    return Footprint(sent // (task.steps * task.ranks), ram.grown // task.ranks)


def _sent_bytes(communicators: Sequence[Communicator]) -> int:
    return sum(each.sent_bytes for each in communicators)


def _duplicate_group(group: dist.ProcessGroup) -> dist.ProcessGroup:
    duplicate = dist.new_group(dist.get_process_group_ranks(group), backend="gloo")
    assert isinstance(duplicate, dist.ProcessGroup)
    return duplicate
