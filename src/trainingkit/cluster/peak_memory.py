"""Measure peak memory: with the CUDA allocator's statistics on a GPU, and with the kernel's on a CPU."""

from __future__ import annotations

from pathlib import Path

import torch

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.device import peak_allocated_bytes, reset_peak_allocated

STATUS = Path("/proc/self/status")
CLEAR_REFS = Path("/proc/self/clear_refs")
RESET_PEAK = "5"
"""Writing this to `CLEAR_REFS` resets the peak resident size; see proc(5)."""
_lifetime_peak = {"VmHWM": 0}


def reset_peak(device: torch.device) -> None:
    """Reset the peak. Free heap pages are released first, because the kernel would count them."""
    if device.type == "cuda":
        reset_peak_allocated(device)
    else:
        reset_resident_peak()


def peak_bytes(device: torch.device) -> int:
    """Return the peak since `reset_peak`, or 0 if the system does not report it."""
    if device.type == "cuda":
        return peak_allocated_bytes(device)
    return process_bytes().get("VmHWM", 0)


def lifetime_peak_bytes() -> int:
    """Return the highest resident memory of this process, regardless of `reset_peak`."""
    _lifetime_peak["VmHWM"] = max(_lifetime_peak["VmHWM"], process_bytes().get("VmHWM", 0))
    return _lifetime_peak["VmHWM"]


def process_bytes() -> dict[str, int]:
    """Return this process's memory counters, such as `VmRSS`. The result is empty without /proc."""
    try:
        rows = [line.split() for line in STATUS.read_text(encoding="ascii", errors="replace").splitlines()]
    except OSError:
        return {}
    return {row[0].rstrip(":"): 1024 * int(row[1]) for row in rows if len(row) == 3 and row[2] == "kB"}


def reset_resident_peak() -> bool:
    """Reset the kernel's peak of this process, and return whether the kernel allowed that."""
    lifetime_peak_bytes()
    return_free_pages()
    try:
        CLEAR_REFS.write_text(RESET_PEAK)
    except OSError:
        return False
    return True
