"""What the workers tell their launcher about their writes, because inotify does not say who has changed a file.

A worker appends a line to one log before it changes a shared path. The line has the worker's clock, which counts its
optimizer steps, or before the first one its collectives. Files with one clock belong to one checkpoint.

    write             It writes a whole file, or moves a file or a folder to this path. Moved entries have own claims.
    append, update    It opens a file to add to its end, or to change it in place.
    native            It passes a path to native code, which may write there.
    map               It keeps a file open, in a memory map or as a database.
    mkdir, folder     It creates a folder, or makes sure that one exists.
    tick              Its clock has advanced.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from pydantic import TypeAdapter

from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.sharing.file_stream import append_line, read_lines

SCRATCH = "exchange"
CLAIMS = "claims.jsonl"
_CLAIM = TypeAdapter(tuple[str, str, int])


def read_claimed(run: RunFolder) -> dict[Path, str]:
    """Return the paths that the last start has written, each with its last kind of claim."""
    claimed = {}
    for kind, path, _ in read_lines(run.root / CLAIMS, _CLAIM):
        if kind in ("write", "append", "mkdir"):
            claimed[Path(path)] = kind
    return claimed


class Claims:
    """The claims of one start, as the launcher has read them so far.

    Attributes:
        modes: How each file was last opened.
        rewritten: The paths that were replaced since their last version. The caller removes those that it has handled.
        mapped: The files that may change without an event.
    """

    def __init__(self, run: RunFolder) -> None:
        self.modes: dict[Path, str] = {}
        self.rewritten: set[Path] = set()
        self.mapped: set[Path] = set()
        self._folders: set[Path] = set()
        self._clocks: dict[Path, int] = {}
        self._worker_clocks: dict[str, int] = {}
        self._path = run.root / CLAIMS
        self.clear()

    @property
    def clock(self) -> int:
        """The clock that all workers of this host have reached."""
        return min(self._worker_clocks.values(), default=0)

    def clear(self) -> None:
        """Empty the log."""
        self._path.write_bytes(b"")
        self._position = 0

    def add(self, kind: str, path: Path, clock: int | None = None) -> None:
        """Make a claim for the workers, by default at the clock that they have all reached."""
        append_line(self._path, [kind, str(path), self.clock if clock is None else clock])

    def poll(self) -> set[Path]:
        """Read the new claims, and return the folders that they name."""
        if self._path.stat().st_size == self._position:
            return set()
        with open(self._path, "rb") as log:
            log.seek(self._position)
            lines = [line for line in log if line.endswith(b"\n")]
        self._position += sum(map(len, lines))
        folders = set()
        for line in lines:
            with contextlib.suppress(ValueError):  # A full disk may have cut it.
                kind, subject, clock = json.loads(line)
                self._note(kind, subject, clock)
                if kind in ("mkdir", "folder"):
                    folders.add(Path(subject))
        self._folders |= folders
        return folders

    def find_clock(self, path: Path) -> int | None:
        """Return when the job has last written a path, or None if it has not claimed it."""
        return self._clocks.get(path, self.clock if path in self._folders else None)

    def _note(self, kind: str, subject: str, clock: int) -> None:
        path = Path(subject)
        if kind == "tick":
            self._worker_clocks[subject] = clock
        elif kind == "map":
            self.mapped.add(path)
        elif kind not in ("mkdir", "folder"):
            self.modes[path] = kind
            self._clocks[path] = clock
            if kind == "write":
                self.rewritten.add(path)
