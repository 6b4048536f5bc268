"""An infinite, resumable batch loader that prefetches in threads.

Global batch g consists of the positions [g * G, (g + 1) * G) of the sample order, with G = batch_size * world_size.
Each rank takes a contiguous slice of it: `batch_size` samples, or as many as `deal` assigns. Prefetched batches count
as consumed only once they are delivered.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.batch import Batch, gather
from trainingkit.data.contract import Source
from trainingkit.data.order import SampleOrder
from trainingkit.data.prefetch import Prefetcher


class Loader:
    """An infinite iterator over batches, which are dicts of CPU tensors.

    Args:
        source: The samples. Several threads read it at once.
        batch_size: Samples per batch on this rank.
        seed: The shuffling seed, which must be the same on all ranks.
        rank, world_size: This process's data-parallel rank, and the number of such ranks.
        threads: The number of prefetch threads. With 0, `next` reads the batch itself.
        depth: The maximum number of prefetched batches.
        shuffle: If False, every epoch uses the source's order.

    Attributes:
        counts: The batch size of each rank. They are equal until `deal` is called.
        waited_s: Seconds that the last `next` waited for data.
        any_world_size: Marks the saved state as loadable with any number of ranks.

    Raises:
        ConfigError: If an argument is out of range.
        DataError: If the source is empty.
    """

    any_world_size = True

    def __init__(
        self,
        source: Source,
        batch_size: int,
        seed: int,
        rank: int = 0,
        world_size: int = 1,
        *,
        threads: int = 2,
        depth: int = 4,
        shuffle: bool = True,
    ) -> None:
        _require_at_least("batch_size", batch_size, 1)
        _require_at_least("world_size", world_size, 1)
        _require_at_least("threads", threads, 0)
        _require_at_least("depth", depth, 1)
        if not 0 <= rank < world_size:
            raise ConfigError(
                "The rank is out of range.",
                field="rank",
                found=rank,
                expected=f"0 to {world_size - 1}",
                next_step="Pass this process's own rank.",
            )
        self.source = source
        self.batch_size = batch_size
        self.rank = rank
        self.world_size = world_size
        self.threads = threads
        self.depth = depth
        self.shuffle = shuffle
        self.order = SampleOrder(len(source), seed)
        self.counts = (batch_size,) * world_size
        self.waited_s = 0.0
        self._samples = 0
        self._ahead: Prefetcher[Batch] | None = None

    def __iter__(self) -> Loader:
        return self

    def __next__(self) -> Batch:
        """Return the next batch. If one of its samples is unreadable, raise a DataError without advancing."""
        began = time.perf_counter()
        if self._ahead is None:
            self._ahead = self._start()
        batch = self._ahead.take()
        self.waited_s = time.perf_counter() - began
        self._samples += self.global_batch
        return batch

    def deal(self, counts: Sequence[int]) -> None:
        """Give rank r `counts[r]` samples of each following global batch. All ranks call this after the same batch.

        A rank without samples gets empty dicts as batches.

        Raises:
            ConfigError: If the counts are negative or do not add up to the global batch size.
        """
        if len(counts) != self.world_size or sum(counts) != self.global_batch or min(counts) < 0:
            raise ConfigError(
                "These per-rank batch sizes are invalid.",
                field="counts",
                found=list(counts),
                expected=f"{self.global_batch} samples over {self.world_size} ranks, none negative",
                next_step="Pass one batch size per rank.",
            )
        if tuple(counts) != self.counts:
            self.close()
            self.counts = tuple(counts)

    def resize(self, rank: int, world_size: int) -> None:
        """Continue at the same position as another rank of another number of ranks, with equal batch sizes."""
        self.close()
        self.rank, self.world_size, self.counts = rank, world_size, (self.batch_size,) * world_size

    def again(self, batches: int) -> None:
        """Rewind by a number of batches. All ranks call this after the same batch."""
        self.close()
        self._samples = max(0, self._samples - batches * self.global_batch)

    @property
    def global_batch(self) -> int:
        """The batch size summed over all ranks."""
        return self.batch_size * self.world_size

    @property
    def epoch(self) -> float:
        """The fractional number of epochs consumed."""
        return self._samples / self.order.n

    def close(self) -> None:
        """Stop the threads. A later `next` restarts them at the first undelivered batch."""
        if self._ahead is not None:
            self._ahead.close()
            self._ahead = None

    def state_dict(self) -> dict[str, Any]:
        """Return the number of samples that all ranks have consumed, and the settings that fix their order."""
        return {
            "samples": self._samples,
            "seed": self.order.seed,
            "length": self.order.n,
            "shuffle": self.shuffle,
            "world_size": self.world_size,
            "batch_size": self.batch_size,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume after the last delivered batch. The world size and batch size may have changed.

        Raises:
            DataError: If the state is incomplete, or was saved with a different dataset size, seed or order.
        """
        for name, own in (("length", self.order.n), ("seed", self.order.seed), ("shuffle", self.shuffle)):
            if state_dict.get(name, "nothing") != own:
                raise _data_mismatch_error(name, state_dict.get(name, "nothing"), own)
        samples = state_dict.get("samples")
        if not isinstance(samples, int) or samples < 0:
            raise _data_mismatch_error("samples", samples, "a number of samples")
        self.close()
        self._samples = samples

    def _start(self) -> Prefetcher[Batch]:
        indices = self.order.indices if self.shuffle else partial(_cyclic_indices, self.order.n)
        first = self._samples + sum(self.counts[: self.rank])
        fetch = _BatchReader(self.source, indices, first, self.global_batch, self.counts[self.rank])
        return Prefetcher(fetch, threads=self.threads, depth=self.depth)


@dataclass(frozen=True)
class _BatchReader:
    """Reads batches starting at position `first`. It does not reference the Loader, which can thus be collected."""

    source: Source
    indices: Callable[[int, int], np.ndarray]
    first: int
    stride: int
    count: int

    def __call__(self, number: int) -> Batch:
        position = self.first + number * self.stride
        return gather(self.source, self.indices(position, self.count), position) if self.count else {}


def _cyclic_indices(n: int, start: int, count: int) -> np.ndarray:
    return np.arange(start, start + count) % n


def _require_at_least(field: str, value: int, least: int) -> None:
    if value < least:
        raise ConfigError(
            f"`{field}` is too small.",
            field=field,
            found=value,
            expected=f"at least {least}",
            next_step=f"Raise {field}.",
        )


def _data_mismatch_error(name: str, found: Any, own: Any) -> DataError:
    return DataError(
        "The saved loader position belongs to other data or another sample order.",
        field=f"loader.{name}",
        found=found,
        expected=str(own),
        next_step="Resume with the data and the seed the run began with, or start a new run.",
    )
