"""The memory that a host offers its workers. `memory_model.py` counts what they need. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from trainingkit.core.units import format_bytes

PROCESS_BYTES = 450_000_000
"""Resident memory of one worker before its model: interpreter, PyTorch, transformers (measured: 380 to 440 MB)."""
BUS_RATE, DISK_RATE = 12e9, 2e9
"""Assumed bytes per second between a GPU and its host, and from a disk."""
SHARDING_RATE = 1e9
"""Hosts whose link has fewer bytes per second form a pipeline instead of sharding a model."""


class HostMemory(NamedTuple):
    """The memory of one host of a run, in bytes.

    Attributes:
        ram: The free host memory.
        gpus: The size of each worker's GPU. It is empty if the workers train on the CPU.
        is_launched: Whether srun, torchrun or MPI has started the workers, so that our options cannot change them.
    """

    ram: int
    gpus: tuple[int, ...]
    workers: int = 1
    hosts: int = 1
    is_launched: bool = False

    @property
    def device_bytes(self) -> int:
        """The bytes available for tensors on the smallest training device."""
        return min(self.gpus, default=max(0, self.ram // self.workers - PROCESS_BYTES))


@dataclass(frozen=True)
class Device:
    """The memory and compute speed of one worker's device.

    Args:
        capacity: The bytes that its tensors may take.
        flops: The FLOP/s of a large matmul.
        spare_ram: The host memory for a GPU's streamed weights.
    """

    capacity: int
    flops: float = 1e14
    spare_ram: int = 0


@dataclass(frozen=True)
class SlowestLink:
    """The slowest link between workers, in bytes per second and seconds of one-way latency."""

    rate: float = BUS_RATE
    latency_s: float = 0.0


class MinimumMemory(NamedTuple):
    """Lower bounds on one worker's bytes, without activations. `gpu` is 0 on a CPU."""

    host: int
    gpu: int = 0

    def __str__(self) -> str:
        host = format_bytes(self.host)
        return f"{format_bytes(self.gpu)} of GPU memory and {host} of host memory" if self.gpu else host
