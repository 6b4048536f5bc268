"""Mix sources by weight, in an order that is a pure function of the position and the seed.

`interleave` says which source a position takes, and how many samples that source has given before. It splits the
sources into two halves by Bresenham's line algorithm, and then each half again. With k sources, each one's count in
any run of positions is thus within log2(k) + 1 of its share. Each source follows its own shuffled order, with its own
epochs.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np

from trainingkit.data.contract import Sample, Source
from trainingkit.data.order import SampleOrder

WEIGHT_UNITS = 1 << 30
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2
"""Its multiples modulo 1 are spread evenly at every length."""
_SEED_STRIDE = 0x9E3779B9


class Turns(NamedTuple):
    """The `offsets` in a run of positions that go to source `number`, which has had `before` earlier positions."""

    number: int
    offsets: np.ndarray
    before: int


def interleave(weights: Sequence[int], start: int, count: int) -> Iterator[Turns]:
    """Deal `count` positions from `start`. Each `sum(weights)` positions give every source exactly its weight."""

    def divide(first: int, last: int, offsets: np.ndarray, before: int) -> Iterator[Turns]:
        if not len(offsets):
            return
        if last - first == 1:
            yield Turns(first, offsets, before)
            return
        middle = (first + last) // 2
        left = sum(weights[first:middle])
        total = sum(weights[first:last])
        left_before, error = divmod(before * left + total // 2, total)
        goes_left = np.diff((error + np.arange(len(offsets) + 1) * left) // total) > 0
        yield from divide(first, middle, offsets[goes_left], left_before)
        yield from divide(middle, last, offsets[~goes_left], before - left_before)

    return divide(0, len(weights), np.arange(count), start)


def count_turns(weights: Sequence[int], position: int) -> list[int]:
    """Return how many of the positions before `position` `interleave` gives to each source."""
    if len(weights) == 1:
        return [position]
    middle = len(weights) // 2
    left = (position * sum(weights[:middle]) + sum(weights) // 2) // sum(weights)
    return count_turns(weights[:middle], left) + count_turns(weights[middle:], position - left)


def even_fractions(start: int, count: int) -> np.ndarray:
    """Return evenly spread numbers in [0, 1) for `count` positions from `start`."""
    return np.arange(start, start + count) * GOLDEN_RATIO % 1


class SourceOrder(Protocol):
    """The order of one source of a mixture. Positions count that source's samples in this run.

    A sample's *lane* is a number in [0, 1). The lanes of an open shard are an interval, and all lanes are equally
    frequent. A *place* is a JSON table with at least the source's `seed` and `length`, and its overall `position`.
    """

    def locate(self, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the lanes at `count` positions from `start`. An index may exceed the length."""
        ...

    def read_ahead(self, position: int, lanes: tuple[float, float]) -> None:
        """Start to prepare the shards that this interval of lanes needs soon after `position`."""
        ...

    def expecting(self, samples: int, position: int) -> SourceOrder:
        """Return the order for a run of `samples` samples. It is the same before `position`."""
        ...

    def excess(self, position: int, epochs: float) -> int | None:
        """Return by how many samples `epochs` epochs are known to exceed their estimate, or None if it is exact."""
        ...

    def place(self, position: int) -> dict[str, Any]:
        """Return the state after `position` samples."""
        ...

    def restored(self, place: Mapping[str, Any] | None, position: int) -> SourceOrder:
        """Return the order that a `place` belongs to, to be read from `position` on."""
        ...

    def continued(self, place: Mapping[str, Any]) -> SourceOrder:
        """Return the order of a phase that begins at the `place` of an earlier run."""
        ...


@runtime_checkable
class Streamed(Source, Protocol):
    """A source that is cheap to read only in its own order, which has a few shards open at a time."""

    def source_order(self, seed: int) -> SourceOrder:
        """Return that order."""
        ...


@dataclass(frozen=True)
class _Shuffled:
    """The `SourceOrder` of a source whose samples are all at hand."""

    order: SampleOrder

    def locate(self, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        epochs = (start + np.arange(count)) // self.order.n
        return epochs * self.order.n + self.order.indices(start, count), even_fractions(start, count)

    def read_ahead(self, position: int, lanes: tuple[float, float]) -> None:
        pass

    def expecting(self, samples: int, position: int) -> _Shuffled:
        return self

    def excess(self, position: int, epochs: float) -> int | None:
        return None

    def place(self, position: int) -> dict[str, Any]:
        return self.order.places(position)[0]

    def restored(self, place: Mapping[str, Any] | None, position: int) -> _Shuffled:
        return self if place is None else _Shuffled(self.order.restored([place], position))

    def continued(self, place: Mapping[str, Any]) -> _Shuffled:
        return _Shuffled(self.order.continued([place]))


def _source_order(source: Source, seed: int) -> SourceOrder:
    return source.source_order(seed) if isinstance(source, Streamed) else _Shuffled(SampleOrder(len(source), seed))


class Mixture:
    """The samples of several sources, which a loader reads in the order of `sample_order`.

    The indices below `len` list the sources one after another. Adding `len` gives a sample in its next epoch, or a
    further index of a streamed source.

    Args:
        weights: The positive weight of each source.
        excerpt: Samples like these that are quick to read, for the trials before training.

    Attributes:
        units: The weights as integers.
    """

    def __init__(self, sources: Sequence[Source], weights: Sequence[float], excerpt: Source | None = None) -> None:
        self.sources = list(sources)
        self.units = [max(1, round(WEIGHT_UNITS * (weight / sum(weights)))) for weight in weights]
        self.excerpt = excerpt
        self.starts = [0, *itertools.accumulate(map(len, sources))]
        self.is_streamed = [isinstance(source, Streamed) for source in sources]

    def __len__(self) -> int:
        return self.starts[-1]

    def sample(self, index: int) -> Sample:
        """Return a sample of one of the sources."""
        epoch, place = divmod(index, len(self))
        number = self.source_of(index)
        source = self.sources[number]
        return source.sample(place - self.starts[number] + epoch * len(source) * self.is_streamed[number])

    def source_of(self, index: int) -> int:
        """Return the number of the source that an index belongs to."""
        return int(np.searchsorted(self.starts, index % len(self), side="right")) - 1

    def sample_order(self, seed: int) -> MixtureOrder:
        """Return the order in which training reads the samples."""
        seeds = (seed + number * _SEED_STRIDE for number in range(len(self.sources)))
        return MixtureOrder(self, seed, tuple(map(_source_order, self.sources, seeds, strict=False)))


@dataclass(frozen=True)
class MixtureOrder:
    """The infinite order of a `Mixture`, with the interface of `SampleOrder`.

    Args:
        orders: That of each source.
        steps: The first position and the size of the steps whose samples are sorted by lane, if they are.
    """

    mixture: Mixture
    seed: int
    orders: tuple[SourceOrder, ...]
    steps: tuple[int, int] | None = None

    @property
    def n(self) -> int:
        """The number of samples in all sources."""
        return len(self.mixture)

    @property
    def is_sorted(self) -> bool:
        """Whether neighbors in a step come from the same shards, so that a rank should take a contiguous slice."""
        return self.steps is not None

    def in_steps(self, first: int, size: int) -> MixtureOrder:
        """Sort the samples within each step by lane, so that a rank's slice needs the same few shards in every step."""
        return replace(self, steps=(first, size)) if any(self.mixture.is_streamed) else self

    def indices(self, start: int, count: int) -> np.ndarray:
        """Return the indices at `count` positions from `start`."""
        if self.steps is None:
            return self._locate(start, count)[0]
        first, size = self.steps
        skipped = (start - first) % size
        indices, lanes = self._locate(start - skipped, math.ceil((skipped + count) / size) * size)
        by_lane = np.argsort(lanes.reshape(-1, size), kind="stable")
        return np.take_along_axis(indices.reshape(-1, size), by_lane, 1).ravel()[skipped : skipped + count]

    def read_ahead(self, first_position: int, last_position: int) -> None:
        """Start to prepare the shards that a rank with this slice of a step will need."""
        if self.steps is None:
            return
        first, size = self.steps
        offset = (first_position - first) % size
        # The lanes of a step are even only up to about one sample of each source.
        slack = len(self.mixture.sources) - 1
        lanes = (offset - slack) / size, (offset + last_position - first_position + 1 + slack) / size
        step_end = first_position - offset + size
        for order, position in self._with_positions(step_end):
            order.read_ahead(position, lanes)

    def expecting(self, samples: int, position: int) -> MixtureOrder:
        """Return the order for a run of `samples` samples. It is the same before `position`."""
        pairs = zip(self._with_positions(position), count_turns(self.mixture.units, samples), strict=True)
        return replace(self, orders=tuple(order.expecting(share, own) for (order, own), share in pairs))

    def excess(self, position: int, epochs: float) -> int | None:
        """Return by how many samples `epochs` epochs are known to exceed `epochs * n`, or None if `n` is exact."""
        parts = [order.excess(own, epochs) for order, own in self._with_positions(position)]
        return None if set(parts) == {None} else sum(filter(None, parts))

    def places(self, position: int) -> list[dict[str, Any]]:
        """Return the state of each source after `position` samples."""
        return [order.place(own) for order, own in self._with_positions(position)]

    def restored(self, places: Sequence[Mapping[str, Any]] | None, position: int) -> MixtureOrder:
        """Return the order that `places` belong to, to be read from `position` on."""
        pairs = zip(self._with_positions(position), places or [None] * len(self.orders), strict=True)
        return replace(self, orders=tuple(order.restored(place, own) for (order, own), place in pairs))

    def continued(self, places: Sequence[Mapping[str, Any] | None]) -> MixtureOrder:
        """Return the order of a phase, in which each source that has a place in an earlier run begins there."""
        pairs = zip(self.orders, places, strict=True)
        return replace(self, orders=tuple(order if place is None else order.continued(place) for order, place in pairs))

    def _with_positions(self, position: int) -> Iterator[tuple[SourceOrder, int]]:
        return zip(self.orders, count_turns(self.mixture.units, position), strict=True)

    def _locate(self, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        indices = np.empty(count, np.int64)
        lanes = np.empty(count)
        for number, offsets, before in interleave(self.mixture.units, start, count):
            own, lanes[offsets] = self.orders[number].locate(before, len(offsets))
            epochs, places = np.divmod(own, len(self.mixture.sources[number]))
            indices[offsets] = epochs * self.n + self.mixture.starts[number] + places
        return indices, lanes


def sample_order(source: Source, seed: int) -> SampleOrder | MixtureOrder:
    """Return the order in which training reads a source: its own, or else a new permutation in each epoch."""
    own_order = getattr(source, "sample_order", None)
    return SampleOrder(len(source), seed) if own_order is None else own_order(seed)
