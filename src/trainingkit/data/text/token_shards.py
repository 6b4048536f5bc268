"""Read the token shards of other trainers in place.

    nanoGPT                 NAME.bin with bare ids; their width shows in the first ones
    llm.c, modded-nanogpt   NAME.bin with a header of 256 int32: a magic number, a version and the number of tokens
    Megatron                NAME.bin with bare ids, and NAME.idx with their dtype and the documents' offsets

No format names its tokenizer. `check_tokenizer` therefore decodes some tokens and encodes the text again, which
reproduces them only with the tokenizer that wrote them.
"""

from __future__ import annotations

import bisect
import itertools
import math
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.data.dataset_files import is_metadata
from trainingkit.data.files import DataFile, total_bytes
from trainingkit.data.remote import files_key, location, read_range
from trainingkit.data.text import shard_stream
from trainingkit.data.text.streams import JoinedRows

HEAD_BYTES = 1 << 16
HEADER_BYTES = 1024
HEADER_DTYPES = {(20240520, 1): "<u2", (20240801, 7): "<u4"}
"""By the magic number and the version in llm.c's header."""
INDEX_MAGIC = b"MMIDIDX\0\0"
INDEX_HEADER = struct.Struct("<9sQBQQ")
"""Megatron's magic bytes, version, dtype, and numbers of sequences and documents. Sizes and offsets follow."""
INDEX_DTYPES = {1: "<u1", 2: "<i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
MAX_PLAUSIBLE_ID = 1 << 20
MIN_REPRODUCED = 0.98
"""The fraction of the pairs of neighboring tokens that the right tokenizer reproduces at least."""
HELD_OUT_FILES = 4
COMPANIONS = (".idx", ".py", ".sh", ".pkl", ".md", ".log")


class ShardFormat(NamedTuple):
    """The dtype of a file's tokens, and the bytes before the first one."""

    dtype: str
    header_bytes: int = 0


@dataclass(frozen=True)
class TokenRange:
    """The tokens [start, stop) of a file. A slice of it reads them, and checks that they are below `vocab_size`."""

    file: DataFile
    format: ShardFormat
    vocab_size: int
    start: int
    stop: int

    @classmethod
    def whole(cls, file: DataFile, shard_format: ShardFormat, vocab_size: int) -> TokenRange:
        """Return all tokens of a file."""
        count = (file.n_bytes - shard_format.header_bytes) // np.dtype(shard_format.dtype).itemsize
        return cls(file, shard_format, vocab_size, 0, max(0, count))

    def __len__(self) -> int:
        return self.stop - self.start

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(len(self))
        dtype = np.dtype(self.format.dtype)
        first = self.format.header_bytes + (self.start + start) * dtype.itemsize
        tokens = np.frombuffer(read_range(self.file, first, first + (stop - start) * dtype.itemsize), dtype)
        if len(outside := tokens[(tokens < 0) | (tokens > min(self.vocab_size - 1, np.iinfo(dtype).max))]):
            raise _wrong_tokenizer_error(self.file, f"the id {outside[0]}, with a vocabulary of {self.vocab_size}")
        return tokens


def is_shard(file: DataFile) -> bool:
    """Return whether a file is named like a token shard."""
    return file.path.suffix.lower() == ".bin"


def holds_shards(files: Sequence[DataFile]) -> bool:
    """Return whether a corpus consists of token shards. nanoGPT keeps the larger `input.txt` beside them."""
    shard_bytes = total_bytes(filter(is_shard, files))
    return shard_bytes > total_bytes(other_data(files))


def other_data(files: Sequence[DataFile]) -> list[DataFile]:
    """Return the files that are neither token shards nor what usually lies beside them."""
    others = (file for file in files if not is_shard(file) and not is_metadata(file))
    return [file for file in others if file.path.suffix.lower() not in COMPANIONS and file.path.name != "input.txt"]


def read_format(file: DataFile, index: DataFile | None) -> ShardFormat:
    """Return the format of a shard, from Megatron's `index`, its header or its first tokens.

    Raises:
        DataError: If the file is truncated, or holds no integers of a known width.
    """
    if index is not None:
        return _format_from_index(file, index)
    head = read_range(file, 0, HEAD_BYTES)
    magic, version, count = struct.unpack("<3i", head[:12].ljust(12))
    if dtype := HEADER_DTYPES.get((magic, version)):
        _require_size(file, HEADER_BYTES + count * np.dtype(dtype).itemsize, "its header")
        return ShardFormat(dtype, HEADER_BYTES)
    if magic in {known for known, _ in HEADER_DTYPES}:
        raise _format_error(file, f"a header of the unknown version {version}")
    # Wide ids also look like narrow ones with zeros between them, so the widest plausible dtype is the right one.
    for dtype in ("<u8", "<u4"):
        if len(head) % np.dtype(dtype).itemsize == 0 and np.frombuffer(head, dtype).max() < MAX_PLAUSIBLE_ID:
            _require_size(file, file.n_bytes - file.n_bytes % np.dtype(dtype).itemsize, "the width of its ids")
            return ShardFormat(dtype)
    _require_size(file, file.n_bytes - file.n_bytes % 2, "the width of its ids")
    return ShardFormat("<u2")


def _format_from_index(file: DataFile, index: DataFile) -> ShardFormat:
    header = read_range(index, 0, INDEX_HEADER.size).ljust(INDEX_HEADER.size)
    magic, version, code, count, _ = INDEX_HEADER.unpack(header)
    is_complete = count > 0 and index.n_bytes >= INDEX_HEADER.size + 12 * count
    if magic != INDEX_MAGIC or version != 1 or code not in INDEX_DTYPES or not is_complete:
        raise _format_error(index, "not a complete Megatron index of integer tokens")
    sizes_end = INDEX_HEADER.size + 4 * count
    offsets_end = sizes_end + 8 * count
    (last_size,) = struct.unpack("<i", read_range(index, sizes_end - 4, sizes_end))
    (last_offset,) = struct.unpack("<q", read_range(index, offsets_end - 8, offsets_end))
    dtype = INDEX_DTYPES[code]
    _require_size(file, last_offset + last_size * np.dtype(dtype).itemsize, index.path.name)
    return ShardFormat(dtype)


def check_tokenizer(tokens: np.ndarray, file: DataFile, tokenizer: Any) -> None:
    """Raise DataError unless the tokenizer encodes the text of these tokens to nearly the same tokens."""
    ids = tokens.tolist()
    again = tokenizer.encode(tokenizer.decode(ids, skip_special_tokens=False), add_special_tokens=False).ids
    # Text that was encoded in parts has other tokens beside the special ones.
    special = {number for number, token in tokenizer.get_added_tokens_decoder().items() if token.special}
    pairs = [pair for pair in itertools.pairwise(ids) if special.isdisjoint(pair)]
    known = set(itertools.pairwise(again))
    reproduced = sum(pair in known for pair in pairs) / max(1, len(pairs))
    if reproduced < MIN_REPRODUCED:
        found = f"encoding their text again reproduces only {reproduced:.0%} of them"
        raise _wrong_tokenizer_error(file, found, " If you are sure of it, add --set data.check_tokenizer=false.")


def hold_out_tokens(ranges: Sequence[TokenRange], count: int) -> tuple[list[TokenRange], list[TokenRange]]:
    """Return the training and validation tokens. About `count` come from the ends of a few evenly spaced files."""
    files = min(HELD_OUT_FILES, len(ranges))
    chosen = {(2 * number + 1) * len(ranges) // (2 * files) for number in range(files)}
    train = list(ranges)
    validation = []
    for number in sorted(chosen):
        whole = ranges[number]
        cut = whole.stop - min(count // files, len(whole) // 2)
        train[number] = replace(whole, stop=cut)
        validation.append(replace(whole, start=cut))
    return train, validation


def joined(ranges: Sequence[TokenRange]) -> JoinedRows:
    """Return a stream that reads local ranges in place."""
    rows: Any = ranges
    return JoinedRows(np.array([len(each) for each in ranges]), rows.__getitem__)


class TokenShards:
    """The `Shards` of stored tokens, whose counts are exact.

    Args:
        check: Called with each file before a part of it is read.
    """

    has_exact_quotas = True

    def __init__(self, ranges: Sequence[TokenRange], check: Callable[[TokenRange], None]) -> None:
        self._ranges = [each for each in ranges if len(each)]
        self._check = check
        self._size = shard_stream.SHARD_BYTES // 2
        self._starts = [0, *itertools.accumulate(math.ceil(len(each) / self._size) for each in self._ranges)]
        layout = [(each.format, each.vocab_size, each.start, each.stop) for each in ranges]
        self.key = files_key([each.file for each in ranges], layout, self._size)
        self.dtype = np.dtype("<u2" if ranges[0].vocab_size <= 1 << 16 else "<u4")

    def quotas(self, seq_len: int) -> np.ndarray:
        """Return each shard's windows per epoch, which hold all of its tokens."""
        sizes = [np.diff([*range(0, len(each), self._size), len(each)]) for each in self._ranges]
        return -(-np.concatenate(sizes) // seq_len)

    def tokens(self, number: int, folder: Path) -> Iterator[np.ndarray]:
        """Yield a shard's tokens."""
        whole, start = self._find(number)
        self._check(whole)
        yield whole[start : start + self._size].astype(self.dtype)

    def describe(self, number: int) -> str:
        """Name a shard for the user."""
        return location(self._find(number)[0].file)

    def _find(self, number: int) -> tuple[TokenRange, int]:
        index = bisect.bisect_right(self._starts, number) - 1
        return self._ranges[index], (number - self._starts[index]) * self._size


def require_format(tokens: TokenRange, index: DataFile | None) -> None:
    """Raise DataError unless a file has the format that was assumed for it."""
    if read_format(tokens.file, index) != tokens.format:
        raise _format_error(tokens.file, "another header or width of ids than the first file of its source")


def _require_size(file: DataFile, expected: int, source: str) -> None:
    if file.n_bytes != expected:
        raise _format_error(file, f"{file.n_bytes} bytes instead of {expected}, according to {source}")


def _format_error(file: DataFile, found: str) -> DataError:
    return DataError(
        "A token shard is damaged, or has an unknown format.",
        field="data.path",
        found=f"{location(file)}: {found}",
        expected="the shards of nanoGPT, llm.c or Megatron, all in one format",
        next_step="Copy the file again, or give shards of another format their own source.",
    )


def _wrong_tokenizer_error(file: DataFile, found: str, advice: str = "") -> DataError:
    return DataError(
        "These tokens were not written with this tokenizer.",
        field="data.tokenizer",
        found=f"{location(file)}: {found}",
        next_step=f"Pass theirs as --tokenizer, such as openai-community/gpt2 for nanoGPT.{advice}",
    )
