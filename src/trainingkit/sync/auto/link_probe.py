"""Measure the link before the first step, so that "auto" never starts with an exchange that takes minutes.

The probe times a few all-reduces on DDP's own process group, which on GPUs is the path that NCCL takes. It needs about
a second on a slow link and milliseconds on a fast one. Nothing is measured if all ranks are on one host.
"""

from __future__ import annotations

import time
import zlib
from collections import Counter
from dataclasses import dataclass

import torch
import torch.distributed as dist

from trainingkit.cluster.machine import host_key
from trainingkit.core.ring import ring_bytes
from trainingkit.device import synchronize
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.control import RowExchange

FIRST_BYTES = 256 << 10
MOST_BYTES = 16 << 20
ENOUGH_S = 0.35
"""A transfer this long is not dominated by TCP's slow start or a token bucket's burst."""
MOST_GROWTH = 8.0
SLOW_S = 0.25
FAST_RATE = 2.5e8
"""A link is slow if an uncompressed exchange takes over `SLOW_S`, unless it carries this many bytes per second."""


@dataclass(frozen=True)
class Network:
    """What is known about a job's network before the first step. It is equal on all ranks.

    Args:
        ranks: Number of ranks that exchange gradients.
        host_ranks: The most ranks on any one host.
        plain_bytes: Bytes that each rank sends in an uncompressed exchange.
        slow_link: The measured link if it is too slow for that exchange, otherwise None.
    """

    ranks: int = 1
    host_ranks: int = 1
    plain_bytes: float = 0.0
    slow_link: Link | None = None


def probe_network(
    group: dist.ProcessGroup, control: dist.ProcessGroup, gradient_bytes: int, device: torch.device
) -> Network:
    """Count the hosts and measure the link between them. All ranks must call this.

    Args:
        group: DDP's process group.
        control: A Gloo group of the same ranks.
        gradient_bytes: The size of the model's gradients, which no transfer exceeds.
        device: The device of the gradients.
    """
    values = RowExchange(control, 1)
    hosts = Counter(_gather(values, zlib.crc32(host_key().encode())))
    ranks = hosts.total()
    plain_bytes = ring_bytes(gradient_bytes, ranks)
    if len(hosts) == 1:
        return Network(ranks, ranks, plain_bytes)
    link = _measure(group, values, min(gradient_bytes, MOST_BYTES), device)
    slow = link.bytes_per_s < FAST_RATE and plain_bytes > SLOW_S * link.bytes_per_s
    return Network(ranks, max(hosts.values()), plain_bytes, link if slow else None)


def _measure(group: dist.ProcessGroup, values: RowExchange, most_bytes: int, device: torch.device) -> Link:
    """Time all-reduces of growing size. The shortest time counts, because the other ranks also waited for a peer."""
    empty_s = min(_all_reduce_s(group, 4, device) for _ in range(2))  # the first one may set up connections
    latency_s, size = min(_gather(values, empty_s)), min(FIRST_BYTES, most_bytes)
    while True:
        total_s = min(_gather(values, _all_reduce_s(group, size, device)))
        seconds = max(total_s - latency_s, total_s / 4)
        if seconds >= ENOUGH_S or size >= most_bytes:
            ranks = dist.get_world_size(group)
            return Link(ring_bytes(size, ranks) / seconds, latency_s / (ranks - 1) / 2)
        size = min(most_bytes, round(size * min(MOST_GROWTH, 1.5 * ENOUGH_S / seconds)))


def _all_reduce_s(group: dist.ProcessGroup, size: int, device: torch.device) -> float:
    tensor = torch.zeros(max(1, size // 4), dtype=torch.float32, device=device)
    synchronize(device)
    begin = time.perf_counter()
    dist.all_reduce(tensor, group=group)
    synchronize(device)
    return time.perf_counter() - begin


def _gather(values: RowExchange, value: float) -> list[float]:
    values.start([value])
    return [row[0] for row in values.finish() or ()]
