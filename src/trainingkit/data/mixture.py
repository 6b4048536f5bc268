"""Mix sources by weight, in an order that is a pure function of the position and the seed.

`interleave` says which source a position takes, and how many samples that source has given before. It splits the
sources into two halves by Bresenham's line algorithm, and then each half again. With k sources, each one's count in
any run of positions is thus within log2(k) + 1 of its share. Each source follows its own shuffled order, with its own
epochs.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol, runtime_checkable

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
        left, total = sum(weights[first:middle]), sum(weights[first:last])
        left_before, error = divmod(before * left + total // 2, total)
        goes_left = np.diff((error + np.arange(len(offsets) + 1) * left) // total) > 0
        yield from divide(first, middle, offsets[goes_left], left_before)
        yield from divide(middle, last, offsets[~goes_left], before - left_before)

    return divide(0, len(weights), np.arange(count), start)


def even_fractions(start: int, count: int) -> np.ndarray:
    """Return evenly spread numbers in [0, 1) for `count` positions from `start`."""
    return np.arange(start, start + count) * GOLDEN_RATIO % 1


@runtime_checkable
class Streamed(Source, Protocol):
    """A source that is cheap to read only in its own order, which has a few shards open at a time.

    A sample's *lane* is a number in [0, 1). The lanes of an open shard are an interval, and all lanes are equally
    frequent. Index `epoch * len(source) + i` is sample i in that epoch.
    """

    def locate(self, seed: int, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the lanes at `count` positions from `start`."""
        ...

    def read_ahead(self, seed: int, position: int, lanes: tuple[float, float]) -> None:
        """Start to prepare the shards that this interval of lanes needs soon after `position`."""
        ...


class Mixture:
    """The samples of several sources, which a loader reads in the order of `sample_order`.

    The indices below `len` list the sources one after another. Adding `len` gives a sample in its next epoch.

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
        return MixtureOrder(self, seed)


@dataclass(frozen=True)
class MixtureOrder:
    """The infinite order of a `Mixture`, with the interface of `SampleOrder`.

    Args:
        steps: The first position and the size of the steps whose samples are sorted by lane, if they are.
    """

    mixture: Mixture
    seed: int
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
        for number, source in enumerate(self.mixture.sources):
            if isinstance(source, Streamed):
                position = step_end * self.mixture.units[number] // sum(self.mixture.units)
                source.read_ahead(self._seed_of(number), position, lanes)

    def _locate(self, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        indices = np.empty(count, np.int64)
        lanes = np.empty(count)
        for number, offsets, before in interleave(self.mixture.units, start, count):
            source = self.mixture.sources[number]
            if isinstance(source, Streamed):
                own, lanes[offsets] = source.locate(self._seed_of(number), before, len(offsets))
                epochs, places = np.divmod(own, len(source))
            else:
                places = SampleOrder(len(source), self._seed_of(number)).indices(before, len(offsets))
                epochs = (before + np.arange(len(offsets))) // len(source)
                lanes[offsets] = even_fractions(before, len(offsets))
            indices[offsets] = epochs * self.n + self.mixture.starts[number] + places
        return indices, lanes

    def _seed_of(self, number: int) -> int:
        return self.seed + number * _SEED_STRIDE


def sample_order(source: Source, seed: int) -> SampleOrder | MixtureOrder:
    """Return the order in which training reads a source: its own, or else a new permutation in each epoch."""
    own_order = getattr(source, "sample_order", None)
    return SampleOrder(len(source), seed) if own_order is None else own_order(seed)
