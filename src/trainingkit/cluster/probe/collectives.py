"""Measure links through torch.distributed: each pair of ranks, and all-reduces by message size.

Latency is half the median round trip of 8 bytes. The receiver times only the second half of a long transfer, which
excludes the effect of buffers and token-bucket bursts.

`measure_links` measures one pair at a time, thoroughly. `probe_islands` spends a few milliseconds on each pair and
measures disjoint pairs concurrently, so that pairs that share a link compete for it, as they do in training.
`measure_neighbors` measures only the links between consecutive hosts, with the backend that the model will use.
`measure_chain` sends in both directions between all neighbors at once, as pipeline stages do.
"""

from __future__ import annotations

import dataclasses
import itertools
import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist

from trainingkit.cluster.backends import WITH_NCCL
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.islands import MIN_RANKS_FOR_ISLANDS, DetectedIslands, Islands, find_islands, transfer_seconds
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.messages import all_gather_json, max_over_ranks
from trainingkit.cluster.network import MAX_SMALL_GROUP
from trainingkit.cluster.probe.transfers import time_transfers, transfer_rate
from trainingkit.compat.distributed import group_timeout_s
from trainingkit.device import is_gpu, synchronize

BLOCKS = 8
COLLECTIVE_BYTES = (64 << 10, 1 << 20, 4 << 20, 16 << 20)
COLLECTIVE_TRIES = 3
COLLECTIVE_LIMIT_S = 3.0
GROWTH_FIRST_BYTES = 160 << 10
BURST_BYTES = 96 << 10
"""An untimed transfer of this size empties a traffic shaper's token bucket, which would flatter a slow link."""
MAX_LATENCY_SHARE = 0.2
"""Latency up to this fraction of a transfer counts toward it, because a token bucket refills meanwhile."""
GROWTH_ENOUGH_S = 0.35
"""A transfer this long is not dominated by TCP's slow start or a token bucket's burst."""
DISTANT_S = 0.02
DISTANT_ENOUGH_BYTES = 256 << 10
DISTANT_ENOUGH_S = 0.7
"""Above that latency, slow start or one lost packet can dominate a transfer. It then needs this size or this time."""
MAX_GROWTH = 8.0

CHAIN_BYTES = (1 << 18, 1 << 20, 1 << 22, 1 << 24)
CHAIN_TRIALS = 3
CHAIN_ENOUGH_S = 0.1

HOST_KEY_BYTES = 128
ISLAND_SWEEPS = 3
ISLAND_BUDGET_S = 15.0
"""The time limit of `probe_islands`. If it is exceeded, all ranks are treated as one island."""
MAX_MEASURED_RANKS = MAX_SMALL_GROUP
"""With more ranks, `probe_islands` does not try all pairs, and takes the hosts as the islands."""


@dataclass(frozen=True)
class ProbeEffort:
    """Controls how thoroughly one pair is measured.

    Args:
        pings: The number of round trips, including two for warm-up.
        first_bytes, max_bytes: The initial and maximum transfer size.
        enough_s: The size stops doubling once a transfer takes this long.
        transfers: The number of transfers at the final size. The fastest is used.
    """

    pings: int = 12
    first_bytes: int = 256 << 10
    max_bytes: int = 64 << 20
    enough_s: float = 0.3
    transfers: int = 3


THOROUGH = ProbeEffort()
QUICK = ProbeEffort(pings=5, first_bytes=32 << 10, max_bytes=1 << 20, enough_s=0.04, transfers=2)


@dataclass(frozen=True)
class PairLink:
    """The measured link from rank `source` to rank `target`."""

    source: int
    target: int
    latency_s: float
    bandwidth_bps: float


@dataclass(frozen=True)
class AllReduceTiming:
    """The median time of an all-reduce of `n_bytes`, and its throughput in bits per second."""

    n_bytes: int
    seconds: float
    rate_bps: float


def measure_links(group: dist.ProcessGroup, *, budget_s: float) -> tuple[list[PairLink], list[tuple[int, int]]]:
    """Measure the link between each pair of ranks in both directions. All ranks must call this.

    Args:
        budget_s: No new pair is started after this many seconds.

    Returns:
        The measurements, which are equal on all ranks, and the pairs that were skipped.
    """
    rank, ranks = dist.get_rank(group), dist.get_world_size(group)
    pairs = itertools.combinations(range(ranks), 2)
    own: list[PairLink] = []
    began_s = time.monotonic()
    for one, other in pairs:
        if max_over_ranks(group, time.monotonic() - began_s)[0] > budget_s:
            return gather_links(group, own), [(one, other), *pairs]
        if rank in (one, other):
            own += measure_pair(group, one, other, THOROUGH)
    return gather_links(group, own), []


def measure_neighbors(
    group: dist.ProcessGroup, host_of_rank: Sequence[str], device: torch.device, effort: ProbeEffort
) -> list[PairLink]:
    """Measure the links between consecutive hosts, each named by its last rank. All ranks must call this.

    It takes two rounds of disjoint pairs, however many hosts there are.
    """
    rank = dist.get_rank(group)
    uses_nccl = is_gpu(device) and "nccl" in dist.get_backend_config(group)
    pairs = list(itertools.pairwise(Islands.from_keys(host_of_rank).groups))
    own: list[PairLink] = []
    for one, other in (*pairs[::2], *pairs[1::2]):
        if uses_nccl and (rank in one or rank in other):
            own += _measure_fabric(group, one, other, device, effort)
        elif rank in (one[-1], other[-1]):
            own += measure_pair(group, one[-1], other[-1], effort)
    return gather_links(group, own)


def _measure_fabric(
    group: dist.ProcessGroup, one: Sequence[int], other: Sequence[int], device: torch.device, effort: ProbeEffort
) -> list[PairLink]:
    """Time all-to-alls between the GPUs of two hosts, which use all their network adapters at once.

    The ranks of both hosts must call this. The last rank of each gets the incoming direction.
    """
    members = dist.get_process_group_ranks(group)
    both = new_group(sorted(members[rank] for rank in (*one, *other)), group_timeout_s(group), backend=WITH_NCCL)

    def time_s(pair_bytes: int, tries: int) -> float:
        sent = torch.zeros(both.size() * pair_bytes, dtype=torch.uint8, device=device)
        received = torch.empty_like(sent)
        seconds = [_time(lambda: dist.all_to_all_single(received, sent, group=both), device) for _ in range(tries)]
        return min(max_over_ranks(both, *seconds))

    round_trip_s = time_s(1, effort.pings)  # The first one also connects the ranks.
    crossing = len(one) * len(other)
    sizes = [max(1, effort.first_bytes // crossing)]
    while both.size() * sizes[-1] < effort.max_bytes:
        sizes.append(2 * sizes[-1])
    last = time_transfers(
        partial(time_s, tries=effort.transfers), sizes, empty_s=round_trip_s, enough_s=effort.enough_s
    )
    dist.destroy_process_group(both)
    rate_bps = 8 * transfer_rate(crossing * last.n_bytes, last.seconds, round_trip_s)
    ends = itertools.permutations((one[-1], other[-1]))
    links = [PairLink(source, target, round_trip_s / 2, rate_bps) for source, target in ends]
    return [link for link in links if link.target == dist.get_rank(group)]


def measure_chain(chain: dist.ProcessGroup, everyone: dist.ProcessGroup) -> float:
    """Return the bits per second of the slowest link between consecutive ranks of any chain, without its latency.

    All ranks of `everyone` must call this, each with its own Gloo group `chain`.
    """
    neighbors = [rank for rank in (chain.rank() - 1, chain.rank() + 1) if 0 <= rank < chain.size()]

    def exchange_s(n_bytes: int) -> float:
        sent = torch.zeros(n_bytes, dtype=torch.uint8, device="cpu")
        began_s = time.perf_counter()
        transfers = [dist.irecv(torch.empty_like(sent), group=chain, group_src=rank) for rank in neighbors]
        dist.barrier(chain)  # Otherwise, one direction's request queues behind the other direction's data.
        transfers += [dist.isend(sent, group=chain, group_dst=rank) for rank in neighbors]
        for transfer in filter(None, transfers):
            transfer.wait()
        return max_over_ranks(everyone, time.perf_counter() - began_s)[0]

    empty_s = min(exchange_s(1) for _ in range(CHAIN_TRIALS))
    last = time_transfers(exchange_s, CHAIN_BYTES, empty_s=empty_s, enough_s=CHAIN_ENOUGH_S, trials=CHAIN_TRIALS)
    return 8 * last.n_bytes / max(last.seconds - empty_s, 1e-6)


def measure_collectives(group: dist.ProcessGroup) -> list[AllReduceTiming]:
    """Time fp32 all-reduces of increasing size, skipping those that would take too long. All ranks must call this."""
    timings: list[AllReduceTiming] = []
    for n_bytes in COLLECTIVE_BYTES:
        if timings and COLLECTIVE_TRIES * timings[-1].seconds * n_bytes / timings[-1].n_bytes > COLLECTIVE_LIMIT_S:
            break
        values = torch.ones(n_bytes // 4)
        tries = [_time_all_reduce(group, values) for _ in range(COLLECTIVE_TRIES)]
        seconds = max_over_ranks(group, statistics.median(tries))[0]
        timings.append(AllReduceTiming(n_bytes, seconds, 8 * n_bytes / seconds))
    return timings


def measure_growing_all_reduces(
    group: dist.ProcessGroup, max_bytes: int, device: torch.device, min_over_ranks: Callable[[float], float]
) -> tuple[int, float, float]:
    """Time all-reduces of growing size, until one is long enough to show the bandwidth. All ranks must call this.

    Args:
        min_over_ranks: Returns the shortest of the ranks' times. Longer ones include waiting for a late peer.

    Returns:
        The last size in bytes, the seconds for its transfer, and the latency of an all-reduce in seconds.
    """

    def time_s(n_bytes: int) -> float:
        return _time_all_reduce(group, torch.zeros(max(1, n_bytes // 4), dtype=torch.float32, device=device))

    latency_s = min_over_ranks(min(time_s(4) for _ in range(2)))  # the first one may set up connections
    time_s(min(BURST_BYTES, max_bytes))
    size = min(GROWTH_FIRST_BYTES, max_bytes)
    while True:
        total_s = min_over_ranks(time_s(size))
        seconds = max(total_s - latency_s, total_s / 4)
        may_be_slow_start = latency_s > DISTANT_S and size < DISTANT_ENOUGH_BYTES and seconds >= GROWTH_ENOUGH_S
        enough_s = DISTANT_ENOUGH_S if may_be_slow_start else GROWTH_ENOUGH_S
        if seconds >= enough_s or size >= max_bytes:
            return size, min(total_s, (1.0 + MAX_LATENCY_SHARE) * seconds), latency_s
        size = min(max_bytes, round(size * min(MAX_GROWTH, 1.5 * enough_s / seconds)))


def measure_pair(group: dist.ProcessGroup, one: int, other: int, effort: ProbeEffort) -> list[PairLink]:
    """Measure the link between two ranks both ways, and return the incoming direction. Both ranks must call this."""
    rank = dist.get_rank(group)
    latency_s = _ping(group, other, effort.pings) if rank == one else _answer_pings(group, one, effort.pings)
    links = []
    for source, target in ((one, other), (other, one)):
        if rank == source:
            _send_test_data(group, target, effort)
        else:
            links.append(PairLink(source, target, latency_s, _measure_receive_rate(group, source, effort)))
    return links


def gather_links(group: dist.ProcessGroup, own: list[PairLink]) -> list[PairLink]:
    """Return the links that all ranks have measured, sorted by source and target."""
    rows = all_gather_json([dataclasses.astuple(link) for link in own], group)
    return [PairLink(*values) for values in sorted(itertools.chain.from_iterable(rows))]


def probe_islands(group: dist.ProcessGroup) -> DetectedIslands:
    """Measure the links and group the ranks into islands. All ranks must call this, and get the same result.

    Nothing is measured if all ranks are on one host.

    Args:
        group: A Gloo group that is not in use during the call.
    """
    ranks = dist.get_world_size(group)
    if ranks < MIN_RANKS_FOR_ISLANDS:
        return DetectedIslands(Islands.flat(ranks), f"{ranks} ranks are too few for islands of several ranks each")
    hosts = all_gather_json(host_key(), group, inline_bytes=HOST_KEY_BYTES)
    if len(set(hosts)) == 1:
        return DetectedIslands(Islands.flat(ranks), "all ranks run on one host")
    links = None
    reason = f"{ranks:,} ranks are too many to measure every pair"
    if ranks <= MAX_MEASURED_RANKS:
        links = measure_quickly(group, budget_s=ISLAND_BUDGET_S)
        reason = f"the links are too slow to be measured within {ISLAND_BUDGET_S:g} s"
    if links is None:
        by_host = Islands.from_keys(hosts)
        if by_host.size in (None, 1):
            return DetectedIslands(Islands.flat(ranks), reason)
        return DetectedIslands(by_host, f"each host is an island, because {reason}")
    return find_islands(cost_matrix(links, ranks))


def measure_quickly(group: dist.ProcessGroup, *, budget_s: float) -> list[PairLink] | None:
    """Measure the links of all rank pairs repeatedly, or return None on timeout. All ranks must call this."""
    rank, ranks = dist.get_rank(group), dist.get_world_size(group)
    began_s = time.monotonic()
    own: list[PairLink] = []
    for pairs in ISLAND_SWEEPS * tournament(ranks):
        if max_over_ranks(group, time.monotonic() - began_s)[0] > budget_s:
            return None
        for one, other in pairs:
            if rank in (one, other):
                own += measure_pair(group, one, other, QUICK)
    return gather_links(group, best_measurements(own))


def best_measurements(links: Sequence[PairLink]) -> list[PairLink]:
    """Keep the lowest latency and highest bandwidth seen in each direction, since noise only slows a link down."""
    best: dict[tuple[int, int], PairLink] = {}
    for link in links:
        direction = (link.source, link.target)
        previous = best.get(direction, link)
        latency_s = min(previous.latency_s, link.latency_s)
        best[direction] = PairLink(*direction, latency_s, max(previous.bandwidth_bps, link.bandwidth_bps))
    return list(best.values())


def cost_matrix(links: Sequence[PairLink], ranks: int) -> list[list[float]]:
    """Return the [ranks][ranks] matrix of `transfer_seconds`, with zeros on the diagonal."""
    table = [[0.0] * ranks for _ in range(ranks)]
    for link in links:
        table[link.source][link.target] = transfer_seconds(link.latency_s, link.bandwidth_bps)
    return table


def tournament(ranks: int) -> list[list[tuple[int, int]]]:
    """Schedule all pairs in the fewest rounds, with each rank in at most one pair per round (circle method).

    >>> tournament(4)
    [[(0, 3), (1, 2)], [(0, 2), (1, 3)], [(0, 1), (2, 3)]]
    """
    seats = list(range(ranks + ranks % 2))
    rounds = []
    for _ in range(len(seats) - 1):
        half = len(seats) // 2
        pairs = zip(seats[:half], reversed(seats[half:]), strict=True)
        rounds.append([(min(pair), max(pair)) for pair in pairs if max(pair) < ranks])
        seats = [seats[0], seats[-1], *seats[1:-1]]
    return rounds


def _time_all_reduce(group: dist.ProcessGroup, values: torch.Tensor) -> float:
    return _time(lambda: dist.all_reduce(values, group=group), values.device)


def _time(collective: Callable[[], object], device: torch.device) -> float:
    synchronize(device)
    begin = time.perf_counter()
    collective()
    synchronize(device)
    return time.perf_counter() - begin


def _ping(group: dist.ProcessGroup, peer: int, pings: int) -> float:
    """Measure half the median round trip, and send the result to the peer."""
    byte = torch.zeros(1, dtype=torch.float64)
    trips = []
    for _ in range(pings):
        before = time.perf_counter()
        dist.send(byte, group=group, group_dst=peer)
        dist.recv(byte, group=group, group_src=peer)
        trips.append(time.perf_counter() - before)
    latency_s = statistics.median(trips[2:]) / 2
    dist.send(torch.tensor([latency_s], dtype=torch.float64), group=group, group_dst=peer)
    return latency_s


def _answer_pings(group: dist.ProcessGroup, peer: int, pings: int) -> float:
    value = torch.zeros(1, dtype=torch.float64)
    for _ in range(pings):
        dist.recv(value, group=group, group_src=peer)
        dist.send(value, group=group, group_dst=peer)
    dist.recv(value, group=group, group_src=peer)
    return float(value)


def _send_test_data(group: dist.ProcessGroup, peer: int, effort: ProbeEffort) -> None:
    """Send test data of each size that the receiver requests, until it requests zero bytes."""
    wanted = torch.tensor([effort.first_bytes])
    while n_bytes := int(wanted):
        block = torch.zeros(n_bytes // BLOCKS, dtype=torch.uint8)
        for _ in range(BLOCKS):
            dist.send(block, group=group, group_dst=peer)
        dist.recv(wanted, group=group, group_src=peer)


def _measure_receive_rate(group: dist.ProcessGroup, peer: int, effort: ProbeEffort) -> float:
    """Double the transfer size until it can be timed, and return the best rate in bits per second."""
    n_bytes, rates = effort.first_bytes, list[float]()
    while n_bytes:
        block, arrivals = torch.zeros(n_bytes // BLOCKS, dtype=torch.uint8), []
        for _ in range(BLOCKS):
            dist.recv(block, group=group, group_src=peer)
            arrivals.append(time.perf_counter())
        second_half_s = arrivals[-1] - arrivals[BLOCKS // 2 - 1]
        if 2 * second_half_s >= effort.enough_s or n_bytes >= effort.max_bytes:
            rates.append(4 * n_bytes / max(second_half_s, 1e-9))
            n_bytes = 0 if len(rates) == effort.transfers else n_bytes
        else:
            n_bytes *= 2
        dist.send(torch.tensor([n_bytes]), group=group, group_dst=peer)
    return max(rates)
