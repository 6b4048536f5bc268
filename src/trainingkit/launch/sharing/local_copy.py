"""One host's copy of the shared paths: collect what its ranks have changed, and apply what other hosts send.

The first host decides between concurrent versions of a file, and keeps the one that it had first. No host discards what
it has written for another host's version. Its latest version of that file moves to RUN/aside.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import re
import shutil
import socket
import threading
import uuid
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Literal

from trainingkit.core.files import short_path
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.received_files import is_plain_file, make_folder, new_aside, receiving
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.sharing.paths import SharedPaths
from trainingkit.launch.sharing.placeholders import Placeholder, Placeholders, is_placeholder_link, list_misplaced
from trainingkit.launch.sharing.same_program import sorted_marker
from trainingkit.launch.sharing.versions import Change, Stamp, Stored, Version, VersionLog
from trainingkit.launch.sharing.watcher import Watcher
from trainingkit.recovery.journal.rollback import ASIDE

MAX_SENT_BYTES = 10**6
"""A larger file is fetched when it is opened."""
MAX_RESENT_BYTES = 32_000
"""The same limit for a file that changes again, such as a growing table of metrics."""
NATIVELY_READ = (".arrow", ".parquet", ".feather", ".h5", ".hdf5", ".mdb", ".model", "tokenizer.json", ".so")
"""Libraries open these without Python, so they are sent at any size."""
MAX_NAMED_CONFLICTS = 5
MAX_WARNINGS = 20
_SOURCE_SUFFIXES = (".py", ".ipynb", ".sh", ".yaml", ".yml", ".toml", ".cfg", ".ini", ".c", ".cpp", ".cu", ".h", ".md")
_LOG = re.compile(r"\.log$|tfevents[^/]*$")

Moment = Literal["broadcast", "barrier", "end"]
"""A broadcast sends closed files, a barrier also open ones, and the end also logs."""


class LocalCopy:
    """The state of the shared paths on this host. Callers hold `lock`, but never while they wait for the network.

    Args:
        tracked: On the first host, the files that git tracks. It is None on a joining host.

    Attributes:
        scratch: A folder for arriving contents, and for the markers that workers read.
        warnings: What the users of all hosts should know.
    """

    def __init__(self, run: RunFolder, roots: Mapping[str, Path], gate: Gate, tracked: Collection[Path] | None) -> None:
        self.lock = threading.RLock()
        self.warnings: list[str] = []
        self.scratch = run.root.resolve() / "exchange"
        self._aside = new_aside(run.root / ASIDE)
        self._remove_scratch()
        self.scratch.mkdir()
        self._gate = gate
        self._is_first = tracked is not None
        self._conflicts: set[str] = set()
        self._unsent: set[str] = set()
        self._logs: set[Path] = set()
        self._versions = VersionLog(run)
        self.paths = SharedPaths(roots, self._versions.stored)
        self._sources = set(tracked or ())
        self._watcher = Watcher(self.paths, self.lock, self._inspect, self._warn)
        self.placeholders = Placeholders(self.scratch, self.paths, self._watcher, self._warn)
        if self._is_first:
            with self.lock:
                self._watcher.changed.update(map(self.paths.path, self._output_names()))
                self.collect("barrier")

    def collect(self, moment: Moment) -> list[Change]:
        """Give each changed file a new version, and return the changes in the order in which they can be applied."""
        watcher = self._watcher
        watcher.poll()
        due = watcher.changed - watcher.unclosed if moment == "broadcast" else set(watcher.changed)
        watcher.changed -= due
        changes = []
        for path in due | self._logs if moment == "end" else due:
            if moment != "end" and _LOG.search(path.name):
                self._logs.add(path)
                continue
            name = self.paths.name(path)
            change = self._record_change(name) if name and name != "." else None
            if change is not None:
                changes.append(change)
        watcher.moved_away -= due
        return _in_order(changes)

    def find_moved(self) -> dict[Placeholder, list[str]]:
        """Return the placeholders that the script has moved or copied, each with its names. An old one comes first."""
        self._watcher.poll()
        moved: dict[Placeholder, list[str]] = {}
        for path in self._watcher.changed if self.placeholders.by_name else ():
            placeholder = self.placeholders.find(path)
            if placeholder is not None and (is_placeholder_link(path) or not path.is_symlink()):
                name = self.paths.name(path)
                if name is not None and name != placeholder.change.name:
                    moved.setdefault(placeholder, []).append(name)
        for placeholder, names in moved.items():
            path = self.paths.path(placeholder.change.name)
            if self.placeholders.find(path) is placeholder and path.parent.resolve() == path.parent:
                names.insert(0, placeholder.change.name)
        return moved

    def apply(self, change: Change, contents: Path | None, sender: str) -> bool:
        """Apply another host's change unless it conflicts with this host's file, and return whether it was applied."""
        name = change.name
        if not self.paths.admits(name) or (change.stamp.kind == "link" and not self.paths.admits(change.target)):
            return False
        self._watcher.poll()
        self.placeholders.adopt_if_written(name)
        if self._accepts(change):
            with contextlib.suppress(FileExistsError, FileNotFoundError):  # The script has just changed the folder.
                self._install(change, contents, sender)
                return True
        if change.stamp.kind == "file" and self._is_first:
            if contents is None:
                self._report_conflict(name, "The other version stays on the host that wrote it")
            elif not _are_equal(contents, self.paths.path(name)):
                self._keep(contents, name, f"from-{sender}")
        return False

    def fill(self, placeholder: Placeholder, names: Sequence[str], contents: Path | None) -> None:
        """Replace a placeholder, which is now at `names`. Without `contents`, the older version has proved equal."""
        present = [name for name in names if self.placeholders.find(self.paths.path(name)) is placeholder]
        if not present:
            return
        name, *copies = present
        path = self.paths.path(name)
        if contents is not None:
            for copy in copies:
                with receiving(*self.paths.locate(copy)) as partial:
                    shutil.copy2(contents, partial)
            self._replace(name, contents)
        self.placeholders.discard(placeholder.change.name)
        self._store(placeholder.change.name, Stored(Stamp.of(path), placeholder.change.version))

    def may_compare(self, name: str) -> bool:
        """Return whether a digest may replace a transfer. That would release a file that was never shared."""
        return not self._is_first or self._versions.get(name).stamp == Stamp.of(self.paths.path(name))

    def allow_reading(self, placeholder: Placeholder) -> None:
        """Stop warning of reads, because the launcher is about to compare the older version."""
        self._watcher.poll()
        self._watcher.unwatch_file(placeholder.watch)

    def prepare_overwrite(self, placeholder: Placeholder) -> None:
        """Remove a placeholder whose contents the script is about to replace."""
        name = placeholder.change.name
        self.placeholders.remove(name)
        self._store(name, Stored(Stamp.of(self.paths.path(name)), placeholder.change.version))

    def prepare_sending(self, name: str) -> Path | None:
        """Return the path of a file that other hosts may fetch, or None."""
        stored = self._versions.get(name)
        if stored.stamp.kind != "file" or not self.paths.admits(name) or not is_plain_file(*self.paths.locate(name)):
            return None
        if name in self.placeholders.by_name:
            return None
        path = self.paths.path(name)
        if not self._is_first:
            self._store(name, stored._replace(sent_ns=(*stored.sent_ns[-3:], Stamp.of(path).modified_ns)))
        return path

    def list_outputs(self) -> list[Change]:
        """Describe all that this job and earlier ones have written, without contents."""
        changes = {}
        for name in self._output_names():
            stored = self._versions.get(name)
            self._store_order(name, stored)
            changes[name] = Change(name, stored.stamp, stored.version, target=self._link_target(name))
        for name, placeholder in self.placeholders.by_name.items():
            changes[name] = placeholder.change._replace(has_contents=False)
        return _in_order([change for change in changes.values() if not _LOG.search(change.name)])

    def reconcile(self, outputs: Sequence[Change], sender: str) -> None:
        """Bring a joining host up to date with the first host's `list_outputs`, and keep its own newer files."""
        listed = {change.name: change for change in outputs if self.paths.admits(change.name)}
        deleted = {Path(change.name) for change in outputs if change.stamp.kind == "absent"}
        for name in sorted(set(self._output_names()) - listed.keys(), reverse=True):
            stored = self._versions.get(name)
            if not stored.is_own:
                self.apply(Change(name, Stamp(), Version()), None, sender)
            elif stored.stamp.kind == "file" and deleted.isdisjoint(Path(name).parents) and not _LOG.search(name):
                self._send_again(name)
        for name, change in listed.items():
            stored = self._versions.get(name)
            stamp = Stamp.of(self.paths.path(name))
            is_own = stored.is_own and stored.version.author == change.version.author
            if stamp == change.stamp or (stamp, change.version) == (stored.stamp, stored.version):
                self._store(name, Stored(stamp, change.version, is_own, stored.sent_ns))
            elif is_own and stamp.kind == "file":
                self._send_again(name)
            else:
                base = stored.version if change.version.number > stored.version.number else change.base
                self.apply(change._replace(base=base), None, sender)

    def close(self) -> None:
        """Record the last changes for the next job, and remove the placeholders. The caller must not hold the lock."""
        with self.lock:
            with contextlib.suppress(OSError):
                self.collect("barrier")
            self.placeholders.close()
        self._watcher.close()
        self._remove_scratch()

    def _remove_scratch(self) -> None:
        if misplaced := list_misplaced(self.scratch):
            folder = new_aside(self._aside / "misplaced")
            folder.mkdir(parents=True)
            for path in misplaced:
                shutil.move(path, folder)
            print_line(f"Note: What the script saved beside an unfetched file is in {short_path(folder)}.")
        shutil.rmtree(self.scratch, ignore_errors=True)

    def _inspect(self, entry: os.DirEntry[str]) -> None:
        if entry.is_symlink() and is_placeholder_link(Path(entry)) and not Path(entry).exists():
            Path(entry).unlink()
        elif self._is_first and entry.name.endswith(_SOURCE_SUFFIXES):
            name = self.paths.name(Path(entry))
            if name not in self._versions.stored:
                self._sources.add(Path(entry))

    def _output_names(self) -> list[str]:
        return list(filter(self.paths.admits, self._versions.stored))

    def _send_again(self, name: str) -> None:
        if self.paths.path(name).is_file():
            self._unsent.add(name)
            self._watcher.changed.add(self.paths.path(name))

    def _version(self, name: str) -> Version:
        placeholder = self.placeholders.by_name.get(name)
        return placeholder.change.version if placeholder else self._versions.get(name).version

    def _has_changed(self, name: str) -> bool:
        """Return whether this host has changed a name since its last version."""
        path = self.paths.path(name)
        if name in self.placeholders.by_name:
            return self.placeholders.find(path) is None
        if name in self._versions.stored:
            return Stamp.of(path) != self._versions.get(name).stamp
        return path in self._watcher.changed or path in self._logs

    def _record_change(self, name: str) -> Change | None:
        path = self.paths.path(name)
        self.placeholders.adopt_if_written(name)
        had_placeholder = name in self.placeholders.by_name
        is_known = had_placeholder or name in self._versions.stored
        if is_known and not (self._has_changed(name) or name in self._unsent):
            return None
        self._unsent.discard(name)
        base = self._version(name)
        may_be_copied = self.placeholders.may_be_copied(name)
        self.placeholders.discard(name)
        stamp = Stamp.of(path)
        is_moved_away = had_placeholder and stamp.kind == "absent" and path in self._watcher.moved_away
        if is_moved_away or is_placeholder_link(path):
            self._warn(f"{name!r} was moved or copied without its contents. Look for them on the host that wrote them.")
            return None
        target = self._link_target(name)
        if (stamp.kind == "link" and not target) or (stamp.kind == "file" and not self._may_send(path)):
            return None
        stored = self._versions.get(name)
        author = base.author if stored.is_own and not had_placeholder else uuid.uuid4().hex[:16]
        version = Version(author, base.number + 1)
        self._store(name, Stored(stamp, version, True, stored.sent_ns))
        limit = MAX_RESENT_BYTES if stored.stamp.kind == "file" else MAX_SENT_BYTES
        has_contents = stamp.kind == "file" and (stamp.n_bytes <= limit or name.endswith(NATIVELY_READ))
        needs_backup = may_be_copied and stamp.kind == "absent"
        return Change(name, stamp, version, base, has_contents, target, needs_backup)

    def _may_send(self, path: Path) -> bool:
        with contextlib.suppress(OSError):
            return self._gate.admits(path)
        return False

    def _link_target(self, name: str) -> str:
        path = self.paths.path(name)
        with contextlib.suppress(OSError):
            return self.paths.name(Path(os.path.normpath(path.parent / path.readlink()))) or ""
        return ""

    def _accepts(self, change: Change) -> bool:
        path = self.paths.path(change.name)
        kinds = {Stamp.of(path).kind, change.stamp.kind} - {"absent"}
        if path in self._sources or path in self._watcher.unclosed or path.parent.resolve() != path.parent:
            return False
        if "folder" in kinds:
            return len(kinds) == 1
        if not os.path.lexists(path):
            return True
        if self._has_changed(change.name):
            return not self._is_first and change.stamp.kind != "absent"
        current = self._version(change.name)
        if change.stamp.kind == "absent" and self._versions.get(change.name).is_own and current != change.base:
            return False  # The sender has deleted another version.
        return not self._is_first or current in (change.base, Version()) or current.author == change.version.author

    def _install(self, change: Change, contents: Path | None, sender: str) -> None:
        name = change.name
        path = self.paths.path(name)
        if Stamp.of(path).kind == "file" and self._has_changed(name):
            self._store(name, Stored(Stamp.of(path), is_own=True))
        if change.stamp.kind == "folder":
            make_folder(*self.paths.locate(name))
        elif change.stamp.kind == "absent":
            if change.needs_backup:
                self._back_up(name)
            self._delete(name)
        elif change.stamp.kind == "link":
            self._keep_own(name, None)
            with receiving(*self.paths.locate(name)) as link:
                link.symlink_to(os.path.relpath(self.paths.path(change.target), path.parent))
        elif contents is not None:
            self._replace(name, contents)
        else:
            self.placeholders.add(change, sender)
            return
        self.placeholders.discard(name)
        stamp = change.stamp if change.stamp.kind == "folder" else Stamp.of(path)
        self._store(name, Stored(stamp, change.version))

    def _back_up(self, name: str) -> None:
        stored = self._versions.get(name)
        if not (stored.is_own or self._is_first) or not is_plain_file(*self.paths.locate(name)):
            return
        self._link_aside(self.paths.path(name), f"removed/version-{stored.version.number}/{name}")
        self._warn(
            "Files were removed on a host that had not fetched them. If a program has moved or copied them there, it "
            f"got no contents. They are kept in {short_path(self._aside / 'removed')} on {socket.gethostname()}."
        )

    def _delete(self, name: str) -> None:
        path = self.paths.path(name)
        if Stamp.of(path).kind == "folder":
            with contextlib.suppress(OSError):  # It may hold files that the other host has not seen.
                path.rmdir()
        elif os.path.lexists(path):
            if name not in self._versions.stored:
                self._keep_own(name, None)
            path.unlink()

    def _replace(self, name: str, contents: Path) -> None:
        with receiving(*self.paths.locate(name)) as partial:
            shutil.move(contents, partial)
            self._keep_own(name, partial)

    def _keep_own(self, name: str, replacement: Path | None) -> None:
        """Keep a file that is about to be replaced, unless it came from another host."""
        path = self.paths.path(name)
        stored = self._versions.stored.get(name)
        is_own = self._is_first if stored is None else stored.is_own or stored.stamp != Stamp.of(path)
        if not is_own or Stamp.of(path).kind != "file":
            return
        if name in self.placeholders.by_name:
            self.allow_reading(self.placeholders.by_name[name])
        if replacement is None or not _are_equal(path, replacement):
            self._keep(path, name, "own" if stored else "original")

    def _keep(self, source: Path, name: str, label: str) -> None:
        self._link_aside(source, f"{label}/{name}")
        self._report_conflict(name, f"The other version is in {short_path(self._aside / label)}")

    def _link_aside(self, source: Path, name: str) -> None:
        with receiving(self._aside, name) as partial:
            try:
                partial.hardlink_to(source)
            except OSError:
                shutil.copy2(source, partial)

    def _report_conflict(self, name: str, place: str) -> None:
        self._conflicts.add(name)
        if len(self._conflicts) <= MAX_NAMED_CONFLICTS:
            self._warn(f"Two hosts have their own versions of {name!r}. {place}.")
        else:
            self._warn(f"More files have two versions. See {ASIDE}/ in each host's run folder.")

    def _store(self, name: str, stored: Stored) -> None:
        self._versions.put(name, stored, persists=self.paths.path(name) not in self._sources)
        self._store_order(name, stored)

    def _store_order(self, name: str, stored: Stored) -> None:
        if stored.stamp.kind == "folder":
            sorted_marker(self.scratch, str(self.paths.path(name))).touch()

    def _warn(self, text: str) -> None:
        if text not in self.warnings and len(self.warnings) < MAX_WARNINGS:
            self.warnings.append(text)


def _in_order(changes: Sequence[Change]) -> list[Change]:
    """Put folders before their files, and deletions last, so that an interrupted rename loses nothing."""
    present = sorted(change for change in changes if change.stamp.kind != "absent")
    return present + sorted((change for change in changes if change.stamp.kind == "absent"), reverse=True)


def _are_equal(first: Path, second: Path) -> bool:
    filecmp.clear_cache()
    return Stamp.of(second).kind == "file" and filecmp.cmp(first, second, shallow=False)
