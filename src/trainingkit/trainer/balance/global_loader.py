"""The loaders for `batch.global`, which yield one rank's part of a whole step as a `RankBatch`.

Step s trains on the positions [s * G, (s + 1) * G) of the sample order, whatever the number of ranks. Every rank deals
them in the same way (`deal.py`), and reads only its own. In a large job, it deals only its group's (`deal_groups.py`).
Lengths come from the source's `sample_size`, and without that method the samples count as equal.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from trainingkit.data.batch import (
    Batch,
    Divide,
    RankBatch,
    collate_for,
    read_eval_samples,
    read_samples,
    sample_length,
    select_indices,
)
from trainingkit.data.contract import Sample, Source
from trainingkit.data.loader import HostLoader, Loader
from trainingkit.data.mixture import MixtureOrder
from trainingkit.data.order import SampleOrder
from trainingkit.data.prefetch import Prefetcher
from trainingkit.trainer.balance.batch_split import Speed, Work, ideal_shares, step_s
from trainingkit.trainer.balance.deal import (
    MAX_REFINED_SHARE,
    CostModel,
    Hosts,
    MicroBatchLimit,
    deal,
    move_tiny_shares,
    next_leads,
    too_long,
)
from trainingkit.trainer.balance.deal_groups import DealGroup

REFERENCE_SAMPLES = 64
"""The mean cost of this many evenly spaced samples is the unit of work."""
PREFETCHED_SAMPLES = 8
"""`batch.depth` counts batches of this many samples, so that a large global batch is not read many steps ahead."""
CARRY_STEPS = 16
"""The ranks' leads return to zero at every multiple of this step, so that a deal needs no state but the position."""
MAX_HOST_LEAD = 0.5
"""A streaming host is planned to run at most this many steps ahead. Its messages need the rest of their delay."""


class Share(NamedTuple):
    """One rank's part of a step: the costs of all samples dealt with it, and its own samples' offsets and costs."""

    costs: tuple[Work, ...]
    own: list[int]
    own_costs: Sequence[Work]


@dataclass(frozen=True)
class DealtBatch(RankBatch):
    """A `RankBatch`, with what load balancing needs to know about it.

    Attributes:
        costs: The work for every sample of the global batch, or of this rank's `DealGroup`, in mean samples.
        work: The sum of this rank's costs, or None if it has no samples.
        source, samples: This rank's samples, and where they come from.
        groups: The numbers of the samples in each micro-batch.
    """

    costs: tuple[Work, ...]
    work: Work | None
    source: Source
    samples: Sequence[Sample] = ()
    groups: Sequence[Sequence[int]] = ()

    def regrouped(self, limit: MicroBatchLimit) -> Sequence[Batch]:
        """Return the micro-batches, regrouped if `limit` has changed since they were prefetched."""
        if not self.samples or (groups := _group(self.samples, limit)) == self.groups:
            return self.micro_batches
        return _collate_groups(self.source, self.samples, groups)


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
        self.limit = self._initial_limit = limit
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
        self._hosts: Hosts = ()
        self._excluded: frozenset[int] = frozenset()
        self._longest: tuple[float, ...] = ()

    def deal_by(self, speeds: Sequence[Speed], required: frozenset[int], slack_s: float = 0.0) -> None:
        """Assign samples by these speeds from the next step on. All ranks must pass equal values at the same step.

        Args:
            slack_s: The seconds by which a rank can run ahead of the slowest without waiting for it.
        """
        if (tuple(speeds), required, slack_s) != (self._speeds, self._required, self._slack_s):
            self.close()
            self._speeds, self._required, self._slack_s = tuple(speeds), required, slack_s

    def set_streaming_hosts(self, hosts: Hosts) -> None:
        """Balance these hosts over several steps, from the next step on. All ranks must call this together."""
        if hosts != self._hosts:
            self.close()
            self._hosts = hosts

    def exclude_ranks(self, ranks: frozenset[int]) -> None:
        """Give these ranks no samples from the next step on. All ranks must call this together, and deal as a group."""
        if ranks != self._excluded:
            self.close()
            self._excluded = ranks

    def limit_lengths(self, longest: Sequence[float]) -> None:
        """Set the longest sample that each rank gets from the next step on. All ranks must call this together."""
        limits = tuple(longest) if len(set(longest)) > 1 and self.deals_by_length else ()
        if limits != self._longest:
            self.close()
            self._longest = limits

    @property
    def deals_by_length(self) -> bool:
        """Whether the assignment of samples can respect per-rank length limits."""
        return bool(self._costs.sizes) and not isinstance(self, HostLoader)

    def limit_tokens(self, tokens: float) -> None:
        """Set the token limit per micro-batch, up to the initial one. Use `DealtBatch.regrouped` after prefetching."""
        self.limit = dataclasses.replace(self.limit, tokens=min(tokens, self._initial_limit.tokens))

    def eval_batches(
        self,
        source: Source,
        rank: int,
        speeds: Sequence[Speed],
        limit: int | None,
        bounds: MicroBatchLimit | None = None,
    ) -> Iterator[Any]:
        """Yield the micro-batches of `rank` for an evaluation, which covers the same samples on any number of ranks.

        Args:
            speeds: The speed of each rank that reads `source`.
            limit: The total number of samples, or None for all.
            bounds: Replaces the loader's own limit on micro-batches.
        """
        indices, costs = select_indices(len(source), limit), SampleCosts(source, self._costs.model)
        speeds, stride = [Speed(each.sample_s) for each in speeds], MAX_REFINED_SHARE * len(speeds)
        micro_batches = dataclasses.replace(bounds or self.limit, fewest=1)
        longest = self._longest if costs.sizes else ()
        for start in range(0, len(indices), stride):
            part = indices[start : start + stride]
            group = DealGroup(rank, len(part), speeds, longest=longest)
            part = part[group.offsets(functools.partial(costs.lengths, part))]
            excluded = costs.too_long(part, group.longest)
            if own := deal(costs(part), group.speeds, excluded=excluded, refinements=group.refinements)[group.rank]:
                samples = read_eval_samples(source, part[own])
                yield from _collate_groups(source, samples, _group(samples, micro_batches))

    def _start_prefetcher(self) -> Prefetcher[Any]:
        source, limit = self.source, self.limit
        order = self.order.in_steps(*self._window())
        (first, stride), own_share = self._window(), self._share_function()

        def fetch(number: int, divide: Divide) -> DealtBatch:
            position = first + number * stride
            costs, own, own_costs = own_share(position)
            if not own:
                return DealtBatch([{}], costs, None, source)
            order.read_ahead(position + own[0], position + own[-1])
            indices = _indices_at(order, position, np.array(own))
            samples = read_samples(source, indices, [position + each for each in own], divide)
            groups = _group(samples, limit)
            work = Work(*map(math.fsum, zip(*own_costs, strict=True)))
            return DealtBatch(_collate_groups(source, samples, groups), costs, work, source, samples, groups)

        depth = max(1, min(self.depth, self.depth * PREFETCHED_SAMPLES // self.batch_size))
        return self._prefetch(fetch, depth)

    def _window(self) -> tuple[int, int]:
        """Return the start and the length of the next step's slice of the sample order."""
        return self._samples, self.global_batch

    def _share_function(self) -> Callable[[int], Share]:
        """Return a function that maps a step's data position to this rank's share."""
        costs_of, samples = self._costs, self.global_batch
        order = self.order.in_steps(*self._window())
        group = DealGroup(
            self.rank,
            samples,
            self._speeds,
            required=self._required - self._excluded,
            longest=self._longest,
            hosts=self._hosts,
        )
        speeds, hosts = group.speeds, group.hosts
        has_batch_norm = self.limit.has_batch_norm
        level = (0.0,) * len(speeds)
        withheld = tuple(itertools.product(self._excluded, range(samples)))
        slack_s = MAX_HOST_LEAD * step_s(ideal_shares(samples, self._speeds), self._speeds) if hosts else self._slack_s
        if samples > MAX_REFINED_SHARE * len(self._speeds):
            slack_s = 0.0

        @functools.lru_cache(CARRY_STEPS if slack_s else 1)  # Equal samples repeat their deals.
        def deal_step(
            costs: tuple[Work, ...], leads: tuple[float, ...], excluded: tuple[tuple[int, int], ...]
        ) -> tuple[list[int], tuple[float, ...]]:
            shares = deal(costs, speeds, group.required, leads, excluded, hosts, group.refinements)
            if has_batch_norm:
                shares = move_tiny_shares(shares, speeds, group.required, excluded)
            if order.is_sorted:  # Its samples cost the same, and a contiguous slice of them needs the fewest shards.
                ends = itertools.accumulate(map(len, shares))
                shares = [list(range(end - len(share), end)) for share, end in zip(shares, ends, strict=True)]
            return shares[group.rank], next_leads(shares, costs, speeds, leads, slack_s, hosts) if slack_s else level

        @functools.lru_cache(CARRY_STEPS if slack_s else 1)
        def deal_at(position: int) -> tuple[Share, tuple[float, ...]]:
            leads = deal_at(position - samples)[1] if slack_s and position // samples % CARRY_STEPS else level
            offsets = group.offsets(lambda: costs_of.lengths(order.indices(position, samples)))
            indices = _indices_at(order, position, offsets)
            costs = costs_of(indices)
            own, leads = deal_step(costs, leads, withheld + costs_of.too_long(indices, group.longest))
            return Share(costs, offsets[own].tolist(), [costs[each] for each in own]), leads

        return lambda position: deal_at(position)[0]


class HostGlobalLoader(GlobalLoader, HostLoader):
    """The loader for `data.per_host`. Samples cannot move between hosts, so every rank takes `batch_size` of them."""

    @property
    def global_batch(self) -> int:
        """The multiple of the world size that is nearest to `batch.global`."""
        return self.batch_size * self.world_size

    def _window(self) -> tuple[int, int]:
        return self._host_samples_consumed(), self._local_world_size * self.batch_size

    def _share_function(self) -> Callable[[int], Share]:
        own = list(range(self._local_rank * self.batch_size, (self._local_rank + 1) * self.batch_size))
        order, costs_of, samples = self.order, self._costs, self._window()[1]

        def share_at(position: int) -> Share:
            costs = costs_of(order.indices(position, samples))
            return Share(costs, own, [costs[each] for each in own])

        return share_at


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

    def too_long(self, indices: np.ndarray, longest: Sequence[float]) -> tuple[tuple[int, int], ...]:
        """Return the (rank, index in the batch) pairs in which the sample exceeds that rank's length limit."""
        return too_long(self.lengths(indices), longest) if longest and self.sizes else ()

    def lengths(self, indices: np.ndarray) -> list[int]:
        """Return the tokens of each sample. The source must know them."""
        return [tokens for tokens, _ in self._sizes(indices)]

    def _sizes(self, indices: np.ndarray) -> list[tuple[int, int]]:
        return [(max(1, int(tokens)), int(labels)) for tokens, labels in map(self._size, indices.tolist())]

    def _work(self, cost: float, labels: float, attention: float) -> Work:
        unit, usual_labels, usual_attention = self._mean
        samples = cost / unit
        return Work(samples, (labels - samples * usual_labels) / unit, (attention - samples * usual_attention) / unit)


def _indices_at(order: SampleOrder | MixtureOrder, position: int, offsets: np.ndarray) -> np.ndarray:
    """Return the order's indices at ascending offsets from a position, without computing the rest of the step."""
    if not len(offsets):
        return offsets
    first, last = int(offsets[0]), int(offsets[-1])
    return order.indices(position + first, last + 1 - first)[offsets - first]


def _group(samples: Sequence[Sample], limit: MicroBatchLimit) -> list[list[int]]:
    return limit.group([sample_length(sample) for sample in samples])


def _collate_groups(source: Source, samples: Sequence[Sample], groups: Sequence[Sequence[int]]) -> list[Batch]:
    return [collate_for(source, [samples[each] for each in group]) for group in groups]
