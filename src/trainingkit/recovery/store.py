"""Read and write safetensors files in the format of torch.distributed.checkpoint's (DCP's) Hugging Face storage.

Nothing here is collective, because DCP's own coordination pickles its plans and assumes one shared folder.
`recovery.file_plan` decides which rank writes which tensors instead.

DCP plans the resharding. Its writer is not used, because it clones views and builds each file in memory while holding
the GIL. A `TensorStream` presents a tensor as chunks of bytes instead, so that saving it needs no full copy on the host
or the device. Writes bypass the page cache (`core.directio`). DCP's reader is not used either, because it parses the
headers of all files, and parses a header again whenever it opens the file.
"""

from __future__ import annotations

import ctypes
import functools
import json
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import safetensors.torch
import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, TensorProperties, TensorStorageMetadata
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.distributed.tensor import DTensor

from trainingkit.compat.checkpoint import safetensors_dtype
from trainingkit.compat.parallel import local_shard, shard_offsets
from trainingkit.core.directio import DirectWriter
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.manifest import FileRecord, read_holders
from trainingkit.recovery.read_errors import retrying

CHUNK_BYTES = 4 << 20

FILE_BYTES = 16 << 20
"""Minimum target size of a file, the unit in which ranks divide and stage a snapshot. A larger tensor is not split."""

SUFFIX = ".safetensors"
_SHARDING_INFO = "DCP_SHARDING_INFO"


@dataclass(frozen=True)
class TensorStream:
    """A tensor, or this rank's shard of a DTensor, as a snapshot stores it.

    Args:
        offsets: Where the shard begins in the full tensor.
        full_shape: Shape of the DTensor, or None for a plain tensor.
        chunks: Returns the contents in row-major order, as flat uint8 tensors on `device`.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    offsets: tuple[int, ...]
    full_shape: list[int] | None
    chunks: Callable[[], Iterable[Tensor]]

    @staticmethod
    def from_tensor(tensor: Tensor, dtype: torch.dtype | None = None) -> TensorStream:
        """Stream a tensor without copying it, optionally cast to `dtype`. It must not change until it is read."""
        shard, stored = local_shard(tensor), dtype or tensor.dtype
        full_shape = list(tensor.shape) if isinstance(tensor, DTensor) else None
        return TensorStream(
            tuple(shard.shape), stored, shard.device, shard_offsets(tensor), full_shape, lambda: _chunks(shard, stored)
        )

    @property
    def nbytes(self) -> int:
        """The total size of the chunks."""
        return math.prod(self.shape) * self.dtype.itemsize


def _chunks(tensor: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
    """Split along the leading dimensions. Chunks are views unless they must be cast or made contiguous."""
    count, limit = tensor.numel(), CHUNK_BYTES // dtype.itemsize
    if count > limit:
        rows = limit // (count // len(tensor))
        for part in tensor.split(rows) if rows else tensor.unbind():
            yield from _chunks(part, dtype)
    elif count:
        dense = tensor
        is_plain = type(tensor) is Tensor and not (tensor.is_conj() or tensor.is_neg())
        if not (is_plain and tensor.dtype == dtype and tensor.is_contiguous()):
            dense = torch.empty(tensor.shape, dtype=dtype, device=tensor.device)
            dense.copy_(tensor)
        # A contiguous tensor with one element may have any stride, which `view(dtype)` rejects.
        yield dense.as_strided((count,), (1,)).view(torch.uint8)


@dataclass(frozen=True)
class TensorSpec:
    """Shape and dtype of one stored tensor."""

    shape: tuple[int, ...]
    dtype: torch.dtype

    def __str__(self) -> str:
        return f"{list(self.shape)} {str(self.dtype).removeprefix('torch.')}"


def spec_of(tensor: Tensor) -> TensorSpec:
    """Return the shape and dtype of a tensor in memory."""
    return TensorSpec(tuple(tensor.shape), tensor.dtype)


def write(path: Path, streams: Mapping[str, TensorStream]) -> FileRecord:
    """Write one file chunk by chunk, fsync it, and return its size and checksum.

    Raises:
        OSError: If the file cannot be written.
    """
    aligned = dict(sorted(streams.items(), key=lambda item: (-item[1].dtype.itemsize, item[0])))
    with DirectWriter(path) as file:
        file.write(_header(aligned))
        for stream in aligned.values():
            for chunk in map(Tensor.cpu, stream.chunks()):
                file.write(view_host_bytes(chunk))
                keep_alive()
        os.fsync(file.fileno())
        return FileRecord(file.tell(), file.crc32)


def view_host_bytes(chunk: Tensor) -> memoryview:
    """View a CPU chunk's bytes. `Tensor.numpy` would make its storage non-resizable for the rest of the run."""
    return memoryview((ctypes.c_char * len(chunk)).from_address(chunk.data_ptr()))


def _header(streams: Mapping[str, TensorStream]) -> bytes:
    shards = json.dumps({name: {"saved_offsets": stream.offsets} for name, stream in streams.items()})
    entries: dict[str, Any] = {"__metadata__": {_SHARDING_INFO: shards, "DCP_VERSION": "1.0", "format": "pt"}}
    end = 0
    for name, stream in streams.items():
        start, end = end, end + stream.nbytes
        entries[name] = {"dtype": _dtype_name(stream.dtype), "shape": stream.shape, "data_offsets": [start, end]}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


@functools.cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Ask safetensors for its name of a dtype."""
    ((_, entry),) = safetensors.deserialize(safetensors.torch.save({"x": torch.empty(1, dtype=dtype, device="cpu")}))
    return entry["dtype"]


class _StoredShard(NamedTuple):
    """Where a shard lies in its tensor, and the position of its first byte in its file."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]
    file: str
    start: int


class ShardRead(NamedTuple):
    """A copy of a box with the given `lengths` from a stored shard to this rank's shard of the tensor `name`."""

    name: str
    source: _StoredShard
    source_offsets: Sequence[int]
    target_offsets: Sequence[int]
    lengths: Sequence[int]


class Reader:
    """Parses the headers of a verified snapshot folder once, for any number of reads.

    Args:
        files: The files to read. By default, all in the folder. Files without tensors are ignored.
        headers: The JSON header of each of the `files`, if they are not on this disk.

    Attributes:
        specs: The full shape and the dtype of every tensor, by name.

    Raises:
        CheckpointError: If a header cannot be read.
    """

    def __init__(
        self, folder: Path, files: Iterable[str] | None = None, headers: Mapping[str, str] | None = None
    ) -> None:
        self._folder = folder
        self._headers = headers
        self._shards: dict[str, list[_StoredShard]] = defaultdict(list)
        self._dtypes: dict[str, torch.dtype] = {}
        self._interned: dict[tuple[int, ...], tuple[int, ...]] = {}  # Millions of shards share a few shapes.
        try:
            for name in sorted((path.name for path in folder.iterdir()) if files is None else files):
                if name.endswith(SUFFIX):
                    retrying(functools.partial(self._parse_header, name))
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise _unreadable_error(folder, f"{type(error).__name__}: {error}") from error
        index = read_holders(folder)
        shapes = index.shapes if index else {}  # The shards show the full shape only if none is left out.
        self.specs = {
            name: TensorSpec(tuple(shapes.get(name) or _extent(self._shards[name])), dtype)
            for name, dtype in self._dtypes.items()
        }

    def _read_header(self, file_name: str) -> bytes | bytearray:
        if self._headers is not None:
            return self._headers[file_name].encode()
        with open(self._folder / file_name, "rb", buffering=0) as file:
            length = int.from_bytes(_read_exactly(file, 0, 8), "little")
            if length > os.fstat(file.fileno()).st_size:
                raise ValueError(f"{file_name} is not a safetensors file")
            return _read_exactly(file, 8, length)

    def _parse_header(self, file_name: str) -> None:
        keep_alive()
        header = self._read_header(file_name)
        entries = json.loads(header)
        sharding = json.loads(entries.pop("__metadata__", {}).get(_SHARDING_INFO) or "{}")
        intern = self._interned.setdefault
        for name, entry in entries.items():
            shape = tuple(entry["shape"])
            offsets = tuple(sharding[name]["saved_offsets"]) if sharding else (0,) * len(shape)
            start = 8 + len(header) + entry["data_offsets"][0]
            self._shards[name].append(_StoredShard(intern(offsets, offsets), intern(shape, shape), file_name, start))
            if name not in self._dtypes:
                self._dtypes[name] = safetensors_dtype(entry["dtype"])

    def read(self, tensors: Mapping[str, Tensor]) -> None:
        """Fill tensors or DTensors in place. Their shapes must be those in `specs`.

        Raises:
            CheckpointError: If a file cannot be read or a shard is missing.
        """
        reads = [read for name, tensor in tensors.items() for read in self.plan(name, tensor)]
        self.execute(reads, {name: local_shard(tensor) for name, tensor in tensors.items()}, self._folder)

    def plan(self, name: str, tensor: Tensor) -> list[ShardRead]:
        """Return the reads that fill this rank's shard of `tensor`. Raise CheckpointError if they leave a gap."""
        keep_alive()
        if name not in self.specs or self.specs[name].shape != tuple(tensor.shape):
            raise _unreadable_error(self._folder, f"there is no {name} of shape {list(tensor.shape)}")
        wanted = ChunkStorageMetadata(torch.Size(shard_offsets(tensor)), local_shard(tensor).shape)
        shards = self._shards[name]
        if tensor.dim():  # DCP's objects are costly, and most shards of a large job hold other rows.
            first, end = wanted.offsets[0], wanted.offsets[0] + wanted.sizes[0]
            shards = [each for each in shards if first - each.shape[0] < each.offsets[0] < end]
        # A tensor is stored twice if only some ranks have found it frozen.
        shards = list({each.offsets: each for each in shards if all(each.shape)}.values())
        chunks = [ChunkStorageMetadata(torch.Size(each.offsets), torch.Size(each.shape)) for each in shards]
        stored = TensorStorageMetadata(TensorProperties(self._dtypes[name]), torch.Size(tensor.shape), chunks)
        items = create_read_items_for_chunk_list(name, stored, [wanted])
        unread = math.prod(wanted.sizes) - sum(item.lengths.numel() for item in items)
        if unread > 0:
            raise _unreadable_error(self._folder, f"{unread} elements of {name} are in no file")
        return [
            ShardRead(
                name, shards[item.storage_index.index or 0], item.storage_offsets, item.dest_offsets, item.lengths
            )
            for item in items
            if item.lengths.numel()
        ]

    def files_of(self, name: str, tensor: Tensor) -> set[str]:
        """Return the files from which this rank's shard is read. An empty shard needs one for its shape and dtype."""
        return {read.source.file for read in self.plan(name, tensor)} or {self._shards[name][0].file}

    def execute(self, reads: Iterable[ShardRead], shards: Mapping[str, Tensor], folder: Path) -> None:
        """Copy planned reads into `shards`, with one open file at a time. `folder` is the snapshot's current path."""
        try:
            for read in reads:
                target = shards[read.name][_slices(read.target_offsets, read.lengths)]
                retrying(functools.partial(self._read_shard, folder, read, target))
        except OSError as error:
            raise _unreadable_error(folder, f"{type(error).__name__}: {error}") from error

    def _read_shard(self, folder: Path, read: ShardRead, target: Tensor) -> None:
        with open(folder / read.source.file, "rb", buffering=0) as file:
            stored = TensorSpec(read.source.shape, self._dtypes[read.name])
            _read_box(file, read.source.start, stored, read.source_offsets, target)


def _extent(shards: Sequence[_StoredShard]) -> list[int]:
    """Return the shape of the smallest tensor that contains all `shards`."""
    return [max(each.offsets[dim] + each.shape[dim] for each in shards) for dim in range(len(shards[0].shape))]


def _read_box(file: BinaryIO, start: int, stored: TensorSpec, offsets: Sequence[int], target: Tensor) -> None:
    """Fill `target` from `offsets` in the tensor that begins at byte `start`, in blocks of at most `CHUNK_BYTES`."""
    if not stored.shape:
        _read_box(file, start, TensorSpec((1,), stored.dtype), (0,), target.unsqueeze(0))
        return
    row = TensorSpec(stored.shape[1:], stored.dtype)
    row_bytes = math.prod(row.shape) * row.dtype.itemsize
    start += offsets[0] * row_bytes
    if row.shape and row_bytes > CHUNK_BYTES:
        for number in range(len(target)):
            _read_box(file, start + number * row_bytes, row, offsets[1:], target[number])
        return
    columns = _slices(offsets[1:], target.shape[1:])
    rows = max(1, CHUNK_BYTES // row_bytes)
    for first in range(0, len(target), rows):
        keep_alive()
        part = target[first : first + rows]
        raw = _read_exactly(file, start + first * row_bytes, len(part) * row_bytes)
        part.copy_(torch.frombuffer(raw, dtype=row.dtype).view(-1, *row.shape)[(slice(None), *columns)])


def _read_exactly(file: BinaryIO, position: int, size: int) -> bytearray:
    raw = bytearray(size)
    filled = 0
    while filled < size:
        count = os.preadv(file.fileno(), [memoryview(raw)[filled:]], position + filled)
        if not count:
            raise OSError(f"{file.name} ends too early")
        filled += count
    return raw


def _slices(offsets: Sequence[int], lengths: Sequence[int]) -> tuple[slice, ...]:
    return tuple(slice(offset, offset + length) for offset, length in zip(offsets, lengths, strict=True))


def _unreadable_error(folder: Path, reason: str) -> CheckpointError:
    return CheckpointError(
        f"The tensors of a snapshot could not be read: {reason}",
        field="snapshots",
        found=str(folder),
        expected="readable safetensors files",
        next_step="Try again, or use the previous snapshot.",
    )
