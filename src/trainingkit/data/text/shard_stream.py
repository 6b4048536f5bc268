"""Windows of tokens from shards that are downloaded and tokenized only when training gets near them.

`shard_order` decides whether a shard's windows are counted, or are its *quota*, which is estimated from its size in
bytes. A shard spreads its tokens evenly over its windows, which are padded. Under a quota that is too small, its last
tokens stay unread in that epoch. docs/design/models.md compares this with other trainers.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from functools import lru_cache, partial
from pathlib import Path
from typing import Protocol

import numpy as np

from trainingkit.core.logging import print_line
from trainingkit.data.contract import IGNORED, Sample
from trainingkit.data.text.shard_cache import Produce, ShardCache
from trainingkit.data.text.shard_order import ShardOrder

SHARD_BYTES = 1 << 22
"""Files that allow it are cut into shards of about this size, and smaller ones are joined."""
MIN_GROUP = 4
MAX_GROUP = 16
GROUP_BYTES = 1 << 32
"""A group has as many shards as make `GROUP_BYTES` of tokens, from `MIN_GROUP` to `MAX_GROUP`."""
NOTABLE_PADDING = 0.25


class Shards(Protocol):
    """The numbered shards of a source.

    Attributes:
        key: Changes with anything that changes the tokens.
        dtype: That of the arrays which `tokens` yields.
        has_exact_quotas: Whether `quotas` knows the numbers of tokens.
    """

    key: str
    dtype: np.dtype
    has_exact_quotas: bool

    def quotas(self, seq_len: int) -> np.ndarray:
        """Return each shard's windows per epoch."""
        ...

    def tokens(self, number: int, folder: Path) -> Iterable[np.ndarray]:
        """Yield a shard's tokens, using `folder` for temporary files."""
        ...

    def describe(self, number: int) -> str:
        """Name a shard for the user."""
        ...


class ShardedWindows:
    """A `Streamed` source of windows of `seq_len` tokens.

    Args:
        pad_id: The token that fills a window of a short shard. It gets no label.

    Attributes:
        quotas: Each shard's windows, as far as its size tells.
        has_exact_quotas: Whether they need no counting.
        group_size: The number of shards that are read together.
    """

    def __init__(self, shards: Shards, seq_len: int, pad_id: int, cache: ShardCache) -> None:
        self.shards = shards
        self.seq_len = seq_len
        self.quotas = shards.quotas(seq_len)
        self.has_exact_quotas = shards.has_exact_quotas
        self._pad_id = pad_id
        self._cache = cache
        self._ends = np.cumsum(self.quotas)
        self._counts = np.full(len(self.quotas), -1)
        shard_bytes = max(1, len(self) * seq_len * shards.dtype.itemsize // len(self.quotas))
        self.group_size = min(max(GROUP_BYTES // shard_bytes, MIN_GROUP), MAX_GROUP)
        # The cache must hold the present group and the next one, or shards would be prepared over and over.
        largest = np.sort(self.quotas)[-2 * self.group_size :]
        cache.reserve(int(largest.sum()) * seq_len * shards.dtype.itemsize)
        self._request_once = lru_cache(4 * MAX_GROUP)(self._request)
        self._has_warned = False

    def __len__(self) -> int:
        return int(self._ends[-1])

    def source_order(self, seed: int) -> ShardOrder:
        """Return the order in which training reads the windows."""
        return ShardOrder(self, seed)

    def indices(self, shard: int, windows: np.ndarray, *, is_counted: bool) -> np.ndarray:
        """Return the indices of a shard's windows. Those of counted windows are `len(self)` or more."""
        if is_counted:
            return len(self) + windows * len(self.quotas) + shard
        return self._ends[shard] - self.quotas[shard] + windows

    def count_windows(self, shard: int) -> int:
        """Return the windows that hold all of a shard's tokens, after preparing it if necessary."""
        if self._counts[shard] < 0:
            with self._cache.open(*self._entry(shard)) as file:
                tokens = os.fstat(file.fileno()).st_size // self.shards.dtype.itemsize
            self._counts[shard] = -(-tokens // self.seq_len)
        return int(self._counts[shard])

    def count_later(self, shard: int) -> None:
        """Start to prepare a shard, unless it has been counted."""
        if self._counts[shard] < 0:
            self._request_once(shard, 0)

    def request(self, shard: int, epoch: int) -> None:
        """Start to prepare a shard, once in each epoch."""
        self._request_once(shard, epoch)

    def sample(self, index: int) -> Sample:
        """Return `input_ids` and `labels`, each [seq_len] int64."""
        if index < len(self):
            shard = int(np.searchsorted(self._ends, index, side="right"))
            windows = int(self.quotas[shard])
            window = index - int(self._ends[shard]) + windows
        else:
            window, shard = divmod(index - len(self), len(self.quotas))
            windows = self.count_windows(shard)
        size = self.shards.dtype.itemsize
        with self._cache.open(*self._entry(shard)) as file:
            count = os.fstat(file.fileno()).st_size // size
            used = min(count, windows * self.seq_len)
            start = window * used // windows
            stop = (window + 1) * used // windows
            content = os.pread(file.fileno(), (stop - start) * size, start * size)
        self._warn_of_padding(shard, count, windows)
        tokens = np.frombuffer(content, self.shards.dtype).astype(np.int64)
        padding = (0, self.seq_len - len(tokens))
        return {
            "input_ids": np.pad(tokens, padding, constant_values=self._pad_id),
            "labels": np.pad(tokens, padding, constant_values=IGNORED),
        }

    def _request(self, shard: int, _epoch: int) -> None:
        self._cache.prepare_later(*self._entry(shard))

    def _entry(self, shard: int) -> tuple[str, Produce]:
        key = hashlib.sha256(f"{self.shards.key} {shard}".encode()).hexdigest()[:32]
        return key, partial(self.shards.tokens, shard)

    def _warn_of_padding(self, shard: int, tokens: int, windows: int) -> None:
        filled = tokens / (windows * self.seq_len)
        if self._has_warned or 1 - filled <= NOTABLE_PADDING or windows < 1 / NOTABLE_PADDING:
            return
        self._has_warned = True
        print_line(
            f"Warning: {self.shards.describe(shard)} has {filled:.0%} of the tokens that its size suggests. "
            "Its samples are padded, which wastes time. Give each kind of text its own source."
        )
