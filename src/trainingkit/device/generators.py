"""Seed the random generators that a pass on one device draws from, as often as once per micro-batch.

`torch.manual_seed` seeds every device of every backend. For each backend that is not initialized, it also formats a
traceback, which looks up each file of the call stack. `torch.random.fork_rng` saves the state of every GPU by default.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch


def seed_generators(seed: int, device_type: str) -> None:
    """Seed the CPU's generator and, for "cuda", that of the current GPU."""
    torch.default_generator.manual_seed(seed)
    if device_type == "cuda":
        torch.cuda.manual_seed(seed)


def seed_all_devices(seed: int) -> None:
    """Seed the generators of the CPU and of every GPU."""
    torch.default_generator.manual_seed(seed)
    if torch.cuda.is_available():
        torch.cuda.manual_seed_all(seed)


@contextlib.contextmanager
def seeded(seed: int, device_type: str) -> Iterator[None]:
    """Apply `seed_generators` in this context, and then restore those generators."""
    with torch.random.fork_rng([torch.cuda.current_device()] if device_type == "cuda" else []):
        seed_generators(seed, device_type)
        yield
