"""Infinite, resumable batch loaders that prefetch in threads.

Global batch g consists of the positions [g * G, (g + 1) * G) of the sample order, with G = batch_size * world_size.
Each rank takes a contiguous slice of it: `batch_size` samples, or as many as `deal` assigns. Prefetched batches count
as consumed only once they are delivered. `HostLoader` serves `data.per_host`, where each host reads its own dataset.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Literal

import numpy as np

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.batch import Batch, Divide, gather, most_readers
from trainingkit.data.contract import Source
from trainingkit.data.mixture import sample_order
from trainingkit.data.prefetch import Prefetcher

SOURCES = "sources"
"""The key of the sources' places in a loader's state."""
EARLIER_SOURCES = "earlier_sources"
"""The key of the places at which a phase begins."""
EXCESS = "excess"
"""The key of `MixtureOrder.excess`."""
STEPS_AHEAD = 2
"""The end of an epoch is known this many steps before it, so that the last step is known to be the last."""


class Loader:
    """An infinite iterator over batches, which are dicts of CPU tensors.

    Args:
        source: The samples. Several threads read it at once.
        batch_size: Samples per batch on this rank.
        seed: The shuffling seed, which must be the same on all ranks.
        rank, world_size: This process's data-parallel rank, and the number of such ranks.
        threads: The number of threads that divide a batch's samples among them. With 0, `next` reads the batch itself.
            "auto" starts with one, and adds more while `next` has to wait for a source that `reads_in_parallel`.
        depth: The maximum number of prefetched batches.
        shuffle: If False, every epoch uses the source's order.

    Attributes:
        counts: The batch size of each rank. They are equal until `deal` is called.
        readers: The number of threads in use.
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
        threads: int | Literal["auto"] = 2,
        depth: int = 4,
        shuffle: bool = True,
    ) -> None:
        _require_at_least("batch_size", batch_size, 1)
        _require_at_least("world_size", world_size, 1)
        self.readers = 1 if threads == "auto" else threads
        _require_at_least("threads", self.readers, 0)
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
        self._most_readers = most_readers(source) if threads == "auto" else threads
        self.depth = depth
        self.shuffle = shuffle
        self.order = sample_order(source, seed)
        self.counts = (batch_size,) * world_size
        self.waited_s = 0.0
        self._seed = seed
        self._samples = 0
        self._epochs: float | None = None
        self._step_samples = 0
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
        self.readers = len(self._prefetcher.threads)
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

    def expect(self, samples: int, *, epochs: float | None, step_samples: int) -> None:
        """Announce the run's length, so that streamed text whose epoch it completes is counted and not estimated.

        Args:
            epochs: The epochs that `samples` estimates, if any. The state then says by how much that is too few.
            step_samples: The samples of an optimizer step.
        """
        self.close()
        self.order = self.order.expecting(samples, self._samples)
        self._epochs = epochs
        self._step_samples = step_samples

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
            "seed": self._seed,
            "length": self.order.n,
            "shuffle": self.shuffle,
            "world_size": self.world_size,
            "batch_size": self.batch_size,
            **self._order_state(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume after the last delivered batch. The world size and batch size may have changed.

        Raises:
            DataError: If the state is incomplete, or was saved with a different dataset size, seed or order.
        """
        for name, expected in (("length", self.order.n), ("seed", self._seed), ("shuffle", self.shuffle)):
            if state_dict.get(name, "nothing") != expected:
                raise _data_mismatch_error(name, state_dict.get(name, "nothing"), expected)
        samples = state_dict.get("samples")
        if not isinstance(samples, int) or samples < 0:
            raise _data_mismatch_error("samples", samples, "a number of samples")
        self.close()
        self._samples = samples
        self._restore_order(state_dict)

    def _order_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {SOURCES: self.order.places(self._samples)}
        if self._epochs is not None:
            ahead = self._samples + STEPS_AHEAD * self._step_samples
            state[EXCESS] = self.order.excess(ahead, self._epochs)
        return state

    def _restore_order(self, state_dict: dict[str, Any]) -> None:
        if EARLIER_SOURCES in state_dict:
            self.order = self.order.continued(state_dict[EARLIER_SOURCES])
        else:
            self.order = self.order.restored(state_dict.get(SOURCES), self._samples)

    def _start_prefetcher(self) -> Prefetcher[Batch]:
        source = self.source
        shuffle = self.shuffle
        order = self.order.in_steps(self._samples, self.global_batch)
        first = self._samples + sum(self.counts[: self.rank])
        stride = self.global_batch
        count = self.counts[self.rank]

        def fetch(number: int, divide: Divide) -> Batch:
            if not count:
                return {}
            position = first + number * stride
            order.read_ahead(position, position + count - 1)
            indices = order.indices(position, count) if shuffle else np.arange(position, position + count) % order.n
            return gather(source, indices, position, divide)

        return self._prefetch(fetch, self.depth)

    def _prefetch[T](self, fetch: Callable[[int, Divide], T], depth: int) -> Prefetcher[T]:
        """Start the readers. `fetch` must not reference the loader, which can thus be garbage-collected."""
        if self._most_readers > 1:  # The others need a next batch while one of them collates.
            depth = max(depth, min(self.depth, 2))
        return Prefetcher(fetch, threads=self.readers, depth=depth, max_threads=self._most_readers)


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

    def expect(self, samples: int, *, epochs: float | None, step_samples: int) -> None:
        """Do nothing, because the hosts would disagree on the length of an epoch."""

    def _order_state(self) -> dict[str, Any]:
        return {}  # Other hosts load this state too, and they have other sources.

    def _restore_order(self, state_dict: dict[str, Any]) -> None:
        pass

    def _host_samples_consumed(self) -> int:
        return self._samples * self._local_world_size // self.world_size

    def _start_prefetcher(self) -> Prefetcher[Batch]:
        source = self.source
        size = self.batch_size
        first = self._host_samples_consumed() + self._local_rank * size
        stride = self._local_world_size * size
        order = self.order.in_steps(self._host_samples_consumed(), stride)

        def fetch(number: int, divide: Divide) -> Batch:
            position = first + number * stride
            order.read_ahead(position, position + size - 1)
            return gather(source, order.indices(position, size), position, divide)

        return self._prefetch(fetch, self.depth)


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
