"""Learn from inotify which files have changed, so that a barrier's cost does not depend on the number of files."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.launch.sharing.paths import SharedPaths

POLL_S = 0.1
LIMIT_ADVICE = "Raise fs.inotify.max_user_watches and fs.inotify.max_user_instances with sysctl."
_MODIFY = 0x2
_CLOSE_WRITE = 0x8
_ADDED = 0x80 | 0x100  # IN_MOVED_TO and IN_CREATE
_CREATE = 0x100
_REMOVED = 0x40 | 0x200  # IN_MOVED_FROM and IN_DELETE
_OVERFLOW = 0x4000
_EXCLUDE_UNLINKED = 0x4000000
_IS_FOLDER = 0x40000000
_EVENT = struct.Struct("iIII")


class Watcher:
    """Watches the shared paths. The kernel queues an event before a write returns, but none for a memory map.

    Args:
        lock: Callers must hold it. A thread takes it to empty the kernel's queue.
        on_found: Is called with each entry that exists at the start.

    Attributes:
        changed: The paths that may have changed. The caller removes those that it has handled.
        unclosed: The files that are still being written.
    """

    def __init__(
        self,
        paths: SharedPaths,
        lock: threading.RLock,
        on_found: Callable[[os.DirEntry[str]], None],
        warn: Callable[[str], None],
    ) -> None:
        self.changed: set[Path] = set()
        self.unclosed: set[Path] = set()
        self._paths = paths
        self._lock = lock
        self._warn = warn
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._descriptor: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            reason = os.strerror(ctypes.get_errno())
            raise ConfigError("The shared paths cannot be watched.", found=reason, next_step=LIMIT_ADVICE)
        self._start_ns = time.time_ns()
        self._folders: dict[int, Path] = {}
        self._watches: dict[Path, int] = {}
        self._entries: dict[Path, set[str]] = {}
        for entry in self._scan_all():
            on_found(entry)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep_polling, name="trainingkit-file-watcher", daemon=True)
        self._thread.start()

    def poll(self) -> None:
        """Bring `changed` and `unclosed` up to date."""
        with contextlib.suppress(BlockingIOError):
            while True:
                events = os.read(self._descriptor, 1 << 16)
                offset = 0
                while offset < len(events):
                    watch, mask, _, length = _EVENT.unpack_from(events, offset)
                    offset += _EVENT.size + length
                    self._handle(watch, mask, os.fsdecode(events[offset - length : offset].rstrip(b"\0")))

    def close(self) -> None:
        """Stop watching. The caller must not hold the lock."""
        self._closing.set()
        self._thread.join()
        with self._lock:
            os.close(self._descriptor)
            self._descriptor = -1

    def _keep_polling(self) -> None:
        while not self._closing.wait(POLL_S):
            with self._lock:
                self.poll()

    def _handle(self, watch: int, mask: int, name: str) -> None:
        if mask & _OVERFLOW:
            self._rescan()
        elif name and watch in self._folders:
            self._handle_entry(self._folders[watch] / name, mask)

    def _handle_entry(self, path: Path, mask: int) -> None:
        if mask & _MODIFY or (mask == _CREATE and _is_empty(path)):
            self.unclosed.add(path)
        else:
            self.unclosed.discard(path)
        if not mask & _CLOSE_WRITE or self._is_recent(path):  # Writes to a memory map have no event of their own.
            self.changed.add(path)
        if mask & _REMOVED:
            self._entries[path.parent].discard(path.name)
            self._forget(path)
        elif mask & _ADDED:
            self._entries[path.parent].add(path.name)
            if mask & _IS_FOLDER:
                self.changed.update(map(Path, self._scan(path)))

    def _forget(self, path: Path) -> None:
        """Note that a path is gone. The entries of a moved folder have no events."""
        self.changed.add(path)
        self.unclosed.discard(path)
        watch = self._watches.pop(path, -1)
        if self._folders.get(watch) == path:
            del self._folders[watch]
            self._libc.inotify_rm_watch(self._descriptor, watch)
        for name in self._entries.pop(path, ()):
            self._forget(path / name)

    def _scan_all(self) -> Iterator[os.DirEntry[str]]:
        for folder in sorted(self._paths.watched_folders):
            if folder not in self._entries:
                yield from self._scan(folder)

    def _scan(self, folder: Path) -> Iterator[os.DirEntry[str]]:
        """Watch a folder and its subfolders, and yield their entries."""
        if not self._paths.is_watched(folder):
            return
        watch = self._add_watch(folder, _MODIFY | _CLOSE_WRITE | _ADDED | _REMOVED | _EXCLUDE_UNLINKED)
        if watch < 0:
            return
        self._folders.pop(self._watches.get(folder, -1), None)
        self._folders[watch] = folder
        self._watches[folder] = watch
        names = self._entries.setdefault(folder, set())
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                names.add(entry.name)
                yield entry
                if entry.is_dir(follow_symlinks=False):
                    yield from self._scan(Path(entry))

    def _rescan(self) -> None:
        """Find the changes whose events the kernel has dropped."""
        before = {folder / name for folder, names in self._entries.items() for name in names}
        for table in (self._entries, self._folders, self._watches, self.unclosed):
            table.clear()
        now = set(map(Path, self._scan_all()))
        self.changed |= before ^ now
        self.changed.update(path for path in now if path not in self._entries and self._is_recent(path))

    def _add_watch(self, path: Path, mask: int) -> int:
        watch = self._libc.inotify_add_watch(self._descriptor, os.fsencode(path), mask)
        if watch < 0 and ctypes.get_errno() == errno.ENOSPC:
            self._warn(f"Some shared folders cannot be watched, so their new files are not sent. {LIMIT_ADVICE}")
        return watch

    def _is_recent(self, path: Path) -> bool:
        with contextlib.suppress(OSError):
            return path.lstat().st_ctime_ns >= self._start_ns
        return False


def _is_empty(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.lstat().st_size == 0
    return False
