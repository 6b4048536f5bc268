"""In a worker, make placeholders act like their files, and tell the launcher what the script is about to write."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from trainingkit.cluster.network import Address
from trainingkit.compat.trainer import replaced
from trainingkit.core.logging import print_line
from trainingkit.integrations.scripts.sharing.claims import CLAIMS
from trainingkit.integrations.scripts.sharing.commands import CommandEffects
from trainingkit.integrations.scripts.sharing.connection import Connection
from trainingkit.integrations.scripts.sharing.placeholders import Placeholder
from trainingkit.integrations.scripts.sharing.same_program import MARKERS_VARIABLE, Listing
from trainingkit.launch.sharing.file_stream import append_line

EXCHANGE_VARIABLE = "TRAININGKIT_FILE_EXCHANGE"
"""Holds the `ExchangeOffer` of a worker's own launcher, and that of the first host."""
TICK_S = 1.0
FIRST_STEP = 1 << 32
"""The clock at the first optimizer step. Lower values count collectives."""
_MAX_LINKS = 40
_PATH_ADVICE = "Use a relative path, or pass this one as an argument or with --env"
_READS = ("os.utime", "os.chmod", "os.listxattr", "shutil.copyfile")
_CHANGES = ("os.rename", "os.remove", "os.link", "os.symlink", "os.mkdir", "os.truncate")
_EVENTS = frozenset(("open", "mmap.__new__", "sqlite3.connect", *_READS, *_CHANGES))


class ExchangeOffer(NamedTuple):
    """The address of a launcher's `FileExchange`, and its absolute shared paths by name.

    Args:
        start, last_start: Identify this start and the one before it (see `Manifest.last_start`).
    """

    address: Address
    roots: dict[str, str]
    start: str = ""
    last_start: str = ""


def read_offers() -> tuple[ExchangeOffer, ExchangeOffer]:
    """Return the value of `EXCHANGE_VARIABLE`."""
    return TypeAdapter(tuple[ExchangeOffer, ExchangeOffer]).validate_json(os.environ[EXCHANGE_VARIABLE])


class FileOpener:
    """Follows a worker's file operations. Reading a file that is no placeholder costs one more system call."""

    def __init__(self) -> None:
        own, first = read_offers()
        self._address = own.address
        self._roots = tuple(f"{root}/" for root in own.roots.values())
        self._moved_roots = {f"{first.roots[name]}/": f"{root}/" for name, root in own.roots.items() if own != first}
        self._warning_marker = Path(os.environ[MARKERS_VARIABLE], "absolute-path")
        self._log = Path(os.environ[MARKERS_VARIABLE]).with_name(CLAIMS)
        self._run_folder = f"{self._log.parent}/"
        self._clock = 0
        self._tick_at = 0.0

    def install(self, undo: contextlib.ExitStack) -> None:
        """Intercept Python's file operations in this process and its forks."""
        audit = self._audit

        def hook(event: str, arguments: tuple[Any, ...]) -> None:
            if event in _EVENTS:
                audit(event, arguments)

        sys.addaudithook(hook)
        _Disguise().install(undo)

    def tick(self, *, is_step: bool) -> None:
        """Advance the clock for an optimizer step or a collective (see `claims`)."""
        if is_step:
            self._clock = max(self._clock + 1, FIRST_STEP)
        elif self._clock < FIRST_STEP:
            self._clock += 1
        if time.monotonic() > self._tick_at:
            self._tick_at = time.monotonic() + TICK_S
            append_line(self._log, ["tick", str(os.getpid()), self._clock])

    def prepare(self, file: Any, mode: str = "read") -> None:
        """Prepare to open a file, for reading or with a kind of claim. Values other than paths are ignored."""
        if not isinstance(file, str | bytes | os.PathLike):
            return
        self._check_absolute(os.fsdecode(file), mode)
        file = _follow_links(file)
        if mode != "read" and os.path.isdir(file):  # noqa: PTH112  `tempfile` opens the folder of its file.
            return
        if mode != "write" and Placeholder.at(file):
            self._ask("read", _absolute(file))
        if mode == "write":
            self._ask("overwrite", _absolute(file))
        if mode != "read":
            self._claim(mode, _absolute(file))

    def prepare_command(self, words: list[Any], folder: Any) -> None:
        """Fetch what a program may read. What it writes cannot be told from the user's files, and is not claimed."""
        effects = CommandEffects(list(map(os.fsdecode, words)), Path(os.fsdecode(folder or "")))
        for path in effects.read:
            self._ask("read", _absolute(_follow_links(path)))
        for path in effects.deleted:
            self._ask("delete", _absolute(path))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        subject = arguments[0]
        if event == "open":
            self.prepare(subject, _describe_flags(arguments[2]))
        elif event in _READS:
            self.prepare(subject)
        elif event == "os.truncate":
            self.prepare(subject, "update")
        elif event == "mmap.__new__":
            self.prepare(f"/proc/self/fd/{subject}", "map")
        elif event == "sqlite3.connect":
            database = os.fsdecode(subject).removeprefix("file:").partition("?")[0]
            if not database:
                return
            for file in (database, f"{database}-wal"):
                self.prepare(file, "native")
                self.prepare(file, "map")
        elif event == "os.mkdir":
            path = _absolute(subject, arguments[2])
            self._claim("folder" if os.path.lexists(path) else "mkdir", path)
        elif event == "os.remove":
            self._ask("delete", _absolute(*arguments))
        else:
            target = _absolute(arguments[1], arguments[-1])
            if event == "os.link":
                self.prepare(subject)
            elif event == "os.rename":
                self._prepare_move(_absolute(subject, arguments[2]), target)
            self._claim("write", target)

    def _prepare_move(self, source: str, target: str) -> None:
        self._ask("move", source, target)
        self._ask("replace", target)
        # Inside the shared paths, only the launcher knows which of a folder's files are the user's.
        if self._is_shared(target) and not self._is_shared(source) and not Path(source).is_symlink():
            for path in Path(source).rglob("*"):
                self._claim("write", str(target / path.relative_to(source)))

    def _check_absolute(self, path: str, mode: str) -> None:
        """On a joining host, report a shared file that the script names by its path on the first host."""
        for theirs, ours in self._moved_roots.items():
            if not f"{path}/".startswith(theirs) or f"{path}/".startswith(self._run_folder):
                continue
            opened = Path(path)
            if mode in ("write", "append"):
                opened = opened.parent
            elif not os.path.lexists(Path(ours, opened.relative_to(theirs))):
                continue
            if not os.path.lexists(opened):
                raise FileNotFoundError(errno.ENOENT, f"Only the first host has this path. {_PATH_ADVICE}", path)
            with contextlib.suppress(OSError):
                self._warning_marker.touch(exist_ok=False)  # Only one process of this host succeeds.
                print_line(f"Warning: {path!r} is this host's own file, and not the shared one. {_PATH_ADVICE}.")

    def _is_shared(self, path: str) -> bool:
        roots = [root for root in self._roots if f"{path}/".startswith(root)]
        if path.startswith(self._run_folder):  # The first host's run folder may be inside the project.
            return any(root.startswith(self._run_folder) for root in roots)
        return bool(roots)

    def _claim(self, kind: str, path: str) -> None:
        if self._is_shared(path):
            self._tick_at = 0.0
            append_line(self._log, [kind, path, self._clock])

    def _ask(self, action: str, path: str, target: str = "") -> None:
        holds_root = any(root.startswith(f"{path}/") for root in self._roots)
        if not ((holds_root or self._is_shared(path)) and os.path.lexists(path)):
            return
        # The script must still be able to save after its launcher has ended.
        harmless = ConnectionError if action in ("read", "move") else OSError
        with contextlib.suppress(harmless), contextlib.closing(Connection.to(self._address)) as launcher:
            launcher.request("prepare", action, path, self._clock, target)


def _describe_flags(flags: int) -> str:
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) or flags & os.O_DIRECTORY:
        return "read"
    if flags & os.O_TRUNC:
        return "write"
    if flags & os.O_APPEND:
        return "append"
    return "native" if flags & os.O_CREAT else "update"


def _absolute(file: Any, descriptor: int = -1) -> str:
    """Resolve all of a path but its last part."""
    path = Path(f"/proc/self/fd/{descriptor}" if descriptor >= 0 else "", os.fsdecode(file))
    return os.path.normpath(Path(os.path.realpath(path.parent), path.name))


def _follow_links(file: Any) -> Any:
    """Follow the links at the end of a path, up to a file or a placeholder."""
    with contextlib.suppress(OSError, ValueError):
        for _ in range(_MAX_LINKS):
            target = os.fsdecode(os.readlink(file))  # noqa: PTH115  This runs whenever the script opens a file.
            if target.startswith(f"{os.devnull}/"):
                break
            file = Path(os.fsdecode(file)).parent / target
    return file


class _Disguise:
    """Replaces the functions of `os` that describe files, so that they show a placeholder as its file."""

    def __init__(self) -> None:
        self._stat = os.stat
        self._scandir = os.scandir

    def install(self, undo: contextlib.ExitStack) -> None:
        for name in ("stat", "lstat", "scandir"):
            for capable in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
                if getattr(os, name) in capable:
                    capable.add(getattr(self, name))
            undo.enter_context(replaced(os, name, getattr(self, name)))

    def stat(self, path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> os.stat_result:
        if not follow_symlinks:
            return self.lstat(path, dir_fd=dir_fd)
        try:
            return self._stat(path, dir_fd=dir_fd)
        except NotADirectoryError:
            return self.lstat(_follow_links(path), dir_fd=dir_fd)

    def lstat(self, path: Any, *, dir_fd: int | None = None) -> os.stat_result:
        status = self._stat(path, dir_fd=dir_fd, follow_symlinks=False)
        if not stat.S_ISLNK(status.st_mode):
            return status
        placeholder = Placeholder.at(path, dir_fd)
        if placeholder is None:  # The launcher may have just fetched it.
            return self._stat(path, dir_fd=dir_fd, follow_symlinks=False)
        seconds = placeholder.modified_ns / 1e9
        details: dict[str, float] = {"st_blocks": 0, "st_blksize": status.st_blksize}
        for name in ("st_atime", "st_mtime", "st_ctime"):
            details |= {name: seconds, f"{name}_ns": placeholder.modified_ns}
        return os.stat_result((stat.S_IFREG | 0o644, *status[1:6], placeholder.n_bytes, *[int(seconds)] * 3), details)

    def scandir(self, path: Any = None) -> Iterator[Any]:
        entries = self._scandir(path)
        if isinstance(path, int):
            return entries
        return Listing(entries, (_LinkEntry(entry) if entry.is_symlink() else entry for entry in entries))


class _LinkEntry:
    """An `os.DirEntry` that asks `os.stat`."""

    def __init__(self, entry: os.DirEntry[Any]) -> None:
        self._entry = entry

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> Any:
        return self._entry.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self, follow_symlinks=follow_symlinks)  # noqa: PTH116

    def is_symlink(self) -> bool:
        return os.path.islink(self)  # noqa: PTH114

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self) and (follow_symlinks or not self.is_symlink())  # noqa: PTH113

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return follow_symlinks and os.path.isdir(self)  # noqa: PTH112
