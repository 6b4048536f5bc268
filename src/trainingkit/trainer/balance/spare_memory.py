"""Measure how much more memory a rank's steps could take, from their peak and the free memory."""

from __future__ import annotations

import functools
import math
import resource
from collections.abc import Callable

import torch

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.peak_memory import peak_bytes, process_bytes
from trainingkit.device import allocated_bytes, is_gpu, reserved_bytes, unreserved_bytes

USABLE_FREE_FRACTION = 0.8
"""The fraction of free memory that larger batches or stages may use. The rest is a safety margin."""
READ_INTERVAL_S = 4.0
"""Seconds between memory readings, which take a few milliseconds."""


def peak_growth(device: torch.device, *, sharing: int, budget: int | None, fixed_bytes: int = 0) -> float:
    """Return the factor by which this process's peak could grow and still fit. Call it right after a step.

    Args:
        sharing: The number of this job's processes that share the host's memory.
        budget: The limit in bytes for this process or its GPU, or None for no limit.
        fixed_bytes: A part of the peak that would not grow.
    """
    peak = peak_bytes(device)
    free = min(_free_at_peak(device, peak, sharing), math.inf if budget is None else budget - peak)
    return 1.0 + max(0.0, USABLE_FREE_FRACTION * free) / max(1, peak - fixed_bytes)


def batch_growth_meter(device: torch.device, *, sharing: int, budget: int | None) -> Callable[[], float]:
    """Return a function that tells by which factor the batch of the latest step could grow. See `peak_growth`."""

    @functools.cache  # On a CPU, each reading costs the next step its page faults.
    def bytes_between_steps() -> int:
        if is_gpu(device):
            return allocated_bytes(device)
        return_free_pages()
        return process_bytes().get("VmRSS", 0)

    return lambda: peak_growth(device, sharing=sharing, budget=budget, fixed_bytes=bytes_between_steps())


def _free_at_peak(device: torch.device, peak: int, sharing: int) -> float:
    if is_gpu(device):
        return unreserved_bytes(device) + reserved_bytes(device) - peak
    status = process_bytes()
    returned = peak - status.get("VmRSS", 0)  # The next step allocates this again.
    free = [(available_memory() - returned) / sharing]
    for kind, name in ((resource.RLIMIT_AS, "VmPeak"), (resource.RLIMIT_DATA, "VmData")):
        limit, _ = resource.getrlimit(kind)
        if limit != resource.RLIM_INFINITY:
            free.append(limit - status.get(name, 0) - returned)
    return min(free)
