"""Choose the algorithm and the owners of an exchange for a topology, and predict the traffic on each link.

This is the only place that makes that choice. The exchange, the codec "auto", the memory estimate and the planner all
read an `ExchangePlan`. With N ranks, K owners and a message of M bytes per rank, the busiest host uploads:

    algorithm             direct links         through a hub
    ring (uncompressed)   2 (N-1)/N M          the same for each hop that it forwards, and for its own
    gather                (N-1) M              (N-1)^2 M
    sharded, K = N        2 (N-1)/N M          2 (N-1)^2/N M
    sharded, K < N        (N+K-2)/K M          the same, because owners are reachable

A plan takes O(hosts) time, and choosing the owners O(hosts^2). Only products, quotients and ordered sums are used, so
all ranks get the same result.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from typing import Any, Literal, NamedTuple

from trainingkit.core.topology import Topology

RING, GATHER, SHARDED, HIERARCHICAL = "ring", "gather", "sharded", "hierarchical"
MIN_RANKS_FOR_FAN_OUT = 3
MIN_HOSTS_FOR_OWNERS = 3
TYPICAL_BUCKETS = 4
"""The buckets that the choice of owners assumes, between a small adapter's one and a model's two dozen."""
OWNER_MARGIN = 1.25
"""Measured rates are noisy, so the plan with more reachable owners is kept unless it is slower by this factor."""


class LinkLoad(NamedTuple):
    """The traffic on one host's uplink and downlink, as multiples of one rank's message."""

    upload: float
    download: float


class Bottleneck(NamedTuple):
    """The link that takes longest: its host's index, its direction, and its seconds per byte of a message."""

    host: int
    direction: Literal["upload", "download"]
    seconds_per_byte: float


@dataclass(frozen=True)
class ExchangePlan:
    """How ranks average their messages.

    Args:
        algorithm: `RING` for DDP's all-reduce, or the registered name of an exchange.
        owners: The ranks that each sum one shard, in the order of the shards. It is empty for `RING` and `GATHER`.
        by_host: Whether each host is one replica, whose first rank sends its compressed message. N then counts hosts.
        reply_size: The size of the owners' replies, as a multiple of the uploads that they answer.
    """

    topology: Topology
    algorithm: str
    owners: tuple[int, ...] = ()
    by_host: bool = False
    reply_size: float = 1.0

    @cached_property
    def senders(self) -> Topology:
        """The topology of the ranks that send messages."""
        return self.topology.first_ranks_only() if self.by_host and self.algorithm != RING else self.topology

    @property
    def has_few_owners(self) -> bool:
        """Whether some ranks own shards and others do not."""
        return 0 < len(self.owners) < self.senders.ranks

    @property
    def trips(self) -> int:
        """The number of one-way delays that an exchange takes."""
        hops = 1 if self.topology.is_direct or self.has_few_owners else 2
        return hops * {RING: 2 * (self.topology.ranks - 1), GATHER: 1}.get(self.algorithm, 2)

    @property
    def messages_per_rank(self) -> float:
        """The messages that a rank addresses to others. With few owners, this is for a rank that owns no shard."""
        ranks = self.senders.ranks
        if self.algorithm == GATHER:
            return ranks - 1.0
        if self.algorithm == HIERARCHICAL:
            return (1 + self._reply_size) * (len(self.topology.training_hosts) - 1) / ranks
        return 1.0 if self.has_few_owners else (1 + self._reply_size) * (ranks - 1) / ranks

    @property
    def _reply_size(self) -> float:
        """The `reply_size` in effect. Two islands gather their messages, which takes as long as an equal reply."""
        is_gathered = self.algorithm == HIERARCHICAL and len(self.topology.training_hosts) == 2
        return 1.0 if is_gathered else self.reply_size

    @cached_property
    def link_loads(self) -> list[LinkLoad]:
        """The traffic of one exchange, for each host."""
        by_host = zip(*self._phases, strict=True)
        return [LinkLoad(*map(math.fsum, zip(*phases, strict=True))) for phases in by_host]

    @cached_property
    def bottleneck(self) -> Bottleneck:
        """The link that takes longest."""
        return _find_bottleneck(self.topology, self.link_loads)

    def transfer_s(self, message_bytes: float, buckets: int = 1) -> float:
        """Return the seconds that the links need for an exchange, without delays.

        The phases of one bucket follow each other, and those of different buckets overlap.
        """
        overlapped = self.bottleneck.seconds_per_byte
        in_turn = math.fsum(_find_bottleneck(self.topology, phase).seconds_per_byte for phase in self._phases)
        return message_bytes * (overlapped + (in_turn - overlapped) / max(1, buckets))

    def seconds(self, message_bytes: float, buckets: int = 1) -> float:
        """Return the duration of an exchange, including delays."""
        return self.transfer_s(message_bytes, buckets) + self.trips * self.topology.latency_s

    @cached_property
    def _phases(self) -> list[list[LinkLoad]]:
        topology, ranks = self.senders, self.senders.ranks
        if self.algorithm == RING:
            return [_ring_loads(topology, 2 * (ranks - 1) / ranks)]
        if self.algorithm == GATHER:
            return [_all_gather_loads(topology, 1.0)]
        reply = self._reply_size
        if self.algorithm == HIERARCHICAL:  # each host sends one message, like a single rank
            senders = [min(1, len(host.ranks)) for host in topology.hosts]
            inward = _to_owners_loads(topology, senders, senders)
            return [inward, [LinkLoad(reply * each.upload, reply * each.download) for each in inward]]
        owners = set(self.owners)
        owned = [len(owners.intersection(host.ranks)) for host in topology.hosts]
        inward = _to_owners_loads(topology, [len(host.ranks) for host in topology.hosts], owned)
        if self.has_few_owners:
            return [inward, [LinkLoad(reply * each.download, reply * each.upload) for each in inward]]
        return [inward, _all_gather_loads(topology, reply / ranks)]


def plan_exchange(
    topology: Topology,
    *,
    compressed: bool = True,
    low_rank: bool = False,
    has_islands: bool = False,
    by_host: bool = False,
    shard_two_ranks: bool = False,
    choose_owners: bool = True,
) -> ExchangePlan:
    """Return the best exchange for a topology.

    Two ranks use all-gather, which sends as many bytes as the sharded exchange but saves one collective and one
    rounding. Low-rank factors cannot be sharded, so they always use all-gather.

    Args:
        compressed: False for DDP's all-reduce.
        has_islands: Whether the ranks form equal groups with fast links, which the hierarchical exchange needs.
        by_host: See `ExchangePlan`.
        shard_two_ranks: Use the sharded exchange for two ranks too. Its result is one message instead of two, which
            halves what a worker must download to catch up.
        choose_owners: Let only reachable hosts with good links own shards. Otherwise every rank owns one.
    """
    senders = topology.first_ranks_only() if by_host else topology
    everyone = tuple(sorted(rank for host in senders.hosts for rank in host.ranks))
    if not compressed:
        return ExchangePlan(topology, RING, by_host=by_host)
    if has_islands and not low_rank:
        return ExchangePlan(topology, HIERARCHICAL, everyone)
    if low_rank or (len(everyone) == 2 and not shard_two_ranks):
        return ExchangePlan(topology, GATHER, by_host=by_host)
    plan = ExchangePlan(topology, SHARDED, everyone, by_host)
    training_hosts = sum(bool(host.ranks) for host in topology.hosts)
    if choose_owners and topology.hub is not None and training_hosts >= MIN_HOSTS_FOR_OWNERS:
        return _choose_owners(plan)
    return plan


@cache
def plan_flat_exchange(ranks: int, *, low_rank: bool = False) -> ExchangePlan:
    """Return the plan for ranks that all have equal, direct links."""
    return plan_exchange(Topology.flat(ranks), low_rank=low_rank)


@dataclass(frozen=True)
class Traffic:
    """What a run currently sends, from which `sync.auto.traffic` predicts the effect of another host or link.

    Args:
        message_bytes: The size of one rank's encoded gradients.
        every: The steps per exchange.
        overlaps: Whether the exchange runs during the next step.
        choose_owners: See `plan_exchange`.
        level: The fields of the compression level, or None for int4 with `every` and `overlaps`.
    """

    plan: ExchangePlan
    message_bytes: int
    buckets: int = 1
    every: int = 1
    overlaps: bool = False
    choose_owners: bool = True
    level: Mapping[str, Any] | None = None

    @property
    def exchange_s(self) -> float:
        """The predicted duration of one exchange. It is zero if no link has been measured."""
        if self.plan.topology.slowest_upload is None:
            return 0.0
        return self.plan.seconds(self.message_bytes, self.buckets)

    def on(self, topology: Topology) -> Traffic:
        """Return the traffic of the same messages on another topology."""
        algorithm = self.plan.algorithm
        plan = plan_exchange(
            topology,
            compressed=algorithm != RING,
            low_rank=algorithm == GATHER and self.plan.senders.ranks > 2,
            has_islands=algorithm == HIERARCHICAL,
            by_host=self.plan.by_host,
            choose_owners=self.choose_owners,
        )
        return replace(self, plan=plan)

    def plan_compressed(self, topology: Topology) -> ExchangePlan:
        """Return the plan with which this run would exchange compressed messages on a topology, at any level."""
        has_islands = self.plan.algorithm == HIERARCHICAL
        return plan_exchange(
            topology, has_islands=has_islands, by_host=self.plan.by_host, choose_owners=self.choose_owners
        )

    def to_table(self) -> dict[str, Any]:
        """Convert to the JSON values that `from_table` reads."""
        plan = self.plan
        return vars(self) | {"plan": [plan.topology.to_table(), plan.algorithm, list(plan.owners), plan.by_host]}

    @staticmethod
    def from_table(table: Mapping[str, Any]) -> Traffic:
        """Read the result of `to_table`."""
        topology, algorithm, owners, by_host = table["plan"]
        plan = ExchangePlan(Topology.from_table(topology), algorithm, tuple(owners), by_host)
        return replace(Traffic(**table), plan=plan)


def _choose_owners(all_own: ExchangePlan) -> ExchangePlan:
    """Try the K reachable hosts with the best links as owners, for each K, and return the fastest plan."""
    topology, rates = all_own.topology, all_own.topology.rates()
    training = topology.training_hosts
    reachable = sorted((each for each in training if topology.hosts[each].is_reachable), key=lambda i: -min(rates[i]))
    plans = [
        replace(all_own, owners=tuple(sorted(topology.hosts[each].ranks[0] for each in reachable[:count])))
        for count in range(len(reachable), 0, -1)
    ]
    plans = [all_own, *plans] if len(reachable) == len(training) else [*plans, all_own]
    costs = [plan.transfer_s(1.0, TYPICAL_BUCKETS) for plan in plans]
    return next(plan for plan, cost in zip(plans, costs, strict=True) if cost <= OWNER_MARGIN * min(costs))


def _find_bottleneck(topology: Topology, loads: Sequence[LinkLoad]) -> Bottleneck:
    links: list[Bottleneck] = []
    for host, (load, (upload, download)) in enumerate(zip(loads, topology.rates(), strict=True)):
        links.append(Bottleneck(host, "upload", load.upload / upload))
        links.append(Bottleneck(host, "download", load.download / download))
    return max(links, key=lambda link: link.seconds_per_byte)


def _to_owners_loads(topology: Topology, senders: Sequence[int], owned: Sequence[int]) -> list[LinkLoad]:
    """Return the traffic if every sender sends one shard to each owner. Both are counted per host."""
    ranks, shards = sum(senders), sum(owned)
    hosts = list(zip(senders, owned, strict=True))
    loads = [LinkLoad(sends * (shards - owns) / shards, owns * (ranks - sends) / shards) for sends, owns in hosts]
    indirect = [counts for counts, host in zip(hosts, topology.hosts, strict=True) if not host.is_reachable]
    indirect_shards = sum(owns for _, owns in indirect)
    return _add_forwarded(topology, loads, sum(sends * (indirect_shards - owns) for sends, owns in indirect) / shards)


def _all_gather_loads(topology: Topology, size: float) -> list[LinkLoad]:
    """Return the traffic if every rank gets every other rank's piece of `size` messages."""
    ranks = topology.ranks
    has_fan_out = ranks >= MIN_RANKS_FOR_FAN_OUT and all(len(host.ranks) <= 1 for host in topology.hosts)
    if topology.hub is None or topology.is_direct or not has_fan_out:
        return _ring_loads(topology, (ranks - 1) * size)
    loads = [LinkLoad(size, (ranks - 1) * size)] * len(topology.hosts)
    others = len(loads) - 1
    loads[topology.hub] = LinkLoad(others * (ranks - 1) * size, others * size)
    return loads


def _ring_loads(topology: Topology, size: float) -> list[LinkLoad]:
    """Return the traffic if every rank sends `size` messages to the next rank. A host's ranks are consecutive."""
    ring = sorted((host for host in topology.hosts if host.ranks), key=lambda host: host.ranks)
    size = size if len(ring) > 1 else 0.0
    loads = [LinkLoad(size, size) if host.ranks else LinkLoad(0.0, 0.0) for host in topology.hosts]
    forwarded_hops = sum(not (host.is_reachable or ring[index - 1].is_reachable) for index, host in enumerate(ring))
    return _add_forwarded(topology, loads, forwarded_hops * size)


def _add_forwarded(topology: Topology, loads: list[LinkLoad], forwarded: float) -> list[LinkLoad]:
    if topology.hub is not None:
        upload, download = loads[topology.hub]
        loads[topology.hub] = LinkLoad(upload + forwarded, download + forwarded)
    return loads
