"""Measure a link's bandwidth, latency and CPU cost per byte with all-reduces of several sizes.

ring(n) = 2 (N-1)/N n             bytes that a rank sends in an all-reduce of n bytes
seconds = latency + ring / rate
byte    = CPU seconds of this process / bytes sent (for adding, copying and system calls)
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import torch
import torch.distributed as dist

from trainingkit.cluster.probe.collectives import (
    COLLECTIVE_TRIES,
    AllReduceTiming,
    measure_collectives,
    measure_tiny_all_reduce,
)
from trainingkit.core.ring import ring_bytes
from trainingkit.core.units import parse_seconds
from trainingkit.sync.auto.forecast import Link
from trainingkit_lab.netlab.spec import parse_rate

TCP_SHARE = 1448 / 1514
"""The fraction of a full Ethernet frame that is TCP payload."""
STATED = "told"
"""Marks a link that the user specified instead of measuring it."""


def stated_link(rate: str, delay: str) -> Link | None:
    """Parse a line rate such as "25mbit" and a one-way delay. Return None for "unshaped".

    Raises:
        ConfigError: If either value is malformed.
    """
    rate_bps = parse_rate(rate, field="--link")
    delay_s = parse_seconds(delay, field="--delay")
    return None if rate_bps is None else Link(rate_bps / 8 * TCP_SHARE, delay_s)


def wire_bps(link: Link) -> float:
    """Return the line rate in bits per second, including headers."""
    return 8 * link.bytes_per_s / TCP_SHARE


def measure_link(group: dist.ProcessGroup) -> tuple[Link, float]:
    """Measure the link and the CPU seconds per byte. All ranks must call this, and get the same result."""
    ranks = dist.get_world_size(group)
    tiny_s = measure_tiny_all_reduce(group)
    before = time.process_time()
    collectives = measure_collectives(group)
    spent_s = time.process_time() - before
    sent = sum(COLLECTIVE_TRIES * ring_bytes(each.n_bytes, ranks) for each in collectives)
    byte_s = torch.tensor([spent_s / sent / ranks], dtype=torch.float64)
    dist.all_reduce(byte_s, group=group)
    return link_from_timings(collectives, tiny_s, ranks), float(byte_s)


def link_from_timings(collectives: Sequence[AllReduceTiming], tiny_s: float, ranks: int) -> Link:
    """Estimate the link from the largest timed all-reduce. `tiny_s` is the duration of a nearly empty all-reduce."""
    biggest = max(collectives, key=lambda each: each.n_bytes)
    return Link(ring_bytes(biggest.n_bytes, ranks) / max(biggest.seconds - tiny_s, biggest.seconds / 2), tiny_s)
