"""Random-access token streams, and the language-modeling samples of equal length that are cut from them.

A stream reads from an array, from memory-mapped files, from the rows of a table, or from a slice of another stream.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

import numpy as np

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile

MAX_OPEN_MAPS = 64

BYTE_VOCAB = 256
FILE_SEPARATOR = 0
"""The byte that follows each file when bytes are the tokens. NUL does not occur in text."""


class TokenStream(Protocol):
    """A thread-safe, random-access sequence of tokens."""

    def __len__(self) -> int:
        """Return the number of tokens."""
        ...

    def read(self, start: int, stop: int) -> np.ndarray:
        """Return the tokens in [start, stop) as a new int64 array. Requires 0 <= start <= stop <= len."""
        ...


@dataclass(frozen=True, eq=False)
class ArrayStream:
    """A stream over an in-memory 1-D array of any integer dtype."""

    tokens: np.ndarray

    def __len__(self) -> int:
        return len(self.tokens)

    def read(self, start: int, stop: int) -> np.ndarray:
        """Return the tokens in [start, stop) as int64."""
        return self.tokens[start:stop].astype(np.int64)


@dataclass(frozen=True, eq=False)
class StreamSlice:
    """The slice [start, stop) of another stream."""

    stream: TokenStream
    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def read(self, start: int, stop: int) -> np.ndarray:
        """Return the tokens in [start, stop) as int64."""
        assert 0 <= start <= stop <= len(self)
        return self.stream.read(self.start + start, self.start + stop)


class JoinedRows:
    """A stream over rows of tokens that are read on demand.

    Args:
        lengths: The number of tokens in each row.
        read_row: Returns the tokens of the row with a given index.
    """

    def __init__(self, lengths: np.ndarray, read_row: Callable[[int], np.ndarray]) -> None:
        self._ends = np.cumsum(lengths)
        self._read_row = read_row

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    def read(self, start: int, stop: int) -> np.ndarray:
        """Return the tokens in [start, stop) as int64."""
        parts: list[np.ndarray] = []
        number = int(np.searchsorted(self._ends, start, side="right"))
        while start < stop:
            begin = int(self._ends[number - 1]) if number else 0
            end = min(int(self._ends[number]), stop)
            parts.append(self._read_row(number)[start - begin : end - begin])
            start, number = end, number + 1
        return np.concatenate(parts, dtype=np.int64) if parts else np.zeros(0, np.int64)


class MappedFiles:
    """A stream over concatenated, memory-mapped files. At most 64 are mapped at a time.

    Args:
        files: The files, which must not be empty.
        dtype: The little-endian dtype of the stored tokens.
        separator: A token to append to each file, or None.
    """

    def __init__(self, files: Sequence[DataFile], dtype: str = "<u1", separator: int | None = None) -> None:
        self._files = list(files)
        self._dtype = np.dtype(dtype)
        self._separator = separator
        self._counts = np.array([file.n_bytes // self._dtype.itemsize for file in files], dtype=np.int64)
        self._ends = np.cumsum(self._counts + (separator is not None))
        self._map = lru_cache(maxsize=MAX_OPEN_MAPS)(self._memory_map_file)

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    def read(self, start: int, stop: int) -> np.ndarray:
        """Return the tokens in [start, stop) as int64.

        Raises:
            DataError: If a file was removed or changed size after the dataset was opened.
        """
        out = np.empty(stop - start, dtype=np.int64)
        if self._separator is not None:
            out.fill(self._separator)
        number = int(np.searchsorted(self._ends, start, side="right"))
        while start < stop:
            end = int(self._ends[number])
            begin = end - int(self._counts[number]) - (self._separator is not None)
            part = self._map(number)[start - begin : stop - begin]
            offset = len(out) - (stop - start)
            out[offset : offset + len(part)] = part
            start, number = min(end, stop), number + 1
        return out

    def _memory_map_file(self, number: int) -> np.ndarray:
        file = self._files[number]
        try:
            size = file.path.stat().st_size
            if size == file.n_bytes:
                return np.memmap(file.path, dtype=self._dtype, mode="r", shape=(int(self._counts[number]),))
            problem = f"{file.path}, {size} bytes"
        except OSError as error:
            problem = f"{file.path}: {error.strerror}"
        raise DataError(
            "A data file changed while it was in use.",
            field="data.path",
            found=problem,
            expected=f"{file.n_bytes} bytes, as when the data was opened",
            next_step="Restore the file, then resume the run.",
        )


@dataclass(frozen=True, eq=False)
class Windows:
    """Non-overlapping windows of `seq_len` tokens. A shorter remainder is skipped."""

    stream: TokenStream
    seq_len: int

    def __len__(self) -> int:
        return len(self.stream) // self.seq_len

    def sample(self, index: int) -> dict[str, np.ndarray]:
        """Return `input_ids` and equal `labels`, each [seq_len] int64. The model shifts the labels.

        Raises:
            IndexError: If there is no such window.
        """
        if not 0 <= index < len(self):
            raise IndexError(f"window index {index} is out of range for {len(self)} windows")
        ids = self.stream.read(index * self.seq_len, (index + 1) * self.seq_len)
        return {"input_ids": ids, "labels": ids.copy()}


def language_corpus(train: TokenStream, validation: TokenStream, seq_len: int, metadata: DataInfo) -> Corpus:
    """Cut both splits into windows, and add the sample counts and skipped tokens to `metadata`.

    Raises:
        DataError: If a split has fewer tokens than one window.
    """
    notes = list(metadata.notes)
    for name, stream in (("train", train), ("validation", validation)):
        if rest := len(stream) % seq_len:
            notes.append(f"The last {rest} tokens of {name} do not fill a window and are skipped.")
    splits = split_windows(train, "train", seq_len), split_windows(validation, "validation", seq_len)
    counts = {"train_samples": len(splits[0]), "validation_samples": len(splits[1])}
    info = dataclasses.replace(metadata, task="language", seq_len=seq_len, notes=tuple(notes), **counts)
    return Corpus(*splits, info)


def split_windows(stream: TokenStream, name: str, seq_len: int) -> Windows:
    """Return the windows of the split "train" or "validation", or raise DataError if it has none."""
    if len(stream) < seq_len:
        change = "raise" if name == "validation" else "lower"
        raise DataError(
            f"The {name} split is shorter than one window.",
            field="data.seq_len",
            found=f"{len(stream)} tokens for {name}",
            expected=f"at least {seq_len} tokens (data.seq_len)",
            next_step=f"Add text, lower data.seq_len, or {change} data.validation_share.",
        )
    return Windows(stream, seq_len)


def language_info(name: str, sha256: str, license_name: str, **fields: object) -> DataInfo:
    """Return the metadata of a text corpus whose sample counts are not known yet."""
    base = DataInfo(name, "language", sha256, license_name, train_samples=0, validation_samples=0)
    return dataclasses.replace(base, **fields)  # pyright: ignore[reportArgumentType]


def byte_corpus_info(name: str, sha256: str, license_name: str, notes: tuple[str, ...]) -> DataInfo:
    """Return the metadata of a corpus whose tokens are bytes."""
    return language_info(name, sha256, license_name, vocab_size=BYTE_VOCAB, bytes_per_token=1.0, notes=notes)
