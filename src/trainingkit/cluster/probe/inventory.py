"""Measure every rank's host and links, share the results with all ranks, and report slow outliers.

This works in a single process and under any launcher. `ProbeResult.table` is the content of cluster.toml. `trainingkit
probe --workers N` runs this module with the arguments FILE and SECONDS, and rank 0 writes the table to FILE.
"""

from __future__ import annotations

import dataclasses
import json
import statistics
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from pydantic import TypeAdapter

from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.probe.collectives import AllReduceTiming, PairLink, measure_collectives, measure_links
from trainingkit.cluster.probe.compute import TRAINING_TRIAL_S, HostRates, TrainingRates, measure_host, measure_training
from trainingkit.cluster.rank import Place, find_place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.worker_exit import die_with_parent, run_and_exit
from trainingkit.core.files import write_atomic
from trainingkit.core.units import format_seconds

OUTLIER_RATIO = 1.5
LATENCY_SLACK_S = 0.5e-3
"""Smaller latency differences are treated as scheduling noise."""
MIN_COMPARED = 3

_NETWORK_ADVICE = "Check its cable, switch port, duplex and what else uses the link; or leave it out."
_HOST_ADVICE = "Check what else runs there, its clock and its cooling; or give it less work."

FORMAT = 1
FAST_BPS = 2e8
"""An all-reduce throughput that only links within a host or a data center reach."""


@dataclass(frozen=True)
class ProbeResult:
    """The results of the probe.

    Args:
        training: Each rank's training speed while all ranks train.
        not_measured: The pairs of ranks that were skipped for lack of time.
        odd: One sentence for each unusually slow host or link.
    """

    hosts: tuple[HostRates, ...]
    links: tuple[PairLink, ...] = ()
    collectives: tuple[AllReduceTiming, ...] = ()
    not_measured: tuple[tuple[int, int], ...] = ()
    odd: tuple[str, ...] = ()
    training: tuple[TrainingRates, ...] = ()

    def table(self) -> dict[str, Any]:
        """Return the inventory as a table that can be written as JSON or TOML."""
        return {
            "format": FORMAT,
            "odd": list(self.odd),
            "not_measured": [list(pair) for pair in self.not_measured],
            "hosts": [dataclasses.asdict(host) for host in self.hosts],
            "training": [dataclasses.asdict(rates) for rates in self.training],
            "links": [dataclasses.asdict(link) for link in self.links],
            "collectives": [dataclasses.asdict(collective) for collective in self.collectives],
        }


def probe(place: Place, *, budget_s: float) -> ProbeResult:
    """Join the distributed job, measure its hosts and links, and leave. All ranks must call this.

    Args:
        budget_s: No new pair is started after this many seconds.

    Raises:
        ClusterError: If ranks are missing.
        RuntimeError: If a rank or a connection is lost during the probe.
    """
    torch.set_num_threads(threads_per_worker(place.local_world_size))
    joined = join(place, join_s=60.0, timeout_s=120.0)
    result = probe_cluster(place.rank, joined.group if joined else None, budget_s=budget_s)
    leave()
    return result


def probe_cluster(
    rank: int, group: dist.ProcessGroup | None, *, budget_s: float | None, try_s: float = TRAINING_TRIAL_S
) -> ProbeResult:
    """Measure hosts and links with torch's current thread count. All ranks of the group must call this.

    Args:
        group: None for a single process.
        budget_s: No new pair is started after this many seconds. With None, pairs are neither measured nor listed.
        try_s: Seconds per training measurement.
    """
    host = measure_host(rank)
    if group is None:
        return ProbeResult((host,), training=(measure_training(0, None, try_s=try_s),))
    dist.barrier(group=group)
    links, skipped = ([], []) if budget_s is None else measure_links(group, budget_s=budget_s)
    collectives = measure_collectives(group)
    hosts = _gather_rates(group, host)
    # The planner uses the measured costs of messages only within one host.
    fast_links = collectives[-1].rate_bps > FAST_BPS and len({each.name for each in hosts}) == 1
    own = measure_training(rank, group, fast_links=fast_links, try_s=try_s)
    odd = tuple(describe_outliers(hosts, links))
    return ProbeResult(hosts, tuple(links), tuple(collectives), tuple(skipped), odd, _gather_rates(group, own))


def _gather_rates[T](group: dist.ProcessGroup, own: T) -> tuple[T, ...]:
    """Return the measurements of all ranks."""
    adapter = TypeAdapter(type(own))
    return tuple(adapter.validate_python(each) for each in all_gather_json(adapter.dump_python(own), group))


def describe_outliers(hosts: Sequence[HostRates], links: Sequence[PairLink]) -> list[str]:
    """Describe each host or link that is `OUTLIER_RATIO` times worse than the median, with advice.

    Ranks on the same host are not compared, because they communicate through memory and share the same cores. With
    fewer than three hosts there is no majority to compare with.
    """
    names = {host.rank: host.name for host in hosts}
    between = [link for link in links if names[link.source] != names[link.target]]
    labels = {host.rank: f"rank {host.rank} ({host.name})" for host in hosts}
    return _slow_links(labels, between) + _high_latency_hosts(labels, between) + _slow_hosts(hosts)


def outliers[K](values: Mapping[K, float], *, lower_is_worse: bool, slack: float = 0.0) -> list[tuple[K, float]]:
    """Return (key, median) for each value that is `OUTLIER_RATIO` times worse than the median.

    >>> outliers({0: 100.0, 1: 98.0, 2: 20.0}, lower_is_worse=True)
    [(2, 98.0)]
    """
    if len(values) < MIN_COMPARED:
        return []
    median = statistics.median(values.values())
    if lower_is_worse:
        return [(key, median) for key, value in values.items() if value * OUTLIER_RATIO < median]
    return [(key, median) for key, value in values.items() if value > median * OUTLIER_RATIO and value > median + slack]


def host_rates_bps(links: Iterable[PairLink]) -> dict[int, float]:
    """Return each rank's median bandwidth to its peers, using the slower direction of each pair.

    The median keeps one slow host from making its peers look slow.
    """
    slower: dict[tuple[int, int], float] = {}
    for link in links:
        pair = (min(link.source, link.target), max(link.source, link.target))
        slower[pair] = min(slower.get(pair, link.bandwidth_bps), link.bandwidth_bps)
    return _median_by_rank(slower)


def _slow_links(names: dict[int, str], links: Sequence[PairLink]) -> list[str]:
    rates = host_rates_bps(links)
    slow = outliers(rates, lower_is_worse=True)
    sentences = [
        f"{names[rank]} has a slow link: {rates[rank] / 1e6:.3g} Mbit/s, where the median is {median / 1e6:.3g}. "
        + _NETWORK_ADVICE
        for rank, median in slow
    ]
    slow_ranks = {rank for rank, _ in slow}
    bandwidths = {number: link.bandwidth_bps for number, link in enumerate(links)}
    for number, median in outliers(bandwidths, lower_is_worse=True):
        link = links[number]
        if not slow_ranks & {link.source, link.target}:
            where = f"{names[link.source]} to {names[link.target]}"
            comparison = f"{link.bandwidth_bps / 1e6:.3g} Mbit/s, where the median is {median / 1e6:.3g}"
            sentences.append(f"The link from {where} is slow: {comparison}. Check the route between the two.")
    return sentences


def _high_latency_hosts(names: dict[int, str], links: Sequence[PairLink]) -> list[str]:
    latencies = _median_by_rank({(link.source, link.target): link.latency_s for link in links})
    return [
        f"{names[rank]} is far away: {format_seconds(latencies[rank])} one way, where the median is "
        f"{format_seconds(median)}. Put it into a group of its own, or leave it out."
        for rank, median in outliers(latencies, lower_is_worse=False, slack=LATENCY_SLACK_S)
    ]


def _slow_hosts(hosts: Sequence[HostRates]) -> list[str]:
    rates: tuple[tuple[str, Callable[[HostRates], float], str], ...] = (
        ("fp32 products", lambda host: host.gemm_fp32_gflops, "GFLOP/s"),
        ("bf16 products", lambda host: host.gemm_bf16_gflops, "GFLOP/s"),
        ("copies", lambda host: host.copy_gb_per_s, "GB/s"),
    )
    sentences = []
    for what, rate, unit in rates:
        best: dict[str, float] = {}
        for host in hosts:
            best[host.name] = max(best.get(host.name, 0.0), rate(host))
        for name, median in outliers(best, lower_is_worse=True):
            comparison = f"{best[name]:.3g} {unit} for {what}, where the median is {median:.3g}"
            sentences.append(f"Host {name} computes slowly: {comparison}. {_HOST_ADVICE}")
    return sentences


def _median_by_rank(values: dict[tuple[int, int], float]) -> dict[int, float]:
    by_rank: dict[int, list[float]] = {}
    for pair, value in values.items():
        for rank in pair:
            by_rank.setdefault(rank, []).append(value)
    return {rank: statistics.median(samples) for rank, samples in sorted(by_rank.items())}


def main(file: str, budget_s: str) -> None:
    """Run the probe as one rank of a job. Rank 0 writes the result to `file`."""
    die_with_parent()
    place = find_place()
    inventory = probe(place, budget_s=float(budget_s))
    if place.rank == 0:
        write_atomic(Path(file), json.dumps(inventory.table()))


if __name__ == "__main__":
    run_and_exit(lambda: main(*sys.argv[1:]))
