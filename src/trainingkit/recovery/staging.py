"""Protect the tensors of a snapshot from later training steps while they are being written.

- `Staging` copies the tensors of some files to host memory.
- `LiveFiles` makes training wait for the other files.
- `FrozenTensors` are frozen parameters that the recipe cannot load again. They get no copy and are stored once per
  disk: their files are named by a digest of their contents, and later snapshots hard-link them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor

from trainingkit.cluster.machine import is_wsl
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.compat.parallel import local_shard
from trainingkit.device import host_buffer, is_gpu
from trainingkit.recovery import manifest, store
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.manifest import BadManifest, FileRecord
from trainingkit.recovery.store import TensorStream

BLOCK_BYTES = 16 << 20
"""A power of two, because PyTorch rounds pinned allocations up to one."""


class Staging:
    """One rank's reusable host buffer. It is pinned for GPU tensors, so that the copies overlap."""

    def __init__(self) -> None:
        self._blocks: list[Tensor] = []

    def copy(self, streams: Mapping[str, TensorStream]) -> dict[str, TensorStream]:
        """Return copies in host memory, which the next call overwrites.

        Copies from a GPU are only queued in the current stream. Wait for it before reading them.
        """
        cpu = torch.device("cpu")
        device = next((stream.device for stream in streams.values() if is_gpu(stream.device)), cpu)
        # WSL2 may allow little pinned memory, and a script's DataLoader fails without any.
        self._resize(sum(stream.nbytes for stream in streams.values()), cpu if is_wsl() else device)
        copies, position = {}, 0
        for name, stream in streams.items():
            pieces: list[Tensor] = []
            for chunk in stream.chunks():
                pieces += self._copy_chunk(chunk, position)
                position += len(chunk)
            copies[name] = dataclasses.replace(stream, device=cpu, chunks=pieces.copy)
        return copies

    def _resize(self, n_bytes: int, device: torch.device) -> None:
        sizes = [min(BLOCK_BYTES, n_bytes - start) for start in range(0, n_bytes, BLOCK_BYTES)]
        self._blocks = [block for block, size in zip(self._blocks, sizes, strict=False) if len(block) == size]
        self._blocks += [host_buffer(size, torch.uint8, device) for size in sizes[len(self._blocks) :]]

    def _copy_chunk(self, chunk: Tensor, position: int) -> list[Tensor]:
        """Copy a chunk into the buffer at `position`, and return the copy as one view per buffer block."""
        pieces = []
        while len(chunk):
            block, start = divmod(position, BLOCK_BYTES)
            piece = self._blocks[block][start : start + len(chunk)]
            pieces.append(piece.copy_(chunk[: len(piece)], non_blocking=True))
            chunk, position = chunk[len(piece) :], position + len(piece)
        return pieces


class LiveFiles:
    """Blocks training while snapshot files are written directly from the training tensors, without a copy.

    Args:
        is_shared: Block until `release`, which follows the files of all ranks. A rank that continued earlier would wait
            for the slowest disk in its next step, under that collective's timeout.
    """

    def __init__(self, names: Iterable[str] = (), *, is_shared: bool = False) -> None:
        self.is_shared = is_shared
        self._pending = set(names)
        self._released = threading.Event()
        self._abandoned = False

    def wait(self) -> None:
        """Block until the writer thread has finished reading the training tensors."""
        try:
            if self._pending or self.is_shared:
                self._released.wait()
        except BaseException:
            self._abandoned = True
            raise

    def is_pending(self, name: str) -> bool:
        """Return whether training waits for this file."""
        return name in self._pending

    def written(self, name: str) -> None:
        """Record that a file is complete. Raise NotWritten if `wait` was interrupted, as tensors may have changed."""
        if name in self._pending and self._abandoned:
            raise NotWritten("A snapshot was interrupted while it was being written.", found=name)
        self._pending.discard(name)
        if not (self._pending or self.is_shared):
            self.release()

    def release(self) -> None:
        """Let the training thread continue."""
        self._released.set()


@dataclass(frozen=True)
class FrozenTensors:
    """References to frozen tensors, and their digests at the time of the snapshot."""

    tensors: Mapping[str, Tensor] = field(default_factory=dict)
    digests: Mapping[str, str] = field(default_factory=dict)

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> FrozenTensors:
        """Compute the digests of `tensors`."""
        return FrozenTensors(tensors, {name: tensor_digest(local_shard(tensor)) for name, tensor in tensors.items()})

    def chunked_tensors(self) -> dict[str, TensorStream]:
        """Return each tensor as a stream of chunks, without copying it."""
        return {name: TensorStream.from_tensor(tensor) for name, tensor in self.tensors.items()}

    def write(self, path: Path, names: Iterable[str]) -> FileRecord:
        """Write the tensors with the given names to one file.

        Raises:
            NotWritten: If one of them has changed since its digest was computed.
        """
        tensors = {name: self.tensors[name] for name in names}
        record = store.write(path, FrozenTensors(tensors).chunked_tensors())
        for name, digest in FrozenTensors.from_tensors(tensors).digests.items():
            if digest != self.digests[name]:
                raise NotWritten("A frozen parameter changed while the snapshot was being written.", found=name)
        return record


class EarlierFiles:
    """Finds files in the given snapshot folders. Each manifest is read at most once."""

    def __init__(self, snapshots: Iterable[Path]) -> None:
        self._snapshots = list(snapshots)
        self._read_records = functools.cache(_read_records)

    def find_intact(self, name: str) -> tuple[Path, FileRecord] | None:
        """Find a file and verify its checksum, so that a new snapshot inherits no damage."""
        for snapshot in self._snapshots:
            records = self._read_records(snapshot)
            with contextlib.suppress(OSError):  # The caller then writes or fetches the file again.
                if name in records and manifest.is_intact(snapshot / name, records[name]):
                    return snapshot / name, records[name]
        return None


def _read_records(snapshot: Path) -> Mapping[str, FileRecord]:
    try:
        return manifest.read(snapshot).files
    except BadManifest, OSError:
        return {}


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or copy and fsync it if the file system cannot link it."""
    try:
        os.link(source, target)
    except OSError:
        copy_durably(source, target)


def copy_durably(source: Path, target: Path) -> None:
    """Copy a file, and fsync the copy."""
    with open(source, "rb") as reader, open(target, "wb") as writer:
        while block := reader.read(BLOCK_BYTES):
            keep_alive()
            writer.write(block)
        writer.flush()
        os.fsync(writer.fileno())
