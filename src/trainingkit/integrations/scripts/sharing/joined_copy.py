"""A joining host's copy of the shared paths. It proposes its changes to the first host, and follows that one."""

from __future__ import annotations

import os
import shutil
import uuid
from collections.abc import Collection, Mapping
from pathlib import Path

from trainingkit.cluster.network import Address
from trainingkit.core.gate import Gate
from trainingkit.core.received_files import make_folder, new_aside
from trainingkit.core.run_files import note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.sharing.claims import read_claimed
from trainingkit.integrations.scripts.sharing.local_copy import (
    CHECKPOINTS,
    LOG,
    NATIVELY_READ,
    LocalCopy,
    Moment,
    in_order,
)
from trainingkit.integrations.scripts.sharing.placeholders import is_placeholder_link
from trainingkit.launch.sharing.versions import APPENDED_INPUT, SMALL_BYTES, Change, Manifest, Stamp, Stored

WITHHELD_WARNING = (
    "A joining host keeps files that the script itself has not written. If they are the output of a command or of "
    "native code, name their folder with --share."
)


def find_undelivered(run: RunFolder, received: Collection[str]) -> set[str]:
    """Return the names that the last start has written on a joining host, and that the first host may lack."""
    manifest = Manifest(run)
    work = run.work.resolve()
    claimed = {str(path.relative_to(work)) for path in read_claimed(run) if path.is_relative_to(work)}
    names = manifest.keys() | claimed.difference(received)
    reachable = (name for name in names if (work / name).parent.resolve() == (work / name).parent)
    stamps = {name: Stamp.of(work / name) for name in reachable if not is_placeholder_link(work / name)}
    present = (name for name, stamp in stamps.items() if stamp.kind != "absent")
    return {name for name in present if manifest[name].is_own or stamps[name] != manifest[name].stamp}


class JoinedCopy(LocalCopy):
    """A copy in RUN/work."""

    def __init__(
        self, run: RunFolder, roots: Mapping[str, Path], gate: Gate, shown: Mapping[str, Stamp], named: Collection[str]
    ) -> None:
        claimed = read_claimed(run)
        undelivered = find_undelivered(run, shown)
        super().__init__(run, roots, gate, shown, named)
        self._due: set[str] = set()
        self._unsettled = set(filter(self.paths.admits, undelivered))
        self._proposed: dict[str, Change] = {}
        self._noted_at: dict[str, int] = {}
        for path in map(self.paths.path, self._unsettled):
            self._claim_again(path, claimed.get(path))
        for name in filter(self.paths.admits, self.manifest.outputs - undelivered):
            if self._stamp(name) != self.manifest[name].stamp:
                self.manifest.put(name, Stored(self._stamp(name)))

    def collect(self, moment: Moment) -> bool:
        """Find the changes to propose, and return whether there are any."""
        self.poll()
        changed = filter(self._has_changed, self._take_due(moment))
        self._due.update(name for name in changed if not self._withhold_if_private(name))
        if moment != "background" and self._announce_withheld():  # The other hosts' users get no names.
            self._warn(WITHHELD_WARNING)
        if moment == "background":  # A file that keeps growing would never arrive.
            growing = (name for name in self._due if self.manifest[name].is_own)
            self._unsettled.update(name for name in growing if self.holds(name, self.manifest[name]))
            self._due -= self._unsettled
        else:
            self._due |= {name for name in self._unsettled if moment == "end" or not LOG.search(name)}
        for name in self._due - self.manifest.outputs:  # After a kill, the next start must know the input's size.
            self.manifest.put(name, self.manifest[name])
        return bool(self._due)

    def propose(self) -> list[Change]:
        """Describe the changes that `collect` has found."""
        self.poll()
        self._proposed.clear()
        names = [name for name in self._due if name in self._unsettled or self._has_changed(name)]
        for change in filter(self._may_send, map(self._describe, names)):
            is_sent = change.stamp.n_bytes <= SMALL_BYTES or change.mode == "append"
            has_contents = change.stamp.kind == "file" and (is_sent or change.name.endswith(NATIVELY_READ))
            self._proposed[change.name] = change._replace(offset=change.offset or 0) if has_contents else change
            self.claims.rewritten.discard(self.paths.path(change.name))
        self._unsettled -= self._due
        self._due.clear()
        return in_order(list(self._proposed.values()))

    def find_passed(self) -> int:
        """Return the clock before which all checkpoints are closed. A thread may save while training continues."""
        self.poll()
        saving = [path for path in self._watcher.unclosed if path.name.endswith(CHECKPOINTS)]
        return min([self.claims.clock, *filter(None, map(self.claims.find_clock, saving))])

    def is_needed(self, name: str, clock: int) -> bool:
        """Return whether the first host has yet to receive a file of an earlier checkpoint."""
        path = self.paths.path(name)
        if not self.plain_path(name) or not self._has_changed(name):
            return self.manifest[name].is_own and self._noted_at.get(name, clock) < clock
        written_at = self.claims.find_clock(path)
        is_large = Stamp.of(path).n_bytes > SMALL_BYTES
        return is_large and written_at is not None and written_at < clock and name not in self._unsettled

    def confirm_delivery(self, name: str, version: str) -> None:
        """Note that the first host has fetched a file."""
        if self.manifest[name].is_own and self.manifest[name].version == version:
            self._store(name, self.manifest[name]._replace(is_own=False))

    def drop_unlisted(self, listed: Collection[str], first: Address) -> None:
        """Delete the outputs of earlier jobs that the first host no longer has."""
        for name in sorted(self.manifest.outputs.difference(listed, self._unsettled), reverse=True):
            self.apply(Change(name, Stamp(), ""), None, first)
            if self.paths.admits(name) and self._stamp(name).kind == "folder":
                self.manifest[name] = Stored(Stamp("folder"))

    def apply(self, change: Change, contents: Path | None, first: Address) -> None:
        """Follow the first host. A name that this host has changed meanwhile is settled by its next proposal."""
        name = change.name
        if not self._admits(change):
            return
        self.poll()
        path = self.paths.path(name)
        if change.answer and not self._take_answer(change, self._proposed.pop(name), contents):
            return
        is_pending = name in self._due or path in self._watcher.changed or path in self._logs
        is_pending = is_pending and self._may_leave(name)
        if contents is None and self._has_already(change):
            self._unsettled.discard(name)
            self._store(name, Stored(change.stamp, change.version, digest=change.digest))
        elif name in self._unsettled or ((is_pending or path in self.claims.mapped) and self._has_changed(name)):
            self._unsettled.add(name)
        elif name not in self.remote and change.version and not change.differs_from(self.manifest[name]):
            return
        elif contents is not None and self._is_continued_by(change):
            self._splice(change, contents)
        elif path not in self._watcher.unclosed or path in self.claims.mapped:
            self._clear_way(change)
            self._install(change, contents, first)

    def close(self) -> None:
        """Record what is undelivered for the next start."""
        with self.lock:
            self.collect("end")
            for path in map(self.paths.path, self._due | self._proposed.keys()):
                self._claim_again(path, self.claims.modes.get(path))
        super().close()

    def _claim_again(self, path: Path, mode: str | None) -> None:
        if Stamp.of(path).kind == "folder":
            self.claims.add("mkdir", path)
        else:
            self.claims.add("append" if mode == "append" else "write", path)

    def _take_answer(self, answer: Change, own: Change, contents: Path | None) -> bool:
        """Record what has become of a proposal, and return whether the first host's version must replace it."""
        name = own.name
        if answer.answer == "deferred":
            self._unsettled.add(name)
            if own.mode == "write":
                self.claims.rewritten.add(self.paths.path(name))
            return False
        is_own = own.stamp.kind == "file" and (answer.answer == "noted" or answer.needs_backup)
        version = answer.version if answer.answer == "taken" else own.version
        if answer.answer in ("merged", "refused") and version == answer.version:  # Both hosts have extended it.
            version = uuid.uuid4().hex
        self._store(name, Stored(own.stamp, version, is_own, own.digest, own.bases[-1]))
        self._noted_at[name] = own.clock
        if answer.answer == "merged" and contents is not None and self.holds(name, own):
            self._splice(answer, contents)
            return False
        return answer.answer in ("merged", "refused")

    def _has_already(self, change: Change) -> bool:
        """Return whether a name needs no update. Files are compared only at the start."""
        if change.stamp.kind == "link" or (change.stamp.kind == "file" and (change.bases or change.answer)):
            return False
        has_own_rows = (
            change.name in self._unsettled and self.claims.modes.get(self.paths.path(change.name)) == "append"
        )
        if has_own_rows or self._stamp(change.name) != change.stamp:
            return False
        return not change.digest or self._digest(change.name, change.stamp) == change.digest

    def _is_continued_by(self, change: Change) -> bool:
        """Return whether a change adds to a file, or replaces one to which the script may still append."""
        stored = self.manifest[change.name]
        if not self.plain_path(change.name):
            return False
        if change.offset == 0:
            return self.claims.modes.get(self.paths.path(change.name)) == "append" and not stored.is_own
        return (stored.version or APPENDED_INPUT, stored.stamp.n_bytes) == (change.version, change.offset)

    def _splice(self, change: Change, contents: Path) -> None:
        """Replace the end of a file in place. What the script appends meanwhile stays behind the new bytes."""
        path = self.paths.path(change.name)
        old_end = self.manifest[change.name].stamp.n_bytes
        growth = change.stamp.n_bytes - old_end
        received = contents.read_bytes()
        with open(path, "ab") as appender, open(path, "r+b") as file:
            room = appender.write(received[len(received) - growth :])
            appender.flush()
            appended = os.pread(file.fileno(), max(0, appender.tell() - room - old_end), old_end)
            file.seek(change.offset or 0)
            file.write(received + appended)
            if growth < 0:
                file.truncate()
        note_written(self._run, [path])
        stamp = Stamp.of(path)._replace(n_bytes=change.stamp.n_bytes)
        self._store(change.name, Stored(stamp, change.version, digest=self._digest(change.name, stamp)))

    def _may_leave(self, name: str) -> bool:
        """Also withhold a received input that the script has not changed itself, because this host's user has."""
        stored = self.manifest[name]
        if stored.stamp.kind == "file" and not stored.version and self.plain_path(name):
            return self._is_named(name) or self._is_from_job(name)
        return super()._may_leave(name)

    def _clear_way(self, change: Change) -> None:
        """Keep what only this host has at a name, before the first host's version replaces it."""
        name = change.name
        path = self.paths.path(name)
        stored = self.manifest[name]
        if self.plain_path(name) and (stored.is_own or stored.stamp.kind == "absent" or name in self._withheld):
            self._keep(path, name, f"removed/{stored.version or 0}" if change.stamp.kind == "absent" else "own")
        elif self._stamp(name).kind == "folder" and change.stamp.kind in ("file", "link") and any(path.iterdir()):
            folder = new_aside(self._aside)
            folder.mkdir(parents=True)
            shutil.move(path, folder)
        if change.stamp.kind != "absent":
            base, relative = self.paths.locate(name)
            make_folder(base, relative.rpartition("/")[0], aside=new_aside(self._aside))
