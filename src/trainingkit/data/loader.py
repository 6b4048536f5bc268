"""Infinite, resumable batch loaders that prefetch in threads.

Global batch g consists of the positions [g * G, (g + 1) * G) of the sample order, with G = batch_size * world_size.
Each rank takes a contiguous slice of it: `batch_size` samples, or as many as `deal` assigns. Prefetched batches count
as consumed only once they are delivered. `HostLoader` serves `data.per_host`, where each host reads its own dataset.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import numpy as np

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.batch import Batch, gather
from trainingkit.data.contract import Source
from trainingkit.data.mixture import sample_order

T = TypeVar("T")
MAX_CLOSING_S = 5.0
"""A thread may wait for a remote shard through an outage, which must not keep a stopping run from saving."""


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
        self.order = sample_order(source, seed)
        self.counts = (batch_size,) * world_size
        self.waited_s = 0.0
        self._samples = 0
        self._prefetcher: Prefetcher[Batch] | None = None

    def __iter__(self) -> Loader:
        return self

    def __next__(self) -> Batch:
        """Return the next batch. If one of its samples is unreadable, raise a DataError without advancing."""
        began = time.perf_counter()
        if self._prefetcher is None:
            self._prefetcher = self._start_prefetcher()
        batch = self._prefetcher.next_item()
        self.waited_s = time.perf_counter() - began
        self._samples += self.global_batch
        return batch

    def deal(self, counts: Sequence[int]) -> None:
        """Set the per-rank batch sizes: rank r gets `counts[r]` samples. All ranks must call this at the same step.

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
        """Change the loader's rank and world size, keeping its position. Per-rank batch sizes become equal again."""
        self.close()
        self.rank, self.world_size, self.counts = rank, world_size, (self.batch_size,) * world_size

    def again(self, batches: int) -> None:
        """Rewind the loader so that it repeats its last `batches` batches. All ranks must rewind together."""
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
        if self._prefetcher is not None:
            self._prefetcher.close()
            self._prefetcher = None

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
        for name, expected in (("length", self.order.n), ("seed", self.order.seed), ("shuffle", self.shuffle)):
            if state_dict.get(name, "nothing") != expected:
                raise _data_mismatch_error(name, state_dict.get(name, "nothing"), expected)
        samples = state_dict.get("samples")
        if not isinstance(samples, int) or samples < 0:
            raise _data_mismatch_error("samples", samples, "a number of samples")
        self.close()
        self._samples = samples

    def _start_prefetcher(self) -> Prefetcher[Batch]:
        source, shuffle = self.source, self.shuffle
        order = self.order.in_steps(self._samples, self.global_batch)
        first = self._samples + sum(self.counts[: self.rank])
        stride, count = self.global_batch, self.counts[self.rank]

        def fetch(number: int) -> Batch:  # It must not reference the loader, which can thus be garbage-collected.
            if not count:
                return {}
            position = first + number * stride
            order.read_ahead(position, position + count - 1)
            indices = order.indices(position, count) if shuffle else np.arange(position, position + count) % order.n
            return gather(source, indices, position)

        return Prefetcher(fetch, threads=self.threads, depth=self.depth)


class HostLoader(Loader):
    """Divides a host's dataset among that host's ranks only. All ranks take batches of the same size.

    The saved position still counts the samples of all ranks, so it is valid on every host.

    Args:
        local_rank, local_world_size: This rank's index among the ranks of its host, and their number.
        options: The remaining arguments of `Loader`.
    """

    def __init__(self, source: Source, *, local_rank: int, local_world_size: int, **options: Any) -> None:
        super().__init__(source, **options)
        self._local_rank = local_rank
        self._local_world_size = local_world_size
        self._resized = False

    @property
    def epoch(self) -> float:
        """The number of passes over this host's dataset so far."""
        return self._host_samples_consumed() / self.order.n

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a position, which may have been saved by a host whose dataset has another length."""
        super().load_state_dict({**state_dict, "length": self.order.n})
        if self._resized:  # each host continues where it was in its own data
            self._samples = self._samples // state_dict["world_size"] * self.world_size

    def resize_host(self, local_rank: int, local_world_size: int) -> None:
        """Set the local rank and local world size. Call this after `resize` and before `load_state_dict`."""
        self._local_rank, self._local_world_size, self._resized = local_rank, local_world_size, True

    def _host_samples_consumed(self) -> int:
        return self._samples * self._local_world_size // self.world_size

    def _start_prefetcher(self) -> Prefetcher[Batch]:
        source, size = self.source, self.batch_size
        first, stride = self._host_samples_consumed() + self._local_rank * size, self._local_world_size * size
        order = self.order.in_steps(self._host_samples_consumed(), stride)

        def fetch(number: int) -> Batch:
            position = first + number * stride
            order.read_ahead(position, position + size - 1)
            return gather(source, order.indices(position, size), position)

        return Prefetcher(fetch, threads=self.threads, depth=self.depth)


def _require_at_least(field: str, value: int, minimum: int) -> None:
    if value < minimum:
        raise ConfigError(
            f"`{field}` is too small.",
            field=field,
            found=value,
            expected=f"at least {minimum}",
            next_step=f"Raise {field}.",
        )


def _data_mismatch_error(name: str, found: Any, expected: Any) -> DataError:
    return DataError(
        "The saved loader position belongs to other data or another sample order.",
        field=f"loader.{name}",
        found=found,
        expected=str(expected),
        next_step="Resume with the data and the seed the run began with, or start a new run.",
    )


@dataclass
class _PrefetchState(Generic[T]):
    """State shared with the prefetch threads, kept apart from the Prefetcher so that it can be garbage-collected."""

    fetch: Callable[[int], T]
    depth: int
    to_start: int = 0
    to_deliver: int = 0
    stopped: bool = False
    ready: dict[int, T] = field(default_factory=dict)
    failed: dict[int, BaseException] = field(default_factory=dict)
    changed: threading.Condition = field(default_factory=threading.Condition)


class Prefetcher(Generic[T]):
    """Delivers fetch(0), fetch(1), ... in order, computing them ahead of time in background threads.

    Args:
        fetch: Computes one item. It is called once per number, from several threads concurrently.
        threads: The number of threads. With 0, `next_item` computes each item itself.
        depth: The maximum number of items that are started but not yet taken. It must be at least 1.

    The threads are daemons. They exit on `close`, or when this object is garbage-collected.
    """

    def __init__(self, fetch: Callable[[int], T], *, threads: int, depth: int) -> None:
        self._shared: _PrefetchState[T] = _PrefetchState(fetch, depth)
        self.threads = [
            threading.Thread(target=_prefetch_loop, args=(self._shared,), name=f"data-{number}", daemon=True)
            for number in range(threads)
        ]
        for thread in self.threads:
            thread.start()
        weakref.finalize(self, _stop_prefetching, self._shared)

    def next_item(self) -> T:
        """Return the next item. If fetching it failed, raise that error now and on every later call."""
        shared = self._shared
        if not self.threads:
            item = shared.fetch(shared.to_deliver)
            shared.to_deliver += 1
            return item
        with shared.changed:
            assert not shared.stopped, "next_item() after close()"
            number = shared.to_deliver
            shared.changed.wait_for(lambda: number in shared.ready or number in shared.failed)
            if number in shared.failed:
                raise shared.failed[number]
            shared.to_deliver += 1
            shared.changed.notify_all()
            return shared.ready.pop(number)

    def close(self) -> None:
        """Stop the threads and wait up to `MAX_CLOSING_S` for their current items."""
        deadline = time.monotonic() + MAX_CLOSING_S
        _stop_prefetching(self._shared)
        for thread in self.threads:
            thread.join(max(0.0, deadline - time.monotonic()))


def _stop_prefetching(shared: _PrefetchState[T]) -> None:
    with shared.changed:
        shared.stopped = True
        shared.changed.notify_all()


def _prefetch_loop(shared: _PrefetchState[T]) -> None:
    while True:
        with shared.changed:
            shared.changed.wait_for(lambda: shared.stopped or shared.to_start < shared.to_deliver + shared.depth)
            if shared.stopped:
                return
            number = shared.to_start
            shared.to_start += 1
        _fetch_one(shared, number)


def _fetch_one(shared: _PrefetchState[T], number: int) -> None:
    """Compute one item and store the result or the exception for `next_item`."""
    try:
        item = shared.fetch(number)
    except BaseException as error:  # `next_item` re-raises it
        with shared.changed:
            shared.failed[number] = error
            shared.changed.notify_all()
        return
    with shared.changed:
        shared.ready[number] = item
        shared.changed.notify_all()
