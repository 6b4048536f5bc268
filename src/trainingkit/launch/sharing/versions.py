"""The versions of the files that a project's jobs have written, as one host knows them."""

from __future__ import annotations

import contextlib
import json
import os
import stat
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from pydantic import Field, TypeAdapter

from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder

Count = Annotated[int, Field(ge=0, lt=1 << 63)]


class Version(NamedTuple):
    """Identifies a file's contents. `author` is random, and stays the same while one host keeps rewriting the file."""

    author: str = ""
    number: int = 0


class Stamp(NamedTuple):
    """What is at a path. A change of its contents changes the stamp."""

    kind: Literal["absent", "file", "folder", "link"] = "absent"
    n_bytes: Count = 0
    modified_ns: Count = 0
    is_executable: bool = False

    @staticmethod
    def of(path: Path | int) -> Stamp:
        """Describe a path without following a link, or an open file. Sockets and devices count as absent."""
        try:
            status = os.fstat(path) if isinstance(path, int) else path.lstat()
        except OSError:
            return Stamp()
        if stat.S_ISREG(status.st_mode):
            return Stamp("file", status.st_size, max(0, status.st_mtime_ns), bool(status.st_mode & stat.S_IXUSR))
        if stat.S_ISLNK(status.st_mode):
            return Stamp("link", status.st_size, max(0, status.st_mtime_ns))
        return Stamp("folder") if stat.S_ISDIR(status.st_mode) else Stamp()


class Change(NamedTuple):
    """A new version of a name.

    Args:
        base: The version that it replaces on its writer's host.
        has_contents: Whether a file's contents are sent with it. Otherwise they are fetched when it is opened.
        target: The name to which a link points.
        needs_backup: Whether the file's writer must keep what this deletes, because a placeholder may have been copied.
    """

    name: str
    stamp: Stamp
    version: Version
    base: Version = Version()
    has_contents: bool = False
    target: str = ""
    needs_backup: bool = False


class Stored(NamedTuple):
    """The version that is on this host's disk.

    Args:
        is_own: Whether this host has written it.
        sent_ns: The modification times of the latest versions whose contents this host has sent.
    """

    stamp: Stamp = Stamp()
    version: Version = Version()
    is_own: bool = False
    sent_ns: tuple[int, ...] = ()


_LINE = TypeAdapter(tuple[str, Stored])


def read_versions(run: RunFolder) -> dict[str, Stored]:
    """Return the stored versions by name, without deleted files."""
    versions = {}
    with contextlib.suppress(FileNotFoundError), open(_log_path(run), "rb") as lines:
        for line in lines:
            with contextlib.suppress(ValueError):  # A kill may leave an incomplete line.
                name, stored = _LINE.validate_python(json.loads(line))
                versions[name] = stored
    return {name: stored for name, stored in versions.items() if stored.stamp.kind != "absent"}


class VersionLog:
    """Keeps `stored` in the run folder, so that it survives a kill."""

    def __init__(self, run: RunFolder) -> None:
        self.stored = read_versions(run)
        self._path = _log_path(run)
        write_atomic(self._path, "".join(json.dumps(item) + "\n" for item in self.stored.items()))

    def get(self, name: str) -> Stored:
        """Return a name's version, which is empty if no job has written it."""
        return self.stored.get(name, Stored())

    def put(self, name: str, stored: Stored, *, persists: bool = True) -> None:
        """Record a version. Without `persists`, later jobs do not count the file as an output."""
        self.stored[name] = stored
        if persists:
            with contextlib.suppress(OSError), open(self._path, "a", encoding="utf-8") as log:
                log.write(json.dumps([name, stored]) + "\n")


def _log_path(run: RunFolder) -> Path:
    return run.root / "outputs.jsonl"
