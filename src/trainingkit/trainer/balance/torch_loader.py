"""Unequal per-rank batch sizes for a PyTorch DataLoader with a DistributedSampler.

Every rank knows the sampler's global order, so each can take a larger or smaller slice of a global batch. An equal
split yields the original loader's batches. With prefetching, a new split applies after the prefetched batches, at the
same batch on every rank. Rewinding creates a new iterator that starts at the repeated batch.

With `batch.global`, one batch of the loader is a rank's share of a whole step, as a list of micro-batches.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeGuard

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from trainingkit.compat.data_loader import restart_workers
from trainingkit.core.errors import ConfigError

_EXACT_SAMPLERS = (DistributedSampler, RandomSampler, SequentialSampler, SubsetRandomSampler, WeightedRandomSampler)


class UnevenBatchSampler:
    """A batch sampler whose per-rank batch sizes can change during an epoch.

    Args:
        sampler: This rank's sampler.
        batch_size: The per-rank batch size of an equal split.
        drop_last: Whether to drop an epoch's last batch if it is incomplete.

    Attributes:
        counts: The per-rank sizes of the latest batch, or of the first batch before iteration starts.
        rewound: Whether the loader must create a new iterator to repeat batches.
    """

    def __init__(self, sampler: DistributedSampler[Any], batch_size: int, *, drop_last: bool) -> None:
        self.sampler = sampler
        self.global_batch = batch_size * sampler.num_replicas
        self.counts: Sequence[int] = (batch_size,) * sampler.num_replicas
        self.rewound = False
        self._samples = sampler.total_size
        self._drop_last = drop_last
        self._next_counts = tuple(self.counts)
        self._prefetched_counts: deque[tuple[int, ...]] = deque()
        self._delivered = 0

    @property
    def is_split_equally(self) -> bool:
        """Whether the latest batch is the one that the ranks get without balancing."""
        return tuple(self.counts) == self._split_equally(sum(self.counts))

    def deal(self, counts: Sequence[int]) -> None:
        """Set the per-rank sizes of all batches that have not been prefetched yet."""
        assert sum(counts) == self.global_batch, counts
        self._next_counts = tuple(counts)
        if not self._delivered:
            self.counts = self._next_counts

    def again(self, batches: int) -> None:
        """Rewind by `batches` batches, but not past the start of the epoch."""
        self._delivered = max(0, self._delivered - batches)
        self.rewound = True

    def begin(self) -> None:
        """Start a new epoch."""
        self._delivered, self.rewound = 0, False

    def mark_delivered(self) -> None:
        """Mark the next prefetched batch as delivered."""
        self.counts = self._prefetched_counts.popleft()
        self._delivered += 1

    def __iter__(self) -> Iterator[list[int]]:
        order, ranks, rank = self._global_sample_order(), self.sampler.num_replicas, self.sampler.rank
        self._prefetched_counts.clear()
        for start in range(self._delivered * self.global_batch, len(order), self.global_batch):
            piece = order[start : start + self.global_batch]
            if len(piece) < self.global_batch and self._drop_last:
                return
            counts = self._next_counts if len(piece) == self.global_batch else self._split_equally(len(piece))
            by_rank = [index for each in range(ranks) for index in piece[each::ranks]]
            self._prefetched_counts.append(counts)
            first = sum(counts[:rank])
            yield by_rank[first : first + counts[rank]] or piece[:1]

    def __len__(self) -> int:
        whole, rest = divmod(self._samples, self.global_batch)
        return whole + (rest > 0 and not self._drop_last)

    def _split_equally(self, samples: int) -> tuple[int, ...]:
        ranks = self.sampler.num_replicas
        return tuple(len(range(rank, samples, ranks)) for rank in range(ranks))

    def _global_sample_order(self) -> list[int]:
        """Return this epoch's global sample order, by running the sampler as a single replica."""
        alone = copy.copy(self.sampler)
        alone.rank, alone.num_replicas = 0, 1
        alone.num_samples = alone.total_size = self._samples
        return list(alone)


class GlobalBatchSampler(UnevenBatchSampler):
    """Yields one rank's share of each global batch. These batches are the same on any number of ranks.

    An epoch's last batch may have no sample for this rank, which then repeats another rank's (see `is_padding`).
    """

    def __init__(self, sampler: DistributedSampler[Any], global_batch: int, *, drop_last: bool) -> None:
        super().__init__(sampler, 1, drop_last=drop_last)
        dataset: Any = sampler.dataset
        self._samples = len(dataset)
        self.global_batch = global_batch
        self.deal(self._split_equally(global_batch))

    @property
    def is_padding(self) -> bool:
        """Whether the latest batch holds only a repeated sample, which must not count."""
        return not self.counts[self.sampler.rank]


class _UnequalLoader(DataLoader[Any]):
    """A DataLoader over `UnevenBatchSampler`."""

    batch_sampler: Any

    @property
    def any_world_size(self) -> bool:
        """Whether a position, counted in batches, is valid for any number of ranks."""
        return isinstance(self.batch_sampler, GlobalBatchSampler)

    def again(self, batches: int) -> None:
        """Rewind by `batches` batches, but not past the start of the epoch."""
        self.batch_sampler.again(batches)

    def __iter__(self) -> Any:
        """Iterate over one epoch. After a rewind, loader workers restart with the same seeds."""
        seeds = _seed_state(self.generator)
        self.batch_sampler.begin()
        return self._iterate_with_rewinds(super().__iter__(), seeds)

    def _iterate_with_rewinds(self, batches: Any, seeds: torch.Tensor) -> Iterator[Any]:
        sampler = self.batch_sampler
        while batches is not None:
            iterator, batches = batches, None
            for batch in iterator:
                sampler.mark_delivered()
                yield batch
                if sampler.rewound:
                    break
            del iterator  # Shuts down the loader's worker processes.
            if sampler.rewound:
                now = _seed_state(self.generator)
                _set_seed_state(self.generator, seeds)
                sampler.rewound = False
                batches = super().__iter__()
                _set_seed_state(self.generator, now)


def _seed_state(generator: torch.Generator | None) -> torch.Tensor:
    """Return the state of the generator from which a DataLoader seeds its workers."""
    return torch.get_rng_state() if generator is None else generator.get_state()


def _set_seed_state(generator: torch.Generator | None, state: torch.Tensor) -> None:
    torch.set_rng_state(state) if generator is None else generator.set_state(state)


def prefetched_batches(loader: object) -> int:
    """Return the number of batches that the loader prefetches. Their split can no longer change."""
    return loader.num_workers * (loader.prefetch_factor or 0) if isinstance(loader, DataLoader) else 0


def is_plain_loader(loader: object) -> TypeGuard[DataLoader[Any]]:
    """Return whether this is a DataLoader or our copy of one, and not a script's own subclass."""
    return type(loader) is DataLoader or type(loader).__bases__ == (_UnequalLoader, DataLoader)


def is_rebalanced(loader: object) -> bool:
    """Return whether the loader's latest batch depends on the ranks' speeds."""
    return isinstance(loader, _UnequalLoader) and not loader.batch_sampler.is_split_equally


def exact_length(loader: Any) -> int | None:
    """Return the batches in a pass, or None if a script's own class decides that, whose `len` may be an estimate."""
    kind = type(loader)
    if kind in (list, tuple, range):
        return len(loader)
    if kind.__bases__ == (_UnequalLoader, DataLoader):
        return len(loader)
    if kind is not DataLoader:
        return None
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    return len(loader) if type(sampler) in _EXACT_SAMPLERS else None


def with_unequal_batches(loader: object, ranks: int) -> tuple[Any, UnevenBatchSampler] | None:
    """Return a copy of `loader` that supports unequal splits and its batch sampler, or None if unsupported."""
    if isinstance(loader, _UnequalLoader):
        return loader, loader.batch_sampler
    if not isinstance(loader, DataLoader) or type(loader.batch_sampler) is not BatchSampler:
        return None
    sampler = loader.sampler
    if type(sampler) is not DistributedSampler or sampler.num_replicas != ranks or loader.batch_size is None:
        return None
    batches = UnevenBatchSampler(sampler, loader.batch_size, drop_last=loader.drop_last)
    uneven_loader = copy.copy(loader)
    uneven_loader.__dict__["batch_sampler"] = batches  # DataLoader forbids assigning this attribute.
    uneven_loader.__class__ = type(type(loader).__name__, (_UnequalLoader, type(loader)), {})
    restart_workers(uneven_loader)  # Persistent workers of the original loader follow its sampler.
    return uneven_loader, batches


def with_global_batches(loader: object, ranks: int, global_batch: int) -> tuple[Any, GlobalBatchSampler]:
    """Return a copy of `loader` that yields this rank's micro-batches of each step, and its batch sampler.

    Raises:
        ConfigError: If the loader's order is not known on all ranks, or there are more ranks than samples per step.
    """
    if (unequal := with_unequal_batches(loader, ranks)) is None:
        raise ConfigError(
            "`batch.global` needs a DataLoader with a `batch_size` and a DistributedSampler over all ranks.",
            field="batch.global",
            found=type(getattr(loader, "sampler", loader)).__name__,
            next_step="Use DataLoader(data, batch_size, sampler=DistributedSampler(data, kit.world_size, kit.rank)).",
        )
    if ranks > global_batch:
        raise ConfigError(
            "`batch.global` is smaller than the number of workers.",
            field="batch.global",
            found=global_batch,
            expected=f"at least {ranks}",
            next_step="Raise batch.global, or use fewer workers.",
        )
    steps = unequal[0]
    shares = GlobalBatchSampler(steps.sampler, global_batch, drop_last=steps.drop_last)
    steps.__dict__["batch_sampler"] = shares
    steps.collate_fn = partial(_collate_micro_batches, steps.collate_fn, steps.batch_size)
    return steps, shares


def _collate_micro_batches(collate: Callable[[Any], Any], size: int, samples: Sequence[Any]) -> list[Any]:
    return [collate(samples[start : start + size]) for start in range(0, len(samples), size)]
