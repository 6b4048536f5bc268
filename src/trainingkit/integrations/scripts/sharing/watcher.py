"""Learn from inotify which files have changed, so that a barrier's cost does not depend on the number of files."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from inotify_simple import INotify, flags

from trainingkit.core.errors import ConfigError
from trainingkit.integrations.scripts.sharing.paths import SharedPaths

POLL_S = 0.1
LIMIT_ADVICE = "Raise fs.inotify.max_user_watches and fs.inotify.max_user_instances with sysctl."
_ADDED = flags.MOVED_TO | flags.CREATE
_REMOVED = flags.MOVED_FROM | flags.DELETE
_WATCHED = flags.MODIFY | flags.CLOSE_WRITE | _ADDED | _REMOVED | flags.EXCL_UNLINK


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
        try:
            self._inotify = INotify()
        except OSError as error:
            problem = "The shared paths cannot be watched."
            raise ConfigError(problem, found=error.strerror, next_step=LIMIT_ADVICE) from error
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
        for event in self._inotify.read(timeout=0):
            self._handle(event.wd, event.mask, event.name)

    def close(self) -> None:
        """Stop watching. The caller must not hold the lock."""
        self._closing.set()
        self._thread.join()
        with self._lock:
            self._inotify.close()

    def _keep_polling(self) -> None:
        while not self._closing.wait(POLL_S):
            with self._lock:
                self.poll()

    def _handle(self, watch: int, mask: int, name: str) -> None:
        if mask & flags.Q_OVERFLOW:
            self._rescan()
        elif name and watch in self._folders:
            self._handle_entry(self._folders[watch] / name, mask)

    def _handle_entry(self, path: Path, mask: int) -> None:
        if mask & flags.MODIFY or (mask == flags.CREATE and _is_empty(path)):
            self.unclosed.add(path)
        else:
            self.unclosed.discard(path)
        if not mask & flags.CLOSE_WRITE or self._is_recent(path):  # Writes to a memory map have no own event.
            self.changed.add(path)
        if mask & _REMOVED:
            self._entries[path.parent].discard(path.name)
            self._forget(path)
        elif mask & _ADDED:
            self._entries[path.parent].add(path.name)
            if mask & flags.ISDIR:
                self.changed.update(map(Path, self._scan(path)))

    def _forget(self, path: Path) -> None:
        """Note that a path is gone. The entries of a moved folder have no events."""
        self.changed.add(path)
        self.unclosed.discard(path)
        watch = self._watches.pop(path, -1)
        if self._folders.get(watch) == path:
            del self._folders[watch]
            with contextlib.suppress(OSError):  # The kernel has removed the watch of a deleted folder.
                self._inotify.rm_watch(watch)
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
        try:
            watch = self._inotify.add_watch(folder, _WATCHED)
        except OSError as error:  # The folder may also be gone or unreadable.
            if error.errno == errno.ENOSPC:
                self._warn(f"Some shared folders cannot be watched, so their new files are not sent. {LIMIT_ADVICE}")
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

    def _is_recent(self, path: Path) -> bool:
        with contextlib.suppress(OSError):
            return path.lstat().st_ctime_ns >= self._start_ns
        return False


def _is_empty(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.lstat().st_size == 0
    return False
