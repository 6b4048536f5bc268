"""The order in which training reads the windows of a streamed source.

Each epoch shuffles the shards, and reads them in groups. The shards of a group take turns, and each visits its windows
with a stride. The first groups of a run are small, so that it starts soon.

A text shard's number of tokens is unknown until it is read, so a group gets its positions in one of two ways:

    counted     Every host tokenizes the whole group just before it begins. All of its text is trained on.
    estimated   Each shard gets a quota of windows from its bytes, and a host reads only the shards of its lanes.

Estimates serve only a run that ends within the first epoch, and so leaves text unread anyway. A counted group's start
depends on all counts before it, so the saved state holds one group's start, from which the others follow.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, NamedTuple, Protocol

import numpy as np

from trainingkit.data.mixture import GOLDEN_RATIO, even_fractions, interleave
from trainingkit.data.order import SampleOrder

FIRST_GROUPS = (2, 4, 8)
READ_AHEAD_FROM = 0.25
"""The next group is prepared once this fraction of the present one has been read."""


class WindowedShards(Protocol):
    """What the order needs of `ShardedWindows`, which documents these members."""

    quotas: np.ndarray
    has_exact_quotas: bool
    group_size: int

    def __len__(self) -> int: ...

    def count_windows(self, shard: int) -> int: ...  # noqa: D102

    def count_later(self, shard: int) -> None: ...  # noqa: D102

    def indices(self, shard: int, windows: np.ndarray, *, is_counted: bool) -> np.ndarray: ...  # noqa: D102

    def request(self, shard: int, epoch: int) -> None: ...  # noqa: D102


class _Group(NamedTuple):
    """Shards that are open together, the windows of each, and their first position. Numbers run on through epochs."""

    number: int
    epoch: int
    shards: list[int]
    quotas: list[int]
    start: int

    @property
    def stop(self) -> int:
        return self.start + sum(self.quotas)


class _Estimates:
    """The groups of all epochs, with the positions that the quotas give them. This reads no shard."""

    def __init__(self, windows: WindowedShards, seed: int) -> None:
        self._windows = windows
        self._seed = seed
        self._plan = lru_cache(2)(self._plan_epoch)
        self.first_epoch_groups = len(self._cuts(0)) - 1
        self._later_epoch_groups = len(self._cuts(1)) - 1

    def group(self, number: int) -> _Group:
        epoch = 0
        place = number
        if number >= self.first_epoch_groups:
            later, place = divmod(number - self.first_epoch_groups, self._later_epoch_groups)
            epoch = later + 1
        shuffled, cuts, starts = self._plan(epoch)
        shards = shuffled[cuts[place] : cuts[place + 1]].tolist()
        start = epoch * len(self._windows) + starts[place]
        return _Group(number, epoch, shards, self._windows.quotas[shards].tolist(), start)

    def number_at(self, position: int) -> int:
        """Return the number of the group that reads a position, or -1 for the position -1."""
        if position < 0:
            return -1
        epoch, place = divmod(position, len(self._windows))
        before = self.first_epoch_groups + (epoch - 1) * self._later_epoch_groups if epoch else 0
        return before + bisect.bisect_right(self._plan(epoch)[2], place) - 1

    def _plan_epoch(self, epoch: int) -> tuple[np.ndarray, np.ndarray, list[int]]:
        """Return an epoch's shards in order, and for each group the index of its first shard and its first position."""
        quotas = self._windows.quotas
        shuffled = SampleOrder(len(quotas), self._seed).indices(epoch * len(quotas), len(quotas))
        cuts = self._cuts(epoch)
        return shuffled, cuts, np.concatenate([[0], np.cumsum(quotas[shuffled])])[cuts].tolist()

    def _cuts(self, epoch: int) -> np.ndarray:
        count = len(self._windows.quotas)
        small = [size for size in FIRST_GROUPS if size < self._windows.group_size and epoch == 0]
        cuts = np.cumsum([0, *small])
        cuts = cuts[cuts < count]
        rest = count - int(cuts[-1])
        groups = math.ceil(rest / self._windows.group_size)
        return np.concatenate([cuts, cuts[-1] + np.arange(1, groups + 1) * rest // groups])


@dataclass(eq=False)
class ShardOrder:
    """The `SourceOrder` of a streamed source. Several threads may use it at once.

    Args:
        offset: The positions that earlier phases have read. The methods' positions count from there.
        estimated_offset: The same place, in the positions of the estimates.
        expected: The samples that the run is going to take.
        counted_from: The first group that is counted. By default, that is the first of the second epoch.
        anchor: The number and the start of any counted group.
    """

    windows: WindowedShards
    seed: int
    offset: int = 0
    estimated_offset: int = 0
    expected: int = 0
    counted_from: int | None = None
    anchor: tuple[int, int] | None = None

    def locate(self, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the lanes at `count` positions from `start`."""
        start += self.offset
        indices = np.empty(count, np.int64)
        lanes = np.empty(count)
        for group in self._groups(start, start + count):
            first = max(start, group.start)
            length = min(start + count, group.stop) - first
            for slot, offsets, before in interleave(group.quotas, first - group.start, length):
                quota = group.quotas[slot]
                shift = (self.seed + group.start) % quota
                windows = ((before + shift + np.arange(len(offsets))) * _stride(quota)) % quota
                places = first - start + offsets
                is_counted = self._is_counted(group.number)
                indices[places] = self.windows.indices(group.shards[slot], windows, is_counted=is_counted)
                lanes[places] = sum(group.quotas[:slot]) + quota * even_fractions(before, len(offsets))
                lanes[places] /= group.stop - group.start
        return indices, lanes

    def read_ahead(self, position: int, lanes: tuple[float, float]) -> None:
        """Start to prepare the shards that this interval of lanes needs soon after `position`."""
        position += self.offset
        present = self._group_at(position)
        self._request(present.number, lanes)
        if position - present.start >= READ_AHEAD_FROM * (present.stop - present.start):
            self._request(present.number + 1, lanes)

    def excess(self, position: int, epochs: float) -> int | None:
        """Return by how many windows `epochs` epochs exceed their estimate, as far as is known at `position`."""
        if self.windows.has_exact_quotas:
            return None
        last = self._estimates.number_at(self.estimated_offset + round(epochs * len(self.windows)) - 1)
        group = self._group_at(self.offset + position)
        while group.number > max(last, 0):
            group = self._before(group)
        return group.stop - self._estimates.group(group.number).stop - (self.offset - self.estimated_offset)

    def place(self, position: int) -> dict[str, Any]:
        """Return the state after `position` samples."""
        absolute = self.offset + position
        place = {
            "seed": self.seed,
            "length": len(self.windows),
            "position": absolute,
            "offset": self.offset,
            "estimated_offset": self.estimated_offset,
            "counted_from": self._first_counted,
        }
        if not absolute:
            return place | {"group": -1, "start": 0}
        group = self._group_at(absolute - 1)
        return place | {"group": group.number, "start": group.start}

    def restored(self, place: Mapping[str, Any] | None, position: int) -> ShardOrder:
        """Return the order that a `place` belongs to. Without one, the estimates locate `position`."""
        if place is None:
            counted_from = max(self._estimates.first_epoch_groups, self._estimates.number_at(position - 1) + 1)
            order = dataclasses.replace(self, counted_from=counted_from, anchor=None)
            return order.expecting(self.expected, position)
        values = {key: place[key] for key in ("seed", "offset", "estimated_offset", "counted_from")}
        anchor = (place["group"], place["start"]) if place["group"] >= place["counted_from"] else None
        return dataclasses.replace(self, **values, anchor=anchor).expecting(self.expected, position)

    def continued(self, place: Mapping[str, Any]) -> ShardOrder:
        """Return the order of a phase that begins at the `place` of an earlier run."""
        if "group" not in place:  # That run has read the source whole.
            return self
        order = dataclasses.replace(self, seed=place["seed"])
        if place["length"] == len(self.windows):
            drift = place["start"] - order._estimates.group(place["group"]).start if place["position"] else 0
            changes = {"offset": place["position"], "estimated_offset": place["position"] - drift}
        else:  # The windows of the present group cannot be matched to those that were read, so the next one begins.
            group = order._estimates.group(place["group"] + 1)
            counted_from = max(order._estimates.first_epoch_groups, group.number)
            changes = {"offset": group.start, "estimated_offset": group.start, "counted_from": counted_from}
            changes["group"] = -1
        return order.restored({**place, **changes}, 0)

    def expecting(self, samples: int, position: int) -> ShardOrder:
        """Return an order that counts all groups after `position`, if a run of `samples` completes the first epoch."""
        order = dataclasses.replace(self, expected=samples)
        following = self._estimates.number_at(self.offset + position - 1) + 1
        if self.estimated_offset + samples >= len(self.windows) and following < self._first_counted:
            return dataclasses.replace(order, counted_from=following, anchor=None)
        return order

    @cached_property
    def _estimates(self) -> _Estimates:
        return _Estimates(self.windows, self.seed)

    @property
    def _first_counted(self) -> int:
        return self._estimates.first_epoch_groups if self.counted_from is None else self.counted_from

    def _is_counted(self, number: int) -> bool:
        return number >= self._first_counted and not self.windows.has_exact_quotas

    def _groups(self, start: int, stop: int) -> Iterator[_Group]:
        """Yield the groups that the positions [start, stop) read."""
        while start < stop:
            group = self._group_at(start)
            yield group
            start = group.stop

    def _group_at(self, position: int) -> _Group:
        number = self._estimates.number_at(position)
        if not self._is_counted(number):
            return self._estimates.group(number)
        group = self._counted(*(self.anchor or (self._first_counted, self._estimates.group(self._first_counted).start)))
        while position < group.start:
            group = self._before(group)
        while position >= group.stop:
            group = self._counted(group.number + 1, group.stop)
        self.anchor = group.number, group.start
        if position - group.start >= READ_AHEAD_FROM * (group.stop - group.start):
            for shard in self._estimates.group(group.number + 1).shards:  # A rank without samples needs counts too.
                self.windows.count_later(shard)
        return group

    def _before(self, group: _Group) -> _Group:
        if not self._is_counted(group.number - 1):
            return self._estimates.group(group.number - 1)
        earlier = self._counted(group.number - 1, 0)
        return earlier._replace(start=group.start - sum(earlier.quotas))

    def _counted(self, number: int, start: int) -> _Group:
        group = self._estimates.group(number)
        for shard in group.shards:
            self.windows.count_later(shard)
        return group._replace(quotas=[self.windows.count_windows(shard) for shard in group.shards], start=start)

    def _request(self, number: int, lanes: tuple[float, float]) -> None:
        group = self._estimates.group(number)
        low, high = (lane * sum(group.quotas) for lane in lanes)
        for shard, quota, end in zip(group.shards, group.quotas, itertools.accumulate(group.quotas), strict=True):
            if self._is_counted(number) or (quota and end - quota < high and low < end):
                self.windows.request(shard, group.epoch)


def _stride(count: int) -> int:
    """Return a step that visits each of `count` windows once, and spreads successive ones far apart."""
    return next(step for step in range(max(1, round(GOLDEN_RATIO * count)), count + 1) if math.gcd(step, count) == 1)
