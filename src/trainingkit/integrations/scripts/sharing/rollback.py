"""Keep a whole checkpoint on the first host while the parts of its successor are still on other hosts.

What the job overwrites or deletes is kept in RUN/previous, until all hosts have passed that clock (see `claims`) and
its files have arrived. If a start ends before then, `roll_back` puts the previous checkpoint back. Shards are
recognized by their pattern, which is their name without its numbers.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shutil
import uuid
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.core.received_files import receiving
from trainingkit.core.run_files import delete_written, note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names
from trainingkit.integrations.scripts.sharing.placeholders import is_placeholder_link
from trainingkit.launch.sharing.file_stream import Log, read_lines
from trainingkit.launch.sharing.versions import SMALL_BYTES, Manifest, Stamp, Stored
from trainingkit.recovery.journal.rollback import ASIDE

FIRST_HOST = "first"
KEPT_INCOMPLETE = 2
MAX_POINTER_BYTES = 256
"""A file of this size may name the latest checkpoint."""
MAX_SAVE_NS = 600 * 10**9
"""A file that is this much newer than the log does not come from the job."""
_RESULT = re.compile(r"(pred|sample(?!r)|result|eval|metric)[^/]*$|\.(png|jpg|gif|mp4|wav|csv)$")
"""No checkpoint is incomplete without these."""
_OPTIONAL_SHARD = re.compile(r"rng_state|random_states")
"""The Trainer and Accelerate resume without these."""


class _Event(NamedTuple):
    """What has happened to a name at one clock.

    Args:
        before, backup: Its earlier version, and the file that holds it. Without that, only a creation can be undone.
        writer: The host that has written it, or "" if it was only removed.
    """

    clock: int
    name: str
    path: str
    before: Stored
    backup: str = ""
    writer: str = ""


_EVENT = TypeAdapter(_Event)
_SHARDED = TypeAdapter(tuple[str, int])


class History:
    """The changes that may have to be undone. They are on the disk, so the next start can do that after a kill."""

    def __init__(self, run: RunFolder, manifest: Manifest) -> None:
        self._run = run
        self._manifest = manifest
        self._folder = run.root / "previous"
        self.log = Log(run.root / "previous.jsonl")
        self._shards_log = Log(run.root / "sharded.jsonl")
        self._writer_counts = dict(read_lines(self._shards_log.path, _SHARDED))
        self._events: dict[int, dict[str, _Event]] = defaultdict(dict)
        for event in read_lines(self.log.path, _EVENT):
            self._events[event.clock][event.name] = event

    def limit_writers(self, hosts: int) -> None:
        """Expect shards from no more hosts than this start has."""
        for pattern, count in self._writer_counts.items():
            self._expect(pattern, min(count, hosts))

    def may_need(self, name: str) -> bool:
        """Return whether a file may be part of a checkpoint that several hosts write."""
        return bool(self._writer_counts) or has_number(name)

    def keep(self, clock: int, name: str, path: Path, *, frees_name: bool = False) -> None:
        """Keep a file that is about to change. With `frees_name`, it would be overwritten in place, and may move."""
        stamp = Stamp.of(path)
        if name in self._events[clock] or stamp.kind not in ("file", "link") or is_placeholder_link(path):
            return
        with contextlib.suppress(OSError):
            backup = uuid.uuid4().hex
            duplicate(path, self._folder, backup)
            self._add(_Event(clock, name, str(path), self._manifest[name], backup))
            if frees_name and path.samefile(self._folder / backup):
                with receiving(path.parent, path.name) as empty:
                    empty.touch(path.stat().st_mode)

    def note(self, clock: int, name: str, path: Path, writer: str) -> None:
        """Record who writes a file. Call this before its new version enters the manifest."""
        event = self._events[clock].get(name) or _Event(clock, name, str(path), self._manifest[name])
        if event.writer != writer:
            self._add(event._replace(writer=writer))
        if writer != FIRST_HOST and not self._writer_counts:
            self._expect(_pattern(name), 1)

    def release(self, passed: float) -> None:
        """Delete what was kept before a clock that all hosts have reached, as far as the successors have arrived."""
        arrived = itertools.takewhile(
            lambda clock: clock < passed and not self._find_missing(clock), sorted(self._events)
        )
        clocks = list(arrived)
        short = {clock: {_pattern(event.name) for event in self._find_short(clock)} for clock in clocks}
        later = (event for clock, events in self._events.items() if clock not in short for event in events.values())
        awaited = {_pattern(event.name) for event in later if event.writer != FIRST_HOST} if clocks else set()
        while clocks and short[clocks[-1]] & awaited:  # A host has overwritten its shard before it was sent.
            clocks.pop()
        released = [event for clock in clocks for event in self._events.pop(clock).values()]
        for event in released:
            if event.backup:
                (self._folder / event.backup).unlink(missing_ok=True)
        if released:
            self.log.replace(event for events in self._events.values() for event in events.values())

    def roll_back(self) -> None:
        """Undo the checkpoints that lack a part, and remove the placeholders."""
        undone: dict[str, _Event] = {}
        lacking: set[str] = set()
        for clock, events in sorted(self._events.items()):
            missing = self._find_missing(clock)
            shards = self._find_short(clock) + [event for event in missing if _has_other_parts(event, events.values())]
            shards = [event for event in shards if not _RESULT.search(event.name)]
            sharded = {_pattern(name) for name, event in events.items() if event.writer not in ("", FIRST_HOST)}
            if lacking and lacking <= sharded and not shards:  # A later checkpoint is whole.
                lacking.clear()
                undone.clear()
            lacking.update(_pattern(event.name) for event in shards)
            families = {_family(event.name) for event in shards}
            for name, event in events.items():
                if _family(name) in families or _pattern(name) in lacking or (lacking and _is_bookkeeping(event)):
                    undone.setdefault(name, event)
                elif event in missing and self._writer_counts.get(_pattern(name), 1) > 1:
                    self._set_backup_aside(event)  # It would not fit the other shards.
                    undone.setdefault(name, event._replace(before=Stored(), backup=""))
                elif event in missing:
                    undone.setdefault(name, event)
        logged_ns = Stamp.of(self.log.path).modified_ns
        own_files = (Path(event.path) for event in undone.values() if event.writer == FIRST_HOST)
        if any(Stamp.of(path).modified_ns > logged_ns + MAX_SAVE_NS for path in own_files):
            undone.clear()  # The user has continued without this launcher.
        for name, event in undone.items():
            if _pattern(name) in lacking and not event.backup:  # It must not load beside the older shards.
                undone[name] = event._replace(before=Stored())
        if lacking:
            self._manifest.record_start("rolled back")
            names = format_names(sorted(map(repr, lacking)), 3)
            print_line(f"Note: The last checkpoint lacks a part of {names}, so the job does not resume from it.")
        self._undo([event for event in undone.values() if self._can_undo(event)])
        self._keep_previous_shards()
        self._events.clear()
        self.log.path.unlink(missing_ok=True)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _keep_previous_shards(self) -> None:
        """Keep the shards that the last save has replaced, because a rank may have died within its file."""
        events = (event for _, at_clock in sorted(self._events.items()) for event in at_clock.values())
        shards = [event for event in events if event.backup and self._writer_counts.get(_pattern(event.name), 1) > 1]
        backups = {event.name: self._folder / event.backup for event in shards}
        if not (backups and all(path.exists() for path in backups.values())):
            return
        folder = self._run.root / ASIDE / "previous"
        delete_written(self._run, folder)
        with contextlib.suppress(OSError):
            for name, backup in backups.items():
                duplicate(backup, folder, name)
                note_written(self._run, [folder / name])
            print_line(f"Note: If the last save was interrupted, use the earlier shards in {short_path(folder)}.")

    def _can_undo(self, event: _Event) -> bool:
        if event.backup:
            return os.path.lexists(self._folder / event.backup) and Stamp.of(Path(event.path)).kind != "folder"
        return event.before.stamp.kind == "absent" or is_placeholder_link(event.path)

    def _undo(self, events: list[_Event]) -> None:
        set_incomplete_aside(self._run, {event.name: Path(event.path) for event in events})
        for event in events:
            path = Path(event.path)
            if event.backup:
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(self._folder / event.backup, path)
            self._manifest.put(event.name, event.before if event.backup else Stored())

    def _set_backup_aside(self, event: _Event) -> None:
        if event.backup:
            duplicate(self._folder / event.backup, self._run.root / ASIDE, f"superseded/{event.name}")

    def _find_missing(self, clock: int) -> list[_Event]:
        """Return the files of a clock that are still on their writers' hosts."""
        later = [
            {name for name in events if events[name].backup} for other, events in self._events.items() if other > clock
        ]
        remote = [event for event in self._events[clock].values() if is_placeholder_link(event.path)]
        return [event for event in remote if not any(event.name in names for names in later)]

    def _find_short(self, clock: int) -> list[_Event]:
        """Return the shards of a clock that fewer hosts have written than before, and learn from the others."""
        writers = defaultdict(set)
        events = [event for event in self._events[clock].values() if event.writer]
        for event in events:
            writers[_pattern(event.name)].add(event.writer)
        for pattern, hosts in writers.items():
            if len(hosts) > self._writer_counts.get(pattern, 1) and not _OPTIONAL_SHARD.search(pattern):
                self._expect(pattern, len(hosts))
        short = {pattern for pattern, hosts in writers.items() if len(hosts) < self._writer_counts.get(pattern, 1)}
        return [event for event in events if _pattern(event.name) in short and os.path.lexists(event.path)]

    def _expect(self, pattern: str, writers: int) -> None:
        if self._writer_counts.get(pattern) != writers:
            self._writer_counts[pattern] = writers
            self._shards_log.append([pattern, writers])

    def _add(self, event: _Event) -> None:
        self._events[event.clock][event.name] = event
        self.log.append(event)


def duplicate(source: Path, folder: Path, name: str) -> None:
    """Copy a file or a link. A large file gets a hard link instead, if it can."""
    with receiving(folder, name) as partial:
        if Stamp.of(source).n_bytes > SMALL_BYTES:
            with contextlib.suppress(OSError):
                partial.hardlink_to(source)
        if not partial.exists():
            shutil.copy2(source, partial, follow_symlinks=False)


def set_incomplete_aside(run: RunFolder, paths: Mapping[str, Path]) -> None:
    """Move the parts of an incomplete checkpoint to RUN/aside, which keeps those of the last two failures."""
    parent = run.root / ASIDE
    numbers = sorted(int(path.name.rpartition("-")[2]) for path in parent.glob("incomplete-*[0-9]"))
    folder = parent / f"incomplete-{max(numbers, default=0) + 1}"
    for name, path in paths.items():
        if is_placeholder_link(path):
            path.unlink()
        elif Stamp.of(path).kind in ("file", "link"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, folder / name)
            note_written(run, [folder / name])
        with contextlib.suppress(OSError):  # An empty folder could pass for the latest checkpoint.
            for above, above_name in zip(path.parents, Path(name).parents[:-1], strict=False):
                if len(above_name.parts) > 1 or has_number(above.name):
                    above.rmdir()
    if folder.exists():
        print_line(f"Note: This host's part of an incomplete checkpoint is in {short_path(folder)}.")
        for number in numbers[: 1 - KEPT_INCOMPLETE]:
            delete_written(run, parent / f"incomplete-{number}")


def has_number(name: str) -> bool:
    """Return whether a file's name may hold a rank or a step."""
    return re.search(r"\d|rank", Path(name).stem) is not None or re.search(r"rank\W?_?\d", name) is not None


def _pattern(name: str) -> str:
    return re.sub(r"\d+", "N", name)


def _family(name: str) -> str:
    """Return the pattern of a file's topmost folder."""
    return _pattern(name.rpartition("/")[0].partition("/")[0])


def _has_other_parts(part: _Event, events: Iterable[_Event]) -> bool:
    if _pattern(part.name) == part.name:
        return False
    others = [event.name for event in events if event.writer not in ("", part.writer)]
    return any(_pattern(name) == _pattern(part.name) or Path(name).parent == Path(part.name).parent for name in others)


def _is_bookkeeping(event: _Event) -> bool:
    """Return whether a change may have retired a checkpoint, or have pointed to its successor."""
    stamp = Stamp.of(Path(event.path))
    return stamp.kind == "link" or (bool(event.backup) and stamp.n_bytes <= MAX_POINTER_BYTES)
