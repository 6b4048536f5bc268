"""Protect a snapshot from later steps: copy some files' tensors to host memory, and wait for the other files."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from trainingkit.device import host_buffer, is_gpu
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.recovery.tensor_stream import TensorStream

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
        self._resize(sum(stream.nbytes for stream in streams.values()), device)
        copies, position = {}, 0
        for name, stream in streams.items():
            pieces: list[Tensor] = []
            for chunk in stream.chunks():
                pieces += self._put(chunk, position)
                position += len(chunk)
            copies[name] = dataclasses.replace(stream, device=cpu, chunks=pieces.copy)
        return copies

    def _resize(self, n_bytes: int, device: torch.device) -> None:
        sizes = [min(BLOCK_BYTES, n_bytes - start) for start in range(0, n_bytes, BLOCK_BYTES)]
        self._blocks = [block for block, size in zip(self._blocks, sizes, strict=False) if len(block) == size]
        self._blocks += [host_buffer(size, torch.uint8, device) for size in sizes[len(self._blocks) :]]

    def _put(self, chunk: Tensor, position: int) -> list[Tensor]:
        """Copy a chunk to a position in the buffer, and return its piece in each block that it touches."""
        pieces = []
        while len(chunk):
            block, start = divmod(position, BLOCK_BYTES)
            piece = self._blocks[block][start : start + len(chunk)]
            pieces.append(piece.copy_(chunk[: len(piece)], non_blocking=True))
            chunk, position = chunk[len(piece) :], position + len(piece)
        return pieces


class LiveFiles:
    """Blocks the training thread until the named files have been written from live tensors."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._pending = set(names)
        self._released = threading.Event()
        self._abandoned = False

    def wait(self) -> None:
        """Block until the writer no longer reads live tensors."""
        try:
            if self._pending:
                self._released.wait()
        except BaseException:
            self._abandoned = True
            raise

    def written(self, name: str) -> None:
        """Record that a file is complete. Raise NotWritten if `wait` was interrupted, as tensors may have changed."""
        if name in self._pending and self._abandoned:
            raise NotWritten("A snapshot was interrupted while it was being written.", found=name)
        self._pending.discard(name)
        if not self._pending:
            self.release()

    def release(self) -> None:
        """Let the training thread continue."""
        self._released.set()
