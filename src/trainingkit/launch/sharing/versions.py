"""The manifest: the version of each shared file, as one host knows it at a start, at barriers and after a restart."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import xxhash
from pydantic import BeforeValidator, Field, TypeAdapter

from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.sharing.file_stream import Log, read_lines
from trainingkit.upgrade.jobs import upgrade_file_version

SMALL_BYTES = 4 << 20
"""A file of up to this size is sent at once, and its digest covers all of it."""

APPENDED_INPUT = "0"
"""The version of an input once a job has appended to it."""

Count = Annotated[int, Field(ge=0, lt=1 << 63)]
Version = Annotated[str, Field(pattern="^[0-9a-f]{0,32}$")]
"""Identifies a file's contents, together with its size: appending keeps the version. An input's version is ""."""


class Stamp(NamedTuple):
    """What is at a path. A change of its contents changes the stamp."""

    kind: Literal["absent", "file", "folder", "link"] = "absent"
    n_bytes: Count = 0
    modified_ns: Count = 0
    is_executable: bool = False

    @staticmethod
    def of(path: Path) -> Stamp:
        """Describe a path without following a link. Sockets and devices count as absent."""
        try:
            status = path.lstat()
        except OSError:
            return Stamp()
        if stat.S_ISREG(status.st_mode):
            return Stamp("file", status.st_size, max(0, status.st_mtime_ns), bool(status.st_mode & stat.S_IXUSR))
        if stat.S_ISLNK(status.st_mode):
            return Stamp("link", status.st_size, max(0, status.st_mtime_ns))
        return Stamp("folder") if stat.S_ISDIR(status.st_mode) else Stamp()

    def apply_to(self, path: Path) -> None:
        """Give a received file its mode and its time. Scripts resume from the newest file."""
        if self.is_executable:
            path.chmod(path.stat().st_mode | 0o100)
        os.utime(path, ns=(self.modified_ns, self.modified_ns))


class Change(NamedTuple):
    """A version of a name, as one host tells another.

    Args:
        bases, base_bytes: The versions that it may replace, and the size of the file that its writer has started from.
        offset: The first byte that is sent, or None if the contents are fetched later. The receiver has those before.
        target: The name to which a link points.
        mode, clock: How and when the script has written it (see `claims`).
        needs_backup: Whether the receiver must keep what this deletes, because only a placeholder may have been moved.
        answer: What the first host has done with the receiver's own change. It has "taken" it, "noted" it without its
            contents, "merged" it into this version, "refused" it for this version, or "deferred" it until a barrier.
    """

    name: str
    stamp: Stamp
    version: Version
    bases: tuple[str, ...] = ()
    base_bytes: Count = 0
    offset: Count | None = None
    digest: str = ""
    target: str = ""
    mode: str = ""
    clock: int = 0
    needs_backup: bool = False
    answer: Literal["", "taken", "noted", "merged", "refused", "deferred"] = ""

    def differs_from(self, other: Change | Stored | None) -> bool:
        """Return whether another description of the name has other contents."""
        if other is None or other.version != self.version:
            return True
        return self.stamp.kind == "file" and other.stamp.n_bytes != self.stamp.n_bytes


class Stored(NamedTuple):
    """The version of a name on which this host has agreed with the first one.

    Args:
        is_own: On a joining host, whether the first one lacks the contents.
        base: While the first host lacks the contents, the last version that it had.
    """

    stamp: Stamp = Stamp()
    version: str = ""
    is_own: bool = False
    digest: str = ""
    base: str = ""


_LINE = TypeAdapter(tuple[str, Annotated[Stored, BeforeValidator(upgrade_file_version)]])
_RETIRED = TypeAdapter(tuple[str, Stamp])


class Manifest(dict[str, Stored]):
    """The stored versions by name. Those of the jobs' outputs are kept in the run folder, and survive a kill.

    Attributes:
        outputs: The names that this job has written, in any of its starts.
        retired: The outputs of other jobs, as those have left them. They are not offered to other hosts.
    """

    def __init__(self, run: RunFolder) -> None:
        self.log = Log(run.root / "outputs.jsonl")
        self._start_path = run.root / "last-start"
        for name, stored in dict(read_lines(self.log.path, _LINE)).items():
            if stored.stamp.kind != "absent":
                self[name] = stored
        self.outputs = set(self)
        self._retired_log = Log(run.root / "retired.jsonl")
        self._audience_path = run.root / "audience"
        self.retired = dict(read_lines(self._retired_log.path, _RETIRED))

    def __missing__(self, name: str) -> Stored:
        return Stored()

    @property
    def last_start(self) -> str:
        """Identifies the last start. If two hosts agree on it, what one has not delivered fits the other's files."""
        return self._start_path.read_text(encoding="utf-8") if self._start_path.exists() else ""

    def record_start(self, start: str) -> None:
        """Set `last_start`."""
        self._start_path.write_text(start, encoding="utf-8")

    def is_for(self, audience: str) -> bool:
        """Return whether the outputs were written by the job, and under the invitation, that this digest stands for."""
        return audience == (self._audience_path.read_text(encoding="utf-8") if self._audience_path.exists() else "")

    def retire(self, audience: str, is_listed: Callable[[str], bool]) -> dict[str, Stamp]:
        """Keep only the listed outputs for a new audience, and return the others."""
        unlisted = {name: self.pop(name).stamp for name in list(self) if not is_listed(name)}
        self.outputs -= unlisted.keys()
        self.retired |= unlisted
        self._retired_log.replace(self.retired.items())
        self.log.replace(self.items())
        self._audience_path.write_text(audience, encoding="utf-8")  # It comes last, so that a kill repeats all this.
        return unlisted

    def begin(self, shown: Mapping[str, Stamp]) -> None:
        """Drop the superseded lines of the stored manifest, and add the files that the hosts start with."""
        self.log.replace(self.items())
        inputs = {name: Stored(stamp) for name, stamp in shown.items()}
        for name, stored in (inputs | self).items():
            self.put(name, stored, is_output=False)

    def put(self, name: str, stored: Stored, *, is_output: bool = True) -> None:
        """Record a version, and that the folders above it exist."""
        self[name] = stored
        if is_output:
            self.outputs.add(name)
            self.log.append([name, stored])
        parent = name.rpartition("/")[0]
        if parent and stored.stamp.kind != "absent" and self[parent].stamp.kind == "absent":
            self.put(parent, Stored(Stamp("folder")), is_output=False)


def digest_end(path: Path, n_bytes: int) -> str:
    """Return the digest of up to `SMALL_BYTES` before position `n_bytes` of a file, or "" if it cannot be read."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        file.seek(max(0, n_bytes - SMALL_BYTES))
        return xxhash.xxh3_128_hexdigest(file.read(min(n_bytes, SMALL_BYTES)))
    return ""
