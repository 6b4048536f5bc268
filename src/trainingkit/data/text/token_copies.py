"""Remove copies of validation text from training windows, where either side exists only as tokens.

`holdout` compares text by its lines before it is tokenized. Stored tokens are instead compared when a window is read,
so no shard is read ahead of time, and the number of windows stays the same.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from trainingkit.data.contract import IGNORED, Corpus, Sample, Source
from trainingkit.data.mixture import SourceOrder, Streamed
from trainingkit.data.text.holdout import copies_warnings
from trainingkit.data.text.streams import Windows

PASSAGE_TOKENS = 32
"""Shorter passages recur by chance."""
MAX_PASSAGES = 1 << 20
"""A longer validation split is represented by evenly spaced passages, which may miss the edges of a copy."""
PROBED_WINDOWS = 16
_WEIGHTS = np.random.RandomState(0).randint(1 << 63, size=PASSAGE_TOKENS, dtype=np.uint64) * 2 + 1


def hash_passages(validation: Windows) -> np.ndarray:
    """Return the sorted hashes of a validation split's passages."""
    stream = validation.stream
    length = min(PASSAGE_TOKENS, validation.seq_len)
    stride = math.ceil(len(stream) / MAX_PASSAGES)
    parts = []
    for start in range(0, len(stream), MAX_PASSAGES):
        tokens = stream.read(start, min(start + MAX_PASSAGES + length - 1, len(stream)))
        parts.append(_hashes(tokens, length, stride))
    return np.unique(np.concatenate(parts))


def without_passages(corpus: Corpus, hashes: Sequence[np.ndarray], separator_id: int, *, may_probe: bool) -> Corpus:
    """Return the corpus with these passages removed from its training windows.

    Args:
        may_probe: Whether a few windows are cheap to read. If they show that the source only repeats itself, the copies
            stay, because no text would be left.
    """
    if not hashes:
        return corpus
    kind = _FilteredStream if isinstance(corpus.train, Streamed) else _FilteredSource
    train = kind(corpus.train, np.unique(np.concatenate(hashes)), separator_id)
    if may_probe:
        # Each distant window of a stream would fetch another shard.
        count = min(len(train), PROBED_WINDOWS) if kind is _FilteredStream else len(train)
        indices = np.linspace(0, count - 1, PROBED_WINDOWS, dtype=int).tolist()
        copied = float(np.mean([train.find_copies(corpus.train.sample(index)).mean() for index in indices]))
        if copied > 0.5:
            return corpus.with_warnings(*copies_warnings(copied))
    return dataclasses.replace(corpus, train=train)


def _hashes(tokens: np.ndarray, length: int, stride: int = 1) -> np.ndarray:
    if len(tokens) < length:
        return np.empty(0, np.uint64)
    return sliding_window_view(tokens.astype(np.uint64), length)[::stride] @ _WEIGHTS[:length]


@dataclass(frozen=True, eq=False)
class _FilteredSource:
    source: Source
    hashes: np.ndarray
    separator_id: int

    def __len__(self) -> int:
        return len(self.source)

    def sample(self, index: int) -> Sample:
        """Return a window without the copies. It is padded at its end with separators that have no label."""
        window = self.source.sample(index)
        is_copy = self.find_copies(window)
        if not is_copy.any():
            return window
        padding = (0, int(is_copy.sum()))
        return {
            "input_ids": np.pad(window["input_ids"][~is_copy], padding, constant_values=self.separator_id),
            "labels": np.pad(window["labels"][~is_copy], padding, constant_values=IGNORED),
        }

    def find_copies(self, window: Sample) -> np.ndarray:
        """Return for each token whether it lies in a passage of the validation text."""
        tokens = window["input_ids"]
        length = min(PASSAGE_TOKENS, len(tokens))
        hashes = _hashes(tokens, length)
        nearest = self.hashes[np.searchsorted(self.hashes, hashes) % len(self.hashes)]
        return np.convolve(nearest == hashes, np.ones(length, bool))


class _FilteredStream(_FilteredSource):
    """A `Streamed` source, which keeps its order."""

    def source_order(self, seed: int) -> SourceOrder:
        return cast(Streamed, self.source).source_order(seed)
