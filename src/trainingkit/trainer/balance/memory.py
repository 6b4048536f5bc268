"""Estimate the largest batch that fits in this rank's memory.

All memory allocated since the start of training is assumed to scale with the batch size. This is conservative, because
it includes gradients and optimizer states.
"""

from __future__ import annotations

import gc
import math
import resource
import time

import torch

from trainingkit.cluster.machine import available_memory
from trainingkit.cluster.peak_memory import peak_bytes, process_bytes, reset_peak
from trainingkit.device import allocated_bytes, empty_cache, reserved_bytes, unreserved_bytes

USABLE = 0.8
"""The fraction of free memory that larger batches may use. The rest is a safety margin."""
EVERY_S = 4.0
"""Seconds between memory readings, which take a few milliseconds. A larger batch triggers one immediately."""
BUDGETED = 3
"""Initial steps to ignore under `memory.budget`, because they keep fewer activations than later steps."""


def free_memory(device: torch.device) -> None:
    """Release the memory that a failed step left behind."""
    gc.collect()
    empty_cache(device)


class Memory:
    """Tracks the peak and free memory of one rank.

    Args:
        device: The training device.
        sharing: The number of this job's processes that share the host's memory.
        budget: The limit in bytes for this process or its GPU, or None for no limit.
    """

    def __init__(self, device: torch.device, *, sharing: int = 1, budget: int | None = None) -> None:
        self._device = device
        self._sharing = sharing
        self._budget = budget
        self._calls = 0
        self._looked_s = 0.0
        self._held = 0
        self._highest = 0
        self._most = math.inf
        self._before: int | None = None

    def begin(self) -> None:
        """Record the baseline before the first step, ignoring the temporary peak from loading the model."""
        if self._before is not None:
            return
        self._highest = 0
        if self._device.type == "cuda":
            self._before = allocated_bytes(self._device)
            return
        reset_peak(self._device)
        self._before = process_bytes().get("VmRSS", 0)

    def max_batch_size(self, samples: int) -> float:
        """Return the largest batch that should fit, given that a step with `samples` samples just ran."""
        grown, self._held = samples > self._held, max(self._held, samples)
        self._calls += 1
        if self._budget is not None and self._calls <= BUDGETED:
            return samples
        due = grown or self._budget is not None or time.monotonic() - self._looked_s >= EVERY_S
        if self._before is not None and due:
            self._looked_s = time.monotonic()
            sample_bytes = max(1.0, (self._highest_bytes() - self._before) / self._held)
            self._most = self._held + max(0.0, USABLE * self.free_bytes()) // sample_bytes
        return max(self._most, samples)

    def headroom_factor(self) -> float:
        """Return the factor by which this process's peak memory could grow and still fit."""
        return 1.0 + max(0.0, USABLE * self.free_bytes()) / max(1, self._highest_bytes())

    def _highest_bytes(self) -> int:
        """Return the peak since the first step. It is tracked here because `memory.budget` resets the counter."""
        self._highest = max(self._highest, peak_bytes(self._device))
        return self._highest

    def free_bytes(self) -> float:
        """Return the bytes that remain free at the peak of a step."""
        highest = self._highest_bytes()
        free = [math.inf if self._budget is None else self._budget - highest]
        if self._device.type == "cuda":
            return min(*free, unreserved_bytes(self._device) + reserved_bytes(self._device) - highest)
        status = process_bytes()
        returned = highest - status.get("VmRSS", 0)  # The next step allocates this again.
        free.append((available_memory() - returned) / self._sharing)
        for kind, name in ((resource.RLIMIT_AS, "VmPeak"), (resource.RLIMIT_DATA, "VmData")):
            limit, _ = resource.getrlimit(kind)
            if limit != resource.RLIM_INFINITY:
                free.append(limit - status.get(name, 0) - returned)
        return min(free)
