"""Measure the link before the first step, so that "auto" never starts with an exchange that takes minutes.

The probe times a few all-reduces on DDP's own process group, which on GPUs is the path that NCCL takes. It needs about
a second on a slow link and milliseconds on a fast one. Nothing is measured if all ranks are on one host.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import torch
import torch.distributed as dist

from trainingkit.cluster.machine import host_key
from trainingkit.cluster.probe.collectives import measure_growing_all_reduces
from trainingkit.core.ring import ring_bytes
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.control import RowExchange

MAX_PROBE_BYTES = 16 << 20
SLOW_EXCHANGE_S = 0.25
FAST_RATE = 2.5e8
"""A link below this rate, in bytes per second, is slow if an uncompressed exchange takes over `SLOW_EXCHANGE_S`."""


@dataclass(frozen=True)
class Network:
    """What is known about a job's network before the first step. It is equal on all ranks.

    Args:
        hosts: An ID of each rank's host.
        plain_bytes: Bytes that each rank sends in an uncompressed exchange.
        link: The measured link, or None if all ranks are on one host.
    """

    hosts: tuple[int, ...] = (0,)
    plain_bytes: float = 0.0
    link: Link | None = None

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


def probe_network(
    group: dist.ProcessGroup,
    control: dist.ProcessGroup,
    gradient_bytes: int,
    device: torch.device,
    known: Link | None = None,
) -> Network:
    """Count the hosts and measure the link between them. All ranks must call this.

    Args:
        group: DDP's process group.
        control: A Gloo group of the same ranks.
        gradient_bytes: The size of the model's gradients, which no transfer exceeds.
        device: The device of the gradients.
        known: A link measured earlier, which replaces the measurement.
    """
    values = RowExchange(control, 1)
    hosts = tuple(map(int, _gather_scalar(values, zlib.crc32(host_key().encode()))))
    ranks = len(hosts)
    plain_bytes = ring_bytes(gradient_bytes, ranks)
    if len(set(hosts)) == 1:
        return Network(hosts, plain_bytes)
    if known is not None:
        return Network(hosts, plain_bytes, known)
    size, seconds, latency_s = measure_growing_all_reduces(
        group, min(gradient_bytes, MAX_PROBE_BYTES), device, lambda own_s: min(_gather_scalar(values, own_s))
    )
    return Network(hosts, plain_bytes, Link(ring_bytes(size, ranks) / seconds, latency_s / (ranks - 1) / 2))


def _gather_scalar(exchange: RowExchange, value: float) -> list[float]:
    exchange.start([value])
    return [row[0] for row in exchange.finish() or ()]
