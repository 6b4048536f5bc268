"""Keep files readable as they are now, although the user may later edit, replace or delete them.

Copying everything would double the disk use of a large dataset, so files are protected in three ways:

    the smallest, up to 1 GB     copied into one unnamed file in the cache
    the 256 largest of the rest  cloned if the file system can, and otherwise kept open, which outlasts a replacement
    all that are not copied      hashed in the background, so that a later change is detected

Appending to a file or restoring it therefore does no harm. Unnamed files vanish with the process, even if it is killed.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from trainingkit.core.background import in_background
from trainingkit.core.file_copier import read_file
from trainingkit.core.files import cache_folder
from trainingkit.core.gate import Span

MAX_COPY_BYTES = 10**9
MAX_FREE_SPACE_SHARE = 0.1
MAX_OPEN_FILES = 256
_FICLONE = 0x40049409

_Version = tuple[int, int, int, int]
"""A file's inode, size, and times of its last modification and status change."""


@dataclass
class _Source:
    """Where the original contents of a file are.

    Args:
        descriptor, offset: The open file that holds them. Without one, they are read from `path`.
        version: The version of the user's file that is known to have them, or None for a private copy.
    """

    path: Path
    n_bytes: int
    masks: Sequence[Span]
    descriptor: int | None = None
    offset: int = 0
    version: _Version | None = None
    sha256: str = ""
    lock: threading.Lock = field(default_factory=threading.Lock)


class FrozenFiles:
    """The contents that files have at construction. Any thread may read them.

    Args:
        sizes: The size of each file.
        masks: The ranges of each file that hold credentials. Readers and digests never see them.
        copy: Whether to spend disk space. That is pointless for files that only TrainingKit writes.

    Attributes:
        hashed: Done once the files that were not copied have their digests.
    """

    def __init__(
        self, sizes: Mapping[Path, int], *, masks: Mapping[Path, Sequence[Span]] | None = None, copy: bool = True
    ) -> None:
        masks = masks or {}
        smallest_first = sorted(sizes, key=sizes.__getitem__)
        self._sources = {path: _Source(path, sizes[path], masks.get(path, ())) for path in smallest_first}
        self._descriptors: list[int] = []
        self._is_closed = False
        weakref.finalize(self, _close_all, self._descriptors)  # A download may still be reading after `close`.
        if copy:
            with contextlib.suppress(OSError):
                self._copy_small_files()
        uncopied = [source for source in self._sources.values() if source.descriptor is None]
        for position, source in enumerate(reversed(uncopied)):
            source.version = _version(source.path)
            with contextlib.suppress(OSError):
                if position < MAX_OPEN_FILES:
                    self._hold(source, clone=copy)
        self.hashed = in_background(lambda: self._hash(uncopied), name="trainingkit-file-digests")

    def sha256(self, path: Path) -> str:
        """Return the digest of a file's original contents, or "" if they are no longer available."""
        source = self._sources[path]
        with source.lock:
            if source.version is None:
                source.sha256 = source.sha256 or _digest(source)
                return source.sha256
            before = _version(source.path if source.descriptor is None else source.descriptor)
            if source.sha256 and before == source.version:
                return source.sha256
            digest = _digest(source)
            if not source.sha256:
                # Replacing or deleting a file changes its status time, but not the contents that are kept open.
                after = _version(source.path if source.descriptor is None else source.descriptor)
                is_unmodified = after[:3] == source.version[:3]  # the inode, size and modification time
                source.sha256 = digest if is_unmodified else ""
            if digest != source.sha256 or not digest:
                return self._find_restored(source)
            source.version = before
            return digest

    def read(self, path: Path, start: int = 0) -> Iterator[bytes]:
        """Yield a file's contents from byte `start` on. Raise OSError if it has been truncated or deleted."""
        return _read_blocks(self._sources[path], start)

    def close(self) -> None:
        """Stop hashing."""
        self._is_closed = True

    def _find_restored(self, source: _Source) -> str:
        """Switch to the file that now has the original's name, if it has its contents. Return the digest, or ""."""
        current = _Source(source.path, source.n_bytes, source.masks, version=_version(source.path))
        if source.descriptor is None or not source.sha256 or _digest(current) != source.sha256:
            return ""
        source.descriptor = None
        source.version = current.version
        return source.sha256

    def _copy_small_files(self) -> None:
        descriptor = self._unnamed_file()
        limit = min(MAX_COPY_BYTES, MAX_FREE_SPACE_SHARE * shutil.disk_usage(cache_folder("")).free)
        with open(descriptor, "wb", closefd=False) as copies:
            for source in self._sources.values():
                offset = copies.tell()
                if offset + source.n_bytes > limit:
                    return
                copies.writelines(_read_blocks(source))
                copies.flush()
                source.descriptor = descriptor
                source.offset = offset

    def _hold(self, source: _Source, *, clone: bool) -> None:
        source.descriptor = os.open(source.path, os.O_RDONLY)
        self._descriptors.append(source.descriptor)
        if clone:
            private = self._unnamed_file()
            unused = private
            with contextlib.suppress(OSError):
                fcntl.ioctl(private, _FICLONE, source.descriptor)
                unused = source.descriptor
                source.descriptor = private
                source.version = None
            self._descriptors.remove(unused)
            os.close(unused)

    def _unnamed_file(self) -> int:
        cache_folder("").mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=cache_folder("")) as file:
            self._descriptors.append(os.dup(file.fileno()))
        return self._descriptors[-1]

    def _hash(self, sources: list[_Source]) -> None:
        for source in sources:
            if source.version is not None and not self._is_closed:
                self.sha256(source.path)


def _digest(source: _Source) -> str:
    digest = hashlib.sha256()
    try:
        for block in _read_blocks(source):
            digest.update(block)
    except OSError:
        return ""
    return digest.hexdigest()


def _read_blocks(source: _Source, start: int = 0) -> Iterator[bytes]:
    with contextlib.ExitStack() as stack:
        descriptor = source.descriptor
        if descriptor is None:
            descriptor = stack.enter_context(open(source.path, "rb")).fileno()
        offset = source.offset
        masks = [(offset + first, offset + end) for first, end in source.masks]
        yield from read_file(descriptor, (offset + start, offset + source.n_bytes), masks)


def _version(file: Path | int) -> _Version:
    try:
        status = os.stat(file)  # noqa: PTH116  It may be a descriptor.
    except OSError:
        return -1, -1, -1, -1
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
