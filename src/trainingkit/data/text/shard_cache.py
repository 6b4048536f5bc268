"""A bounded cache of tokenized shards on the disk, which the ranks of a host share.

shards/KEY.tokens    a shard's tokens; reading it renews its modification time, and the oldest are deleted first
shards/KEY.work/     the downloads and the text of a shard that is being prepared
shards/ABC.lock      held while a shard whose key starts with ABC is prepared
"""

from __future__ import annotations

import contextlib
import os
import queue
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

import filelock
import numpy as np

from trainingkit.core.files import cache_folder
from trainingkit.core.logging import LOG
from trainingkit.core.status import without_progress
from trainingkit.data.remote import cache_errors

READ_AHEAD_THREADS = 2
"""One can download while the other tokenizes on all cores."""
LOCK_CHARS = 3

Produce = Callable[[Path], Iterable[np.ndarray]]
"""Yields a shard's tokens. It gets an empty folder for temporary files."""


class ShardCache:
    """Prepares each shard once per host, and deletes those that were not read for the longest time.

    Args:
        max_bytes: The limit on the tokens of all shards, also those of other runs. `reserve` may raise it.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._reserved_bytes = 0
        self._folder = cache_folder("shards")
        self._waiting: queue.SimpleQueue[tuple[str, Produce]] = queue.SimpleQueue()
        self._free_threads = threading.Semaphore(READ_AHEAD_THREADS)

    @property
    def max_bytes(self) -> int:
        """The limit in effect."""
        return max(self._max_bytes, self._reserved_bytes)

    def reserve(self, n_bytes: int) -> None:
        """Make sure that the limit allows this many more bytes of shards to be in use at once."""
        self._reserved_bytes += n_bytes

    @contextlib.contextmanager
    def open(self, key: str, produce: Produce) -> Iterator[BinaryIO]:
        """Yield a shard's file, after preparing it if necessary. It stays readable even if another rank deletes it."""
        with cache_errors(self._folder):
            try:
                file = open(self._folder / f"{key}.tokens", "rb")  # noqa: SIM115 - closed below
            except FileNotFoundError:
                file = self._prepare(key, produce)
            with file:
                os.utime(file.fileno())
                yield file

    def prepare_later(self, key: str, produce: Produce) -> None:
        """Prepare a shard in the background."""
        self._waiting.put((key, produce))
        if self._free_threads.acquire(blocking=False):
            threading.Thread(target=self._prepare_waiting, name="data-read-ahead", daemon=True).start()

    def _prepare_waiting(self) -> None:
        try:
            while True:
                key, produce = self._waiting.get_nowait()
                try:
                    with self.open(key, produce):
                        pass
                except Exception as error:  # Whoever needs the shard tries again, and reports the failure.
                    LOG.info("A shard could not be read ahead: %s", error)
        except queue.Empty:
            self._free_threads.release()

    def _prepare(self, key: str, produce: Produce) -> BinaryIO:
        path = self._folder / f"{key}.tokens"
        work = path.with_suffix(".work")
        self._folder.mkdir(parents=True, exist_ok=True)
        with self._lock(key), without_progress():
            with contextlib.suppress(FileNotFoundError):  # Another rank may have prepared it meanwhile.
                return open(path, "rb")
            shutil.rmtree(work, ignore_errors=True)
            (work / "files").mkdir(parents=True)
            try:
                with open(work / "tokens", "wb") as file:
                    for tokens in produce(work / "files"):
                        file.write(tokens.data)
                    file.flush()
                    os.fsync(file.fileno())  # After a power failure, a truncated file would pass for a short shard.
                    self._make_room(file.tell(), key)
                finished = open(work / "tokens", "rb")  # noqa: SIM115 - the caller closes it
                (work / "tokens").replace(path)
                return finished
            finally:
                shutil.rmtree(work, ignore_errors=True)

    def _make_room(self, n_bytes: int, own_key: str) -> None:
        """Delete what killed processes have left, and then the oldest shards until `n_bytes` more fit."""
        for work in self._folder.glob("*.work"):
            if work.stem[:LOCK_CHARS] != own_key[:LOCK_CHARS]:
                with contextlib.suppress(filelock.Timeout), self._lock(work.stem).acquire(blocking=False):
                    shutil.rmtree(work, ignore_errors=True)
        shards = []
        for path in self._folder.glob("*.tokens"):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                shards.append((status.st_mtime_ns, status.st_size, path))
        for _, size, path in sorted(shards, reverse=True):
            n_bytes += size
            if n_bytes > self.max_bytes:
                path.unlink(missing_ok=True)

    def _lock(self, key: str) -> filelock.BaseFileLock:
        return filelock.FileLock(self._folder / f"{key[:LOCK_CHARS]}.lock")
