"""Read and write safetensors files in the format of torch.distributed.checkpoint's (DCP's) Hugging Face storage.

Nothing here is collective, because DCP's own coordination pickles its plans and assumes one shared folder.
`recovery.file_plan` decides which rank writes which tensors instead.

DCP parses the files and plans the resharding. Its writer is not used, because it clones views and builds each file in
memory while holding the GIL. A `TensorStream` presents a tensor as chunks of bytes instead, so that saving it needs no
full copy on the host or the device. Writes bypass the page cache (`core.directio`).
"""

from __future__ import annotations

import ctypes
import functools
import json
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import safetensors.torch
import torch
from torch import Tensor
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata
from torch.distributed.checkpoint.planner import ReadItem
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.distributed.tensor import DTensor

from trainingkit.compat.checkpoint import read_safetensors_metadata
from trainingkit.compat.parallel import local_shard, shard_offsets
from trainingkit.core.directio import DirectWriter
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.manifest import FileRecord, read_index

CHUNK_BYTES = 4 << 20

FILE_BYTES = 16 << 20
"""Target size of one file, the unit in which ranks divide and stage a snapshot. A larger tensor is not split."""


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
                file.write(_host_bytes(chunk))
        os.fsync(file.fileno())
        return FileRecord(file.tell(), file.crc32)


def _host_bytes(chunk: Tensor) -> memoryview:
    """View a CPU chunk's bytes. `Tensor.numpy` would make its storage non-resizable for the rest of the run."""
    return memoryview((ctypes.c_char * len(chunk)).from_address(chunk.data_ptr()))


def _header(streams: Mapping[str, TensorStream]) -> bytes:
    shards = json.dumps({name: {"saved_offsets": stream.offsets} for name, stream in streams.items()})
    entries: dict[str, Any] = {"__metadata__": {"DCP_SHARDING_INFO": shards, "DCP_VERSION": "1.0", "format": "pt"}}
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


class Reader:
    """Parses the headers of a verified snapshot folder once, for any number of reads.

    Attributes:
        specs: The full shape and the dtype of every tensor, by name.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        metadata = read_safetensors_metadata(str(folder))
        index = read_index(folder)
        self._entries = cast("Mapping[str, Any]", metadata.state_dict_metadata)
        self._files = {shard: Path(info.relative_path).name for shard, info in metadata.storage_data.items()}
        shapes = index.shapes if index else {}  # DCP infers shapes from the shards, and a disk may lack some
        self.specs = {
            name: TensorSpec(tuple(shapes.get(name, list(entry.size))), entry.properties.dtype)
            for name, entry in self._entries.items()
        }

    def read(self, tensors: Mapping[str, Tensor]) -> None:
        """Fill tensors or DTensors in place. Their shapes must be those in `specs`.

        Raises:
            CheckpointError: If a file cannot be read or a shard is missing.
        """
        items = [item for name, tensor in tensors.items() for item in self.plan(name, tensor)]
        self.execute(items, {name: local_shard(tensor) for name, tensor in tensors.items()}, self._folder)

    def plan(self, name: str, tensor: Tensor) -> list[ReadItem]:
        """Return the reads that fill this rank's shard of `tensor`. Raise CheckpointError if they leave a gap."""
        if name not in self.specs or self.specs[name].shape != tuple(tensor.shape):
            raise _unreadable_error(self._folder, f"there is no {name} of shape {list(tensor.shape)}")
        shard = ChunkStorageMetadata(torch.Size(shard_offsets(tensor)), local_shard(tensor).shape)
        items = create_read_items_for_chunk_list(name, self._entries[name], [shard])
        unread = math.prod(shard.sizes) - sum(item.lengths.numel() for item in items)
        if unread > 0:
            raise _unreadable_error(self._folder, f"{unread} elements of {name} are in no file")
        return [item for item in items if item.lengths.numel()]

    def execute(self, items: Iterable[ReadItem], shards: Mapping[str, Tensor], folder: Path) -> None:
        """Copy planned reads into `shards`, mapping one file at a time. `folder` is the snapshot's current path."""
        by_file: dict[str, list[ReadItem]] = defaultdict(list)
        for item in items:
            by_file[self._files[item.storage_index]].append(item)
        try:
            for file_name, reads in by_file.items():
                with safetensors.safe_open(folder / file_name, framework="pt") as file:
                    for item in reads:
                        name = item.storage_index.fqn
                        target = shards[name][_slices(item.dest_offsets, item.lengths)]
                        target.copy_(file.get_slice(name)[_slices(item.storage_offsets, item.lengths)])
        except (OSError, safetensors.SafetensorError) as error:
            raise _unreadable_error(folder, f"{type(error).__name__}: {error}") from error

    def in_crowded_files(self, limit: int) -> set[str]:
        """Return the names of the tensors in files that hold more than `limit` of them."""
        counts = Counter(self._files.values())
        return {shard.fqn for shard, file_name in self._files.items() if counts[file_name] > limit}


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
