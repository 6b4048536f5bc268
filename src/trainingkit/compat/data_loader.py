"""The private state of PyTorch's DataLoader, which has no public way to replace its sampler or restart its workers."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

from torch.utils.data import DataLoader


def restart_workers(loader: DataLoader[Any]) -> None:
    """Make the next pass start new workers even if they are persistent, so that they get the dataset as it is now."""
    loader._iterator = None


def has_unstarted_workers(loader: DataLoader[Any]) -> bool:
    """Return whether the loader has persistent workers that have not been started yet."""
    return loader.persistent_workers and loader._iterator is None


def with_indices(loader: DataLoader[Any], indices: Iterable[Any]) -> DataLoader[Any]:
    """Return a copy of `loader` that uses `indices` as its batch sampler, or as its sampler if it does not batch."""
    other = copy.copy(loader)
    vars(other)["sampler" if loader.batch_sampler is None else "batch_sampler"] = indices  # DataLoader forbids setattr.
    restart_workers(other)
    return other
