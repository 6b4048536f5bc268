"""Find the topology of invited hosts, and measure each host's uplink and downlink.

All hosts send at once, as in an exchange, so the probe takes about a second however many hosts there are:

    round 1   every host sends to two reachable hosts
    round 2   the same connections in the other direction, unless all hosts are reachable

All transfers of a round run at once, and each is limited by the slower of its two ends. Every rate is therefore a lower
bound, and the highest one seen for a host is kept. A downlink is assumed to be at least as fast as its uplink.
If only a relay is reachable, no sender can fill a downlink, so it is assumed to be as fast as in a typical home.
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import selectors
import socket
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch.distributed as dist

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.network import Address, bound_address, connect, listen
from trainingkit.cluster.tunnel.local import LocalAgent
from trainingkit.core.background import in_background
from trainingkit.core.exchange_plan import MIN_HOSTS_FOR_OWNERS
from trainingkit.core.topology import HOME_DOWNLOAD_FACTOR, Host, Topology

TARGETS = 2
"""With two targets, one slow host does not make another look slow."""
MIN_TRANSFER_BYTES, MAX_TRANSFER_BYTES = 256 << 10, 8 << 20
BURST_BYTES = 64 << 10
"""These first bytes do not count, because a traffic shaper lets a burst through."""
SAMPLE_BYTES = 192 << 10
"""A rate is taken from at least this many bytes, if they arrive in time."""
MIN_SAMPLE_S = 1e-3
ROUND_S, MAX_ROUND_S = 0.2, 2.0
"""A host sends for `ROUND_S` after TCP's slow start. Without a sample, it continues for `MAX_ROUND_S` after it."""
SLOW_START_DELAYS = 16
CONNECT_S = 5.0
ACK_BYTES = 4 << 10
"""The receiver returns one byte for this many, which shows the sender what has really arrived."""
FIRST_WINDOW_BYTES = 64 << 10
"""The unacknowledged bytes of a transfer. The limit grows as data arrives, so little remains queued on a slow link."""
ROW_BYTES = 192

Arrival = tuple[float, int]
"""The seconds since the first byte could have arrived, and the bytes that arrived then."""


class LinkRates(NamedTuple):
    """One host's rates in bytes per second, and the one-way delay to its nearest peer."""

    upload: float = 0.0
    download: float = 0.0
    latency_s: float = 0.0


def find_topology(
    group: dist.ProcessGroup, agent: LocalAgent, known: Mapping[str, Sequence[float]], *, transfer_bytes: int
) -> tuple[Topology, dict[str, Sequence[float]]]:
    """Return the topology of a run in a tunnel, and the `LinkRates` by host key. All ranks must call this.

    Links are measured only if there are at least three machines, and one of them is not in `known`.

    Args:
        group: A Gloo group of all ranks.
        known: The rates from an earlier call, which are equal on all ranks.
        transfer_bytes: The size at which one transfer of the probe ends, within fixed limits.
    """
    gather = partial(all_gather_json, group=group, inline_bytes=ROW_BYTES)
    try:
        state = agent.state()
    except OSError as error:
        raise RuntimeError(f"Connection closed by peer: the tunnel's agent does not answer ({error})") from error
    with listen(Address(agent.ip, 0), backlog=TARGETS * group.size()) as listener:
        rows = gather([agent.ip, bound_address(listener).port, host_key(), agent.ip == state.hub_ip])
        ips = list(dict.fromkeys(row[0] for row in rows))
        ranks = [tuple(rank for rank, row in enumerate(rows) if row[0] == ip) for ip in ips]
        _, ports, keys, are_hubs = zip(*(rows[each[0]] for each in ranks), strict=True)
        is_reachable = agent.ip == state.hub_ip or set(ips) <= {agent.ip, *state.direct}
        flags = gather(is_reachable) if len(ips) >= MIN_HOSTS_FOR_OWNERS or not any(are_hubs) else [True] * len(rows)
        reachable = [flags[each[0]] for each in ranks]
        rates = dict(known)
        if len(set(keys)) >= MIN_HOSTS_FOR_OWNERS and not set(keys) <= rates.keys():
            own = ips.index(agent.ip)
            probe = _Probe(
                listener, list(map(Address, ips, ports, strict=False)), own if ranks[own][0] == group.rank() else None
            )
            fewest_targets = TARGETS if sum(reachable) > TARGETS else 1  # a host's transfers form one sample
            size = min(MAX_TRANSFER_BYTES, max(MIN_TRANSFER_BYTES // fewest_targets, transfer_bytes))
            for transfers in plan_rounds(reachable):
                probe.run_round(transfers, size, group)
                measured = gather([round(each, 4) for each in probe.rates])
                for key, each in zip(keys, ranks, strict=True):
                    rates[key] = list(_merge(LinkRates(*rates.get(key, ())), LinkRates(*measured[each[0]])))
    links = [LinkRates(*rates[key]) if set(keys) <= rates.keys() else LinkRates() for key in keys]
    if not any(reachable):
        links = [link._replace(download=max(link.download, HOME_DOWNLOAD_FACTOR * link.upload)) for link in links]
    slowest = min((link.upload for link in links if link.upload), default=None)  # stands in for a failed measurement
    hosts = [
        Host(key.rpartition(" ")[0], own_ranks, link.upload or slowest, link.download or slowest, flag)
        for key, own_ranks, link, flag in zip(keys, ranks, links, reachable, strict=True)
    ]
    topology = Topology(tuple(hosts), latency_s=statistics.median_low(link.latency_s for link in links))
    if any(are_hubs):
        return replace(topology, hub=are_hubs.index(True)), rates
    return replace(topology, hosts=(*hosts, Host("the relay", ())), hub=len(hosts)), rates


def plan_rounds(reachable: Sequence[bool]) -> list[list[tuple[int, int]]]:
    """Return the (sender, receiver) pairs of each round, given which hosts are reachable.

    >>> plan_rounds([True, False, False])
    [[(1, 0), (2, 0)], [(0, 1), (0, 2)]]
    """
    hosts = range(len(reachable))
    receivers = [host for host in hosts if reachable[host]] or list(hosts)
    pairs: list[tuple[int, int]] = []
    for host in hosts:
        first = receivers.index(host) + 1 if host in receivers else TARGETS * host
        targets = {receivers[(first + offset) % len(receivers)] for offset in range(TARGETS)} - {host}
        pairs += [(host, target) for target in sorted(targets)]
    back = [(target, host) for host, target in pairs if host not in receivers]
    return [pairs, back] if back else [pairs]


def estimate_rate(arrivals: Sequence[Arrival]) -> float:
    """Return the highest mean rate since the start, in bytes per second, or 0 if nothing has arrived.

    Every mean begins at the start, because data that a lost packet has held up arrives all at once. It may end early,
    since only transfers with slow peers remain at the end.
    """
    totals = list(itertools.accumulate(size for _, size in arrivals))
    if not totals:
        return 0.0
    burst, enough = min(BURST_BYTES, 3 * totals[-1] // 4), min(SAMPLE_BYTES, totals[-1])
    samples = zip(arrivals, totals, strict=True)
    rate = max((total - burst) / max(MIN_SAMPLE_S, time_s) for (time_s, _), total in samples if total >= enough)
    return max(rate, _estimate_rate_after_burst(arrivals, totals, burst))


def _estimate_rate_after_burst(arrivals: Sequence[Arrival], totals: Sequence[int], burst: int) -> float:
    """Return the rate from the end of the possible burst to the last arrival.

    On a slow link, `BURST_BYTES` are a large part of the sample, and may have taken their full time. The mean of all
    bytes limits the result, in case a lost packet has held up the first ones.
    """
    first = bisect.bisect_left(totals, burst)
    start_s, _ = arrivals[first]
    end_s, _ = arrivals[-1]
    if end_s - start_s < ROUND_S:
        return 0.0
    return min((totals[-1] - totals[first]) / (end_s - start_s), totals[-1] / max(MIN_SAMPLE_S, end_s))


def _merge(old: LinkRates, new: LinkRates) -> LinkRates:
    upload = max(old.upload, new.upload)
    latency_s = min(filter(None, (old.latency_s, new.latency_s)), default=0.0)
    return LinkRates(upload, max(upload, old.download, new.download), latency_s)


@dataclass
class _Transfer:
    """One end of a connection of the probe. The receiver leaves `sent` at zero."""

    connection: socket.socket
    is_sender: bool
    sent: int = 0
    delivered: int = 0


class _Probe:
    """One rank's part in the rounds. A connection that fails only lowers the rates.

    Args:
        own: This host's index in `addresses`, or None if another rank measures for it.
    """

    def __init__(self, listener: socket.socket, addresses: Sequence[Address], own: int | None) -> None:
        self.rates = LinkRates()
        self._listener = listener
        self._addresses = addresses
        self._own = own
        self._zeros = memoryview(bytes(1 << 18))

    def run_round(self, pairs: Sequence[tuple[int, int]], size: int, group: dist.ProcessGroup) -> None:
        """Connect, wait for all ranks, and transfer up to `size` bytes on each connection."""
        dials = [partial(self._dial, receiver) for sender, receiver in pairs if sender == self._own]
        dialed = [in_background(dial, name="link-probe") for dial in dials]
        with contextlib.ExitStack() as stack:
            transfers = [_Transfer(stack.enter_context(each), True) for done in dialed if (each := done.result())]
            self._listener.settimeout(CONNECT_S)
            with contextlib.suppress(OSError):
                for _ in (sender for sender, receiver in pairs if receiver == self._own):
                    transfers.append(_Transfer(stack.enter_context(self._listener.accept()[0]), False))
            # A host that only receives has measured no delay, but must listen for as long as the others send.
            delays = all_gather_json(round(self.rates.latency_s, 4), group, inline_bytes=16)
            limit_s = MAX_ROUND_S + SLOW_START_DELAYS * statistics.median_low([*filter(None, delays)] or [0.0])
            sent, received = self._transfer(transfers, size, limit_s)
        self.rates = _merge(self.rates, LinkRates(estimate_rate(sent), estimate_rate(received)))

    def _dial(self, receiver: int) -> socket.socket | None:
        began_s = time.perf_counter()
        try:
            connection = connect(self._addresses[receiver], timeout_s=CONNECT_S)
        except OSError:
            return None
        self.rates = _merge(self.rates, LinkRates(latency_s=(time.perf_counter() - began_s) / 2))
        return connection

    def _transfer(
        self, transfers: Sequence[_Transfer], size: int, limit_s: float
    ) -> tuple[list[Arrival], list[Arrival]]:
        """Return the arrivals of what this host has sent, and of what it has received."""
        sent, received, began_s = list[Arrival](), list[Arrival](), time.perf_counter()
        senders = [each for each in transfers if each.is_sender]
        round_s = ROUND_S + SLOW_START_DELAYS * self.rates.latency_s
        with selectors.DefaultSelector() as selector:
            for each in transfers:
                each.connection.setblocking(False)
                each.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(each.connection, selectors.EVENT_READ, each)
            while selector.get_map() and (elapsed_s := time.perf_counter() - began_s) < limit_s:
                has_sample = sum(each.delivered for each in senders) >= SAMPLE_BYTES
                for each in (each for each in senders if each.connection.fileno() >= 0):
                    is_done = each.delivered + ACK_BYTES > size or (has_sample and elapsed_s > round_s)
                    if is_done or not self._send(each, size):
                        selector.unregister(each.connection)
                        each.connection.close()
                for key, _ in selector.select(ROUND_S / 10):
                    arrivals, delay_s = (sent, 2 * self.rates.latency_s) if key.data.is_sender else (received, 0.0)
                    if not self._receive(key.data, arrivals, began_s + delay_s):
                        selector.unregister(key.data.connection)
                        key.data.connection.close()
        return sent, received

    def _send(self, transfer: _Transfer, size: int) -> bool:
        """Send as much as the window allows. Return False if the connection has failed."""
        limit = min(size, 2 * transfer.delivered + FIRST_WINDOW_BYTES)
        try:
            while transfer.sent < limit:
                transfer.sent += transfer.connection.send(self._zeros[: limit - transfer.sent])
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return True

    def _receive(self, transfer: _Transfer, arrivals: list[Arrival], start_s: float) -> bool:
        """Read data or acknowledgments. Return False if the connection has ended."""
        try:
            count = len(transfer.connection.recv(len(self._zeros))) * (ACK_BYTES if transfer.is_sender else 1)
            acks = (transfer.delivered + count) // ACK_BYTES - transfer.delivered // ACK_BYTES
            if acks and not transfer.is_sender:
                transfer.connection.send(self._zeros[:acks])
        except OSError as error:
            return isinstance(error, BlockingIOError)
        transfer.delivered += count
        if count:
            arrivals.append((time.perf_counter() - start_s, count))
        return count > 0
