"""Measure the link before the first step, so that "auto" never starts with an exchange that takes minutes.

The probe times a few all-reduces on DDP's own process group, which on GPUs is the path that NCCL takes. It needs about
a second on a slow link and milliseconds on a fast one. Nothing is measured if all ranks are on one host.

Three or more invited hosts have measured each host's link already (`cluster.probe.links`). The slowest uplink then
stands for the link, and each level's traffic is stretched to the time that its `ExchangePlan` takes.

During training, a `RateProbe` measures the rate again when `observations.LinkMonitor` asks for that.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import cast

import torch
import torch.distributed as dist

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.point_to_point import Transfers, TransferWaiter
from trainingkit.cluster.probe.collectives import GROWTH_ENOUGH_S, MAX_LATENCY_SHARE, measure_growing_all_reduces
from trainingkit.cluster.probe.transfers import time_transfers
from trainingkit.core.exchange_plan import ExchangePlan, plan_exchange
from trainingkit.core.ring import ring_bytes
from trainingkit.sync.auto.forecast import ExchangeLoad, Link
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.traffic import find_stretch, plan_level, route
from trainingkit.sync.control import RowExchange, max_over_ranks

MAX_PROBE_BYTES = 16 << 20
RATE_PROBE_BYTES = tuple(MAX_PROBE_BYTES >> halvings for halvings in range(10, -1, -1))
SLOW_EXCHANGE_S = 0.25
FAST_RATE = 2.5e8
"""A link below this rate, in bytes per second, is slow if an uncompressed exchange takes over `SLOW_EXCHANGE_S`."""


@dataclass(frozen=True)
class Network:
    """What is known about a job's network before the first step. It is equal on all ranks.

    Args:
        hosts: An ID of each rank's host.
        plain_bytes: Bytes that each rank sends in an uncompressed exchange, stretched if a hub forwards them.
        link: The measured link, or None if all ranks are on one host.
        plan: The compressed exchange, if each host's link has been measured.
        senders: The ranks that send compressed messages, if each host is one replica.
        ranks_per_link: The number of ranks that each send one shard of their island's message.
        parts_per_link: The multiple of a rank's bytes that its host sends for a split replica (`shard_traffic`).
    """

    hosts: tuple[int, ...] = (0,)
    plain_bytes: float = 0.0
    link: Link | None = None
    plan: ExchangePlan | None = None
    senders: tuple[int, ...] = ()
    ranks_per_link: int = 1
    parts_per_link: float = 1.0

    @property
    def replicas(self) -> int:
        """The number of replicas, which are ranks or hosts."""
        return len(self.senders) or self.ranks

    @property
    def ranks(self) -> int:
        """The number of ranks that exchange gradients."""
        return len(self.hosts)

    @property
    def slow_link(self) -> Link | None:
        """The measured link if it is too slow for an uncompressed exchange, otherwise None."""
        return self.link if self.link is not None and self.is_slow(self.link.bytes_per_s) else None

    def is_slow(self, bytes_per_s: float) -> bool:
        """Return whether a link of this rate is too slow for an uncompressed exchange."""
        return bytes_per_s < FAST_RATE and self.plain_bytes > SLOW_EXCHANGE_S * bytes_per_s

    def route(self, level: Level, load: ExchangeLoad) -> ExchangeLoad:
        """Return a level's traffic with its replies, and the delays and the busiest link of its exchange."""
        if self.plan is None:
            if level.reply and load.trips > 1:  # An owner sends as many replies as uploads.
                load = load.scaled((1.0 + level.reply_size) / 2)
            senders = self.parts_per_link * (1 if level.codec == PLAIN else self.ranks_per_link)
            return load if senders == 1 else replace(load, stretch=senders * load.stretch)
        messages = plan_level(level.base, self.plan).messages_per_rank
        routed = route(load, plan_level(level, self.plan), messages=messages)
        return replace(routed, ddp_trips=plan_level(Level(PLAIN), self.plan).trips)

    def understates_rate(self, level: Level) -> bool:
        """Return whether a level's timings are round trips to a hub, which include the wait for the slowest rank."""
        return level.streams and self.plan is not None and self.plan.has_few_owners

    def link_rate(self, load: ExchangeLoad, measured: float) -> float:
        """Convert the rate at which a rank has sent a routed `load` into the rate of the link."""
        if measured > 0 and load.sent_bytes > 0 and self.plan is not None and self.plan.has_few_owners:
            seconds = load.sent_bytes / measured  # a whole round trip, from which no latency could be fitted
            # A streamed reply is asked for in advance. Other messages also wait for their receiver's request.
            delays = load.trips if load.lag > 1 else 2 * load.trips
            measured = load.sent_bytes / max(seconds - delays * self.plan.topology.latency_s, seconds / 4)
        return load.stretch * measured

    def combine_rates(self, level: Level, load: ExchangeLoad, rates: Sequence[float], known: Link) -> float:
        """Return the link's rate from the ranks' measurements. The highest counts, because the others waited for peers.

        A hub forwards low-rank and streamed messages before they are asked for, so a late rank finds them in its
        buffer. There, the link counts as faster than `known` only as far as every rank confirms it.
        """
        highest = self.link_rate(load, max(rates))
        if self.plan is None or highest <= known.bytes_per_s:
            return highest
        if level.streams:
            confirmed = min(rate for rate in rates if rate > 0)  # A sole owner and idle ranks measure nothing.
        elif level.low_rank:
            confirmed = min([rates[rank] for rank in self.senders] or rates)
        else:
            return highest
        return max(known.bytes_per_s, self.link_rate(load, confirmed))


class RateProbe:
    """Measures the link's rate between two steps, while training waits for about two seconds.

    Every rank sends to the next one at the same time. That loads the links like a ring all-reduce, but takes one round
    trip however many ranks there are. Unlike an exchange, it includes no wait for a host that is still computing.

    Args:
        group: A Gloo group that is idle during `measure`.
        plan: The compressed exchange, if each host's link has been measured.
        deadline: A host that misses it cancels the probe, so that the others need not wait for it.
    """

    def __init__(self, group: dist.ProcessGroup, plan: ExchangePlan | None, deadline: Deadline | None = None) -> None:
        self._group = group
        self._plan = plan
        self._arrivals = RowExchange(group, 1, deadline)
        self._waiter = TransferWaiter(group)

    def measure(self, drain_s: float) -> float:
        """Return the bytes per second, or 0 if a host is late. All ranks must call this, and get the same result.

        Args:
            drain_s: How long the messages in flight may need. They would share the link with the probe.

        Raises:
            RuntimeError: If another rank has failed.
            PeerLost: The same, if a control message shows it.
        """
        if not all(_gather_scalar(self._arrivals, 1.0)):
            return 0.0
        time.sleep(drain_s)  # The last rank has only just started its message.
        empty_s = min(self._time_transfer(1) for _ in range(2))
        last = time_transfers(self._time_transfer, RATE_PROBE_BYTES, empty_s=empty_s, enough_s=GROWTH_ENOUGH_S)
        total_s = min(last.seconds, self._time_transfer(last.n_bytes))  # Noise only adds time.
        data_s = max(total_s - empty_s, total_s / 4)
        rate = last.n_bytes / min(total_s, (1.0 + MAX_LATENCY_SHARE) * data_s)
        return rate if self._plan is None else rate * _find_ring_stretch(self._plan)

    def _time_transfer(self, n_bytes: int) -> float:
        """Return the seconds until the last rank has received this many bytes from its neighbor."""
        rank = self._group.rank()
        ranks = self._group.size()
        sent = [((rank + 1) % ranks, torch.zeros(n_bytes, dtype=torch.uint8, device="cpu"))]
        received = [((rank - 1) % ranks, torch.empty(n_bytes, dtype=torch.uint8, device="cpu"))]
        began_s = time.perf_counter()
        work = self._waiter.watch(Transfers(self._group, sent=sent, received=received))
        GROUP_SOCKETS.wait(cast(dist.Work, work))
        return max_over_ranks(self._group, [time.perf_counter() - began_s])[0]


def probe_network(
    group: dist.ProcessGroup,
    control: dist.ProcessGroup,
    gradient_bytes: int,
    device: torch.device,
    known: Link | None = None,
    plan: ExchangePlan | None = None,
    senders: dist.ProcessGroup | None = None,
) -> Network:
    """Count the hosts and measure the link between them. All ranks must call this.

    Args:
        group: DDP's process group.
        control: A Gloo group of the same ranks.
        gradient_bytes: The size of the model's gradients, which no transfer exceeds.
        device: The device of the gradients.
        known: A link measured earlier, which replaces the measurement.
        plan: The compressed exchange. If its topology has rates, they replace the measurement and `known`.
        senders: On the first rank of a host that is one replica, an idle Gloo group of all such ranks.
    """
    hosts = gather_hosts(control)
    ranks = len(hosts)
    plain_bytes = ring_bytes(gradient_bytes, ranks)
    if len(set(hosts)) == 1:
        return Network(hosts, plain_bytes)
    if plan is not None and (rate := plan.topology.slowest_upload):
        return Network(hosts, _find_ring_stretch(plan) * plain_bytes, Link(rate, plan.topology.latency_s), plan)
    if known is not None:
        return Network(hosts, plain_bytes, known)
    if plan is None or not plan.by_host or "nccl" in dist.get_backend_config(group):
        return Network(hosts, plain_bytes, _measure_link(group, RowExchange(control, 1), gradient_bytes, device))
    # A ring of all ranks would include hops inside the hosts, which hide a part of the delay.
    own = Link(0.0) if senders is None else _measure_link(senders, RowExchange(senders, 1), gradient_bytes, device)
    links = RowExchange(control, 2)
    links.start([own.bytes_per_s, own.latency_s])
    return Network(hosts, plain_bytes, Link(*max(links.finish() or ())))


def gather_hosts(control: dist.ProcessGroup) -> tuple[int, ...]:
    """Return an ID of each rank's host. All ranks of this Gloo group must call this."""
    return tuple(map(int, _gather_scalar(RowExchange(control, 1), zlib.crc32(host_key().encode()))))


def _find_ring_stretch(plan: ExchangePlan) -> float:
    """Return how many times as long a ring takes on these hosts as one rank's bytes need on the slowest uplink."""
    return find_stretch(plan_exchange(plan.topology, compressed=False), 1)


def _measure_link(group: dist.ProcessGroup, values: RowExchange, gradient_bytes: int, device: torch.device) -> Link:
    ranks = group.size()
    size, seconds, latency_s = measure_growing_all_reduces(
        group, min(gradient_bytes, MAX_PROBE_BYTES), device, lambda own_s: min(_gather_scalar(values, own_s))
    )
    return Link(ring_bytes(size, ranks) / seconds, latency_s / (ranks - 1) / 2)


def _gather_scalar(exchange: RowExchange, value: float) -> list[float]:
    exchange.start([value])
    return [row[0] for row in exchange.finish() or ()]
