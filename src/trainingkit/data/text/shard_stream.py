"""Windows of tokens from shards that are downloaded and tokenized only when training gets near them.

A shard's number of tokens is unknown until it is read. So each shard gets a *quota* of windows per epoch from its size
in bytes, and the order depends only on the quotas. A shard with fewer tokens spreads them over its quota, and its
windows are padded. One with more starts its next epoch where this one ended. No token is thus read twice before all
of its shard have been read. docs/design/models.md compares this with other trainers.

Each epoch shuffles the shards, and reads them in groups. The shards of a group take turns, and each visits its windows
with a stride. The first groups of a run are small, so that it starts soon.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from trainingkit.core.logging import print_line
from trainingkit.data.contract import IGNORED, Sample
from trainingkit.data.mixture import GOLDEN_RATIO, even_fractions, interleave
from trainingkit.data.order import SampleOrder
from trainingkit.data.text.shard_cache import Produce, ShardCache

SHARD_BYTES = 1 << 22
"""Files that allow it are cut into shards of about this size, and smaller ones are joined."""
MIN_GROUP, MAX_GROUP, GROUP_BYTES = 4, 16, 1 << 32
"""A group has as many shards as make `GROUP_BYTES` of tokens, within the first two numbers."""
FIRST_GROUPS = (2, 4, 8)
READ_AHEAD_FROM = 0.25
"""The next group is prepared once this fraction of the present one has been read."""
NOTABLE_MISMATCH = 0.25


class Shards(Protocol):
    """The numbered shards of a source.

    Attributes:
        key: Changes with anything that changes the tokens.
        dtype: That of the arrays which `tokens` yields.
    """

    key: str
    dtype: np.dtype

    def quotas(self, seq_len: int) -> np.ndarray:
        """Return each shard's windows per epoch."""
        ...

    def tokens(self, number: int, folder: Path) -> Iterable[np.ndarray]:
        """Yield a shard's tokens, using `folder` for temporary files."""
        ...

    def describe(self, number: int) -> str:
        """Name a shard for the user."""
        ...


class _Group(NamedTuple):
    """Shards that are open together, and the positions [start, stop) that read them."""

    shards: list[int]
    epoch: int
    start: int
    stop: int


class ShardedWindows:
    """A `Streamed` source of windows of `seq_len` tokens.

    Args:
        pad_id: The token that fills a window of a short shard. It gets no label.
    """

    def __init__(self, shards: Shards, seq_len: int, pad_id: int, cache: ShardCache) -> None:
        self.shards = shards
        self.seq_len = seq_len
        self._pad_id = pad_id
        self._cache = cache
        self._quotas = shards.quotas(seq_len)
        self._ends = np.cumsum(self._quotas)
        shard_bytes = max(1, len(self) * seq_len * shards.dtype.itemsize // len(self._quotas))
        self._group_size = min(max(GROUP_BYTES // shard_bytes, MIN_GROUP), MAX_GROUP)
        # The cache must hold the present group and the next one, or shards would be prepared over and over.
        largest = np.sort(self._quotas)[-2 * self._group_size :]
        cache.reserve(int(largest.sum()) * seq_len * shards.dtype.itemsize)
        self._plan = lru_cache(2)(self._plan_epoch)
        self._request = lru_cache(4 * MAX_GROUP)(self._request_shard)
        self._has_warned = False

    def __len__(self) -> int:
        return int(self._ends[-1])

    def sample(self, index: int) -> Sample:
        """Return `input_ids` and `labels`, each [seq_len] int64. See `Streamed` for the indices of later epochs."""
        epoch, place = divmod(index, len(self))
        shard = int(np.searchsorted(self._ends, place, side="right"))
        quota = int(self._quotas[shard])
        window = place - int(self._ends[shard]) + quota
        size = self.shards.dtype.itemsize
        with self._cache.open(*self._entry(shard)) as file:
            count = os.fstat(file.fileno()).st_size // size
            if count <= quota * self.seq_len:
                start, stop = window * count // quota, (window + 1) * count // quota
            else:
                start = (epoch * quota + window) * self.seq_len % count
                stop = start + self.seq_len
            content = os.pread(file.fileno(), (stop - start) * size, start * size)
            content += os.pread(file.fileno(), max(0, stop - count) * size, 0)
        self._warn_of_mismatch(shard, count / (quota * self.seq_len))
        tokens = np.frombuffer(content, self.shards.dtype).astype(np.int64)
        padding = (0, self.seq_len - len(tokens))
        return {
            "input_ids": np.pad(tokens, padding, constant_values=self._pad_id),
            "labels": np.pad(tokens, padding, constant_values=IGNORED),
        }

    def locate(self, seed: int, start: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the indices and the lanes at `count` positions from `start`. This reads no shard."""
        indices = np.empty(count, np.int64)
        lanes = np.empty(count)
        for group in self._groups(seed, start, start + count):
            first = max(start, group.start)
            quotas = self._quotas[group.shards].tolist()
            for slot, offsets, before in interleave(
                quotas, first - group.start, min(start + count, group.stop) - first
            ):
                shard, quota = group.shards[slot], quotas[slot]
                shift = (seed + group.start) % quota
                windows = ((before + shift + np.arange(len(offsets))) * _stride(quota)) % quota
                places = first - start + offsets
                indices[places] = group.epoch * len(self) + self._ends[shard] - quota + windows
                lanes[places] = (sum(quotas[:slot]) + quota * even_fractions(before, len(offsets))) / sum(quotas)
        return indices, lanes

    def read_ahead(self, seed: int, position: int, lanes: tuple[float, float]) -> None:
        """Start to prepare the shards that this interval of lanes needs soon after `position`."""
        (present,) = self._groups(seed, position, position + 1)
        is_late = position - present.start >= READ_AHEAD_FROM * (present.stop - present.start)
        for group in self._groups(seed, position, present.stop + is_late):
            borders = np.cumsum([0, *self._quotas[group.shards]]) / (group.stop - group.start)
            for shard, low, high in zip(group.shards, borders, borders[1:], strict=False):
                if low < high and low < lanes[1] and lanes[0] < high:
                    self._request(shard, group.epoch)

    def _request_shard(self, shard: int, _epoch: int) -> None:
        self._cache.prepare_later(*self._entry(shard))

    def _entry(self, shard: int) -> tuple[str, Produce]:
        key = hashlib.sha256(f"{self.shards.key} {shard}".encode()).hexdigest()[:32]
        return key, partial(self.shards.tokens, shard)

    def _groups(self, seed: int, start: int, stop: int) -> Iterator[_Group]:
        """Yield the groups that the positions [start, stop) read."""
        while start < stop:
            epoch, place = divmod(start, len(self))
            shuffled, cuts, starts = self._plan(seed, epoch)
            number = int(np.searchsorted(starts, place, side="right")) - 1
            first, last = (epoch * len(self) + int(each) for each in starts[number : number + 2])
            yield _Group(shuffled[cuts[number] : cuts[number + 1]].tolist(), epoch, first, last)
            start = last

    def _plan_epoch(self, seed: int, epoch: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return an epoch's shards in order, and for each group the index of its first shard and its first position."""
        count = len(self._quotas)
        shuffled = SampleOrder(count, seed).indices(epoch * count, count)
        small = [size for size in FIRST_GROUPS if size < self._group_size and epoch == 0]
        cuts = np.cumsum([0, *small])
        cuts = cuts[cuts < count]
        rest = count - int(cuts[-1])
        groups = math.ceil(rest / self._group_size)
        cuts = np.concatenate([cuts, cuts[-1] + np.arange(1, groups + 1) * rest // groups])
        return shuffled, cuts, np.concatenate([[0], np.cumsum(self._quotas[shuffled])])[cuts]

    def _warn_of_mismatch(self, shard: int, filled: float) -> None:
        if self._has_warned or abs(filled - 1) <= NOTABLE_MISMATCH or self._quotas[shard] < 1 / NOTABLE_MISMATCH:
            return
        self._has_warned = True
        result = "Its samples are padded" if filled < 1 else "The rest is read in the next epoch"
        print_line(
            f"Warning: {self.shards.describe(shard)} has {filled:.0%} of the tokens that its size suggests. {result}. "
            "Give each kind of text its own source."
        )


def _stride(count: int) -> int:
    """Return a step that visits each of `count` windows once, and spreads successive ones far apart."""
    return next(step for step in range(max(1, round(GOLDEN_RATIO * count)), count + 1) if math.gcd(step, count) == 1)
