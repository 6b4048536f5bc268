"""The loaders for `batch.global`, which yield one rank's part of a whole step as a `RankBatch`.

Step s trains on the positions [s * G, (s + 1) * G) of the sample order, whatever the number of ranks. Every rank deals
them in the same way (`deal.py`), and reads only its own. Lengths come from the source's `sample_size`, and without that
method the samples count as equal.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.data.batch import RankBatch, collate_for, read_samples, sample_length, select_indices
from trainingkit.data.contract import Source
from trainingkit.data.loader import HostLoader, Loader, Prefetcher
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import MAX_REFINED_SHARE, CostModel, MicroBatchLimit, deal

REFERENCE_SAMPLES = 64
"""The mean cost of this many evenly spaced samples is the unit of work."""
PREFETCHED_SAMPLES = 8
"""`batch.depth` counts batches of this many samples, so that a large global batch is not read many steps ahead."""


@dataclass(frozen=True)
class DealtBatch(RankBatch):
    """A `RankBatch`, with what load balancing needs to know about it.

    Attributes:
        costs: The work for every sample of the global batch, in mean samples.
        work: The sum of this rank's costs, which is 0 without samples.
        divisible_tokens: The padded size of the largest micro-batch that has several samples, or 0 if none has.
    """

    costs: Sequence[float]
    work: float
    divisible_tokens: int


class GlobalLoader(Loader):
    """An infinite iterator over this rank's parts of the global batches.

    Args:
        samples: The samples per step, over all ranks.
        cost_model: Predicts the work for a sample.
        limit: The bounds on this rank's micro-batches.
        options: The remaining arguments of `Loader`.

    Attributes:
        latest: The batch that was delivered last.
    """

    def __init__(
        self, source: Source, *, samples: int, cost_model: CostModel, limit: MicroBatchLimit, **options: Any
    ) -> None:
        super().__init__(source, batch_size=samples, **options)
        self.limit = limit
        self.latest: DealtBatch | None = None
        self._wanted = samples
        self._costs = SampleCosts(source, cost_model)
        self.resize(self.rank, self.world_size)

    def __next__(self) -> Any:
        """Return this rank's `DealtBatch` for the next step."""
        batch: Any = super().__next__()
        self.latest = batch
        return batch

    @property
    def global_batch(self) -> int:
        """The samples per step, over all ranks."""
        return self._wanted

    def resize(self, rank: int, world_size: int) -> None:
        """Change the rank and the world size, keeping the position. All ranks count as equally fast again."""
        self.batch_size = max(1, round(self._wanted / world_size))
        super().resize(rank, world_size)
        self._speeds: tuple[Speed, ...] = (Speed(1.0),) * world_size
        self._required: frozenset[int] = frozenset()

    def deal_by(self, speeds: Sequence[Speed], required: frozenset[int]) -> None:
        """Deal by these speeds from the next step on. All ranks must call this at the same step, with equal values."""
        if (tuple(speeds), required) != (self._speeds, self._required):
            self.close()
            self._speeds, self._required = tuple(speeds), required

    def limit_tokens(self, tokens: int) -> None:
        """Lower the size of this rank's micro-batches from the next step on."""
        if tokens < self.limit.tokens:
            self.close()
            self.limit = dataclasses.replace(self.limit, tokens=tokens)

    def eval_batches(self, source: Source, rank: int, speeds: Sequence[Speed], limit: int | None) -> Iterator[Any]:
        """Yield the micro-batches of `rank` for an evaluation, which covers the same samples on any number of ranks.

        Args:
            speeds: The speed of each rank that reads `source`.
            limit: The total number of samples, or None for all.
        """
        indices, costs = select_indices(len(source), limit), SampleCosts(source, self._costs.model)
        speeds, stride = [Speed(each.sample_s) for each in speeds], MAX_REFINED_SHARE * len(speeds)
        micro_batches = dataclasses.replace(self.limit, fewest=1)
        for start in range(0, len(indices), stride):
            part = indices[start : start + stride]
            if own := deal(costs(part), speeds)[rank]:
                yield from _read_micro_batches(source, part[own], [0] * len(own), micro_batches)[0]

    def _start_prefetcher(self) -> Prefetcher[Any]:
        source, order, costs_of, limit = self.source, self.order, self._costs, self.limit
        (first, stride), own_share = self._window(), self._share_function()

        def fetch(number: int) -> DealtBatch:  # It must not reference the loader, which can thus be garbage-collected.
            position = first + number * stride
            indices = order.indices(position, stride)
            costs = costs_of(indices)
            if not (own := own_share(costs)):
                return DealtBatch([{}], costs, 0.0, 0)
            micro_batches, tokens = _read_micro_batches(source, indices[own], [position + each for each in own], limit)
            return DealtBatch(micro_batches, costs, math.fsum(costs[each] for each in own), tokens)

        depth = max(1, min(self.depth, self.depth * PREFETCHED_SAMPLES // self.batch_size))
        return Prefetcher(fetch, threads=self.threads, depth=depth)

    def _window(self) -> tuple[int, int]:
        """Return the position of the next step in the sample order, and the positions per step."""
        return self._samples, self.global_batch

    def _share_function(self) -> Any:
        """Return a function from the costs of a step's samples to the numbers of this rank's samples."""
        speeds, required, rank = self._speeds, self._required, self.rank
        return functools.lru_cache(1)(lambda costs: deal(costs, speeds, required)[rank])  # Equal samples: one deal.


class HostGlobalLoader(GlobalLoader, HostLoader):
    """Serves `data.per_host`. Samples cannot move between hosts, so every rank takes `batch_size` of them."""

    @property
    def global_batch(self) -> int:
        """The multiple of the world size that is nearest to `batch.global`."""
        return self.batch_size * self.world_size

    def _window(self) -> tuple[int, int]:
        return self._host_samples_consumed(), self._local_world_size * self.batch_size

    def _share_function(self) -> Any:
        own = list(range(self._local_rank * self.batch_size, (self._local_rank + 1) * self.batch_size))
        return lambda _costs: own


class SampleCosts:
    """Predicts the work for samples without reading them, as a multiple of the work for the source's mean sample."""

    def __init__(self, source: Source, model: CostModel) -> None:
        self.model = model
        self._size: Any = getattr(source, "sample_size", None)
        self._unit = 1.0
        if self._size is not None and len(source):
            reference = self(select_indices(len(source), REFERENCE_SAMPLES))
            self._unit = math.fsum(reference) / len(reference)

    def __call__(self, indices: np.ndarray) -> tuple[float, ...]:
        """Return the positive cost of each sample."""
        if self._size is None:
            return (1.0,) * len(indices)
        sizes = (self._size(int(index)) for index in indices)
        return tuple(self.model.cost(max(1, int(tokens)), int(labels)) / self._unit for tokens, labels in sizes)


def _read_micro_batches(
    source: Source, indices: np.ndarray, positions: Sequence[int], limit: MicroBatchLimit
) -> tuple[list[Any], int]:
    """Return the micro-batches of these samples, and their `DealtBatch.divisible_tokens`."""
    samples = read_samples(source, indices, positions)
    lengths = [sample_length(sample) for sample in samples]
    groups = limit.group(lengths)
    divisible = max((len(group) * lengths[group[0]] for group in groups if len(group) > 1), default=0)
    return [collate_for(source, [samples[each] for each in group]) for group in groups], divisible
