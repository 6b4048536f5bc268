"""The loaders for `batch.global`, which yield one rank's part of a whole step as a `RankBatch`.

Step s trains on the positions [s * G, (s + 1) * G) of the sample order, whatever the number of ranks. Every rank deals
them in the same way (`deal.py`), and reads only its own. Lengths come from the source's `sample_size`, and without that
method the samples count as equal.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.data.batch import RankBatch, collate_for, read_samples, sample_length, select_indices
from trainingkit.data.contract import Source
from trainingkit.data.loader import HostLoader, Loader, Prefetcher
from trainingkit.trainer.balance.batch_split import Speed, Work
from trainingkit.trainer.balance.deal import MAX_REFINED_SHARE, CostModel, MicroBatchLimit, deal, next_leads

REFERENCE_SAMPLES = 64
"""The mean cost of this many evenly spaced samples is the unit of work."""
PREFETCHED_SAMPLES = 8
"""`batch.depth` counts batches of this many samples, so that a large global batch is not read many steps ahead."""
CARRY_STEPS = 16
"""The ranks' leads return to zero at every multiple of this step, so that a deal needs no state but the position."""
ShareFunction = Callable[[int], tuple[tuple[Work, ...], list[int]]]


@dataclass(frozen=True)
class DealtBatch(RankBatch):
    """A `RankBatch`, with what load balancing needs to know about it.

    Attributes:
        costs: The work for every sample of the global batch, in mean samples.
        work: The sum of this rank's costs, or None if it has no samples.
        divisible_tokens: The padded size of the largest micro-batch that has several samples, or 0 if none has.
    """

    costs: tuple[Work, ...]
    work: Work | None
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
        self._slack_s = 0.0

    def deal_by(self, speeds: Sequence[Speed], required: frozenset[int], slack_s: float = 0.0) -> None:
        """Deal by these speeds from the next step on. All ranks must call this at the same step, with equal values.

        Args:
            slack_s: The seconds by which a rank can run ahead of the slowest without waiting for it.
        """
        if (tuple(speeds), required, slack_s) != (self._speeds, self._required, self._slack_s):
            self.close()
            self._speeds, self._required, self._slack_s = tuple(speeds), required, slack_s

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
        source, order, limit = self.source, self.order, self.limit
        (first, stride), own_share = self._window(), self._share_function()

        def fetch(number: int) -> DealtBatch:  # It must not reference the loader, which can thus be garbage-collected.
            position = first + number * stride
            costs, own = own_share(position)
            if not own:
                return DealtBatch([{}], costs, None, 0)
            indices = order.indices(position, stride)[own]
            micro_batches, tokens = _read_micro_batches(source, indices, [position + each for each in own], limit)
            work = Work(*map(math.fsum, zip(*(costs[each] for each in own), strict=True)))
            return DealtBatch(micro_batches, costs, work, tokens)

        depth = max(1, min(self.depth, self.depth * PREFETCHED_SAMPLES // self.batch_size))
        return Prefetcher(fetch, threads=self.threads, depth=depth)

    def _window(self) -> tuple[int, int]:
        """Return the position of the next step in the sample order, and the positions per step."""
        return self._samples, self.global_batch

    def _share_function(self) -> ShareFunction:
        """Return a function from a step's position to its costs and the numbers of this rank's samples."""
        speeds, required, rank, samples = self._speeds, self._required, self.rank, self.global_batch
        order, costs_of, level = self.order, self._costs, (0.0,) * len(speeds)
        slack_s = self._slack_s if samples <= MAX_REFINED_SHARE * len(speeds) else 0.0

        @functools.lru_cache(CARRY_STEPS if slack_s else 1)  # Equal samples repeat their deals.
        def deal_step(costs: tuple[Work, ...], leads: tuple[float, ...]) -> tuple[list[int], tuple[float, ...]]:
            shares = deal(costs, speeds, required, leads)
            return shares[rank], next_leads(shares, costs, speeds, leads, slack_s) if slack_s else level

        @functools.lru_cache(CARRY_STEPS if slack_s else 1)
        def deal_at(position: int) -> tuple[tuple[Work, ...], list[int], tuple[float, ...]]:
            leads = deal_at(position - samples)[2] if slack_s and position // samples % CARRY_STEPS else level
            costs = costs_of(order.indices(position, samples))
            return costs, *deal_step(costs, leads)

        return lambda position: deal_at(position)[:2]


class HostGlobalLoader(GlobalLoader, HostLoader):
    """Serves `data.per_host`. Samples cannot move between hosts, so every rank takes `batch_size` of them."""

    @property
    def global_batch(self) -> int:
        """The multiple of the world size that is nearest to `batch.global`."""
        return self.batch_size * self.world_size

    def _window(self) -> tuple[int, int]:
        return self._host_samples_consumed(), self._local_world_size * self.batch_size

    def _share_function(self) -> ShareFunction:
        own = list(range(self._local_rank * self.batch_size, (self._local_rank + 1) * self.batch_size))
        order, costs_of, samples = self.order, self._costs, self._window()[1]
        return lambda position: (costs_of(order.indices(position, samples)), own)


class SampleCosts:
    """Predicts the work for samples without reading them, as a multiple of the work for the source's mean sample.

    Attributes:
        sizes: The tokens and labels of some evenly spaced samples. It is empty if the source does not know them.
    """

    def __init__(self, source: Source, model: CostModel) -> None:
        self.model = model
        self._size: Any = getattr(source, "sample_size", None)
        self.sizes = self._sizes(select_indices(len(source), REFERENCE_SAMPLES)) if callable(self._size) else []
        parts = [model.parts(*size) for size in self.sizes]
        self._mean = [math.fsum(column) / len(parts) for column in zip(*parts, strict=True)]

    def __call__(self, indices: np.ndarray) -> tuple[Work, ...]:
        """Return the positive cost of each sample."""
        if not self._mean:
            return (Work(1.0),) * len(indices)
        return tuple(self._work(*self.model.parts(*size)) for size in self._sizes(indices))

    def _sizes(self, indices: np.ndarray) -> list[tuple[int, int]]:
        return [(max(1, int(tokens)), int(labels)) for tokens, labels in map(self._size, indices.tolist())]

    def _work(self, cost: float, labels: float, attention: float) -> Work:
        unit, usual_labels, usual_attention = self._mean
        samples = cost / unit
        return Work(samples, (labels - samples * usual_labels) / unit, (attention - samples * usual_attention) / unit)


def _read_micro_batches(
    source: Source, indices: np.ndarray, positions: Sequence[int], limit: MicroBatchLimit
) -> tuple[list[Any], int]:
    """Return the micro-batches of these samples, and their `DealtBatch.divisible_tokens`."""
    samples = read_samples(source, indices, positions)
    lengths = [sample_length(sample) for sample in samples]
    groups = limit.group(lengths)
    divisible = max((len(group) * lengths[group[0]] for group in groups if len(group) > 1), default=0)
    return [collate_for(source, [samples[each] for each in group]) for group in groups], divisible
