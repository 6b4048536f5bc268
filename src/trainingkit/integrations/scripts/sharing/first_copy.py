"""The first host's copy of the shared paths. It decides what leaves the user's folder, and what may enter it."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

from trainingkit.cluster.network import Address
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names
from trainingkit.integrations.scripts.sharing.claims import read_claimed
from trainingkit.integrations.scripts.sharing.local_copy import CHECKPOINTS, LOG, NATIVELY_READ, LocalCopy, Moment
from trainingkit.integrations.scripts.sharing.paths import SharedPaths
from trainingkit.integrations.scripts.sharing.rollback import FIRST_HOST, History, has_number
from trainingkit.launch.sharing.versions import APPENDED_INPUT, SMALL_BYTES, Change, Manifest, Stamp, Stored

SOURCE_SUFFIXES = (".py", ".ipynb", ".sh", ".yaml", ".yml", ".toml", ".cfg", ".ini", ".c", ".cpp", ".cu", ".h", ".md")
MAX_SENT_CHECKPOINT_BYTES = 32_000
"""Often only rank 0 uses a checkpoint, and its loaders fetch it. A barrier therefore waits for no larger one."""
MAX_SENT_PICKLE_BYTES = 1 << 20
"""A pickle or an archive with any name counts as a checkpoint if it is larger than this, or is saved again."""
_PICKLE_START = re.compile(rb"\x80[\x02-\x05]|PK\x03\x04")


class FirstCopy(LocalCopy):
    """The original of the shared paths.

    Args:
        tracked: The files that git tracks. Like other sources, no joining host may change them.
        audience: A digest of the job and its invitation. After it has changed, only listed outputs are offered.

    Attributes:
        unsent: The changes that the other hosts have yet to learn of, by name.
    """

    def __init__(
        self,
        run: RunFolder,
        roots: Mapping[str, Path],
        gate: Gate,
        shown: Mapping[str, Stamp],
        *,
        named: Collection[str] = (),
        tracked: Collection[Path] = (),
        audience: str = "",
    ) -> None:
        self.unsent: dict[str, Change] = {}
        self._sources = set(tracked)
        claimed = read_claimed(run)
        if not Manifest(run).is_for(audience):
            claimed.clear()
            _retire_outputs(run, roots, shown, named, audience)
        super().__init__(run, roots, gate, shown, named)
        self.history = History(run, self.manifest)
        with self.lock:
            self._catch_up(claimed)

    def collect(self, moment: Moment) -> None:
        """Give each changed file that may leave this host a new version."""
        self.poll()
        self.history.log.append()
        for name in self._take_due(moment):
            self._record(name)
        if moment != "background":
            self._announce_withheld()

    def recheck(self, names: Collection[str]) -> None:
        """Look at shown names that may have changed before they were watched."""
        with self.lock:
            self._watcher.changed.update(map(self.paths.path, filter(self.paths.admits, names)))

    def current(self, name: str, known: Change | None = None) -> Change:
        """Describe a name for a host that has the `known` version, with contents if a barrier should wait for them."""
        stored = self.manifest[name]
        change = self.unsent.get(name) or Change(name, stored.stamp, stored.version)
        change = change._replace(digest=stored.digest, target=self._link_target(name), offset=None)
        if stored.stamp.kind != "file" or name in self.remote:
            return change
        offset = known.stamp.n_bytes if known and known.version == stored.version else 0
        limit = MAX_SENT_CHECKPOINT_BYTES if self._is_checkpoint(change) else SMALL_BYTES
        if 0 <= stored.stamp.n_bytes - offset <= limit or name.endswith(NATIVELY_READ):
            return change._replace(offset=offset)
        return change

    def mark_sent(self, sent: Mapping[str, Change]) -> None:
        """Remove changes from `unsent`, unless newer ones have replaced them."""
        self.unsent = {name: change for name, change in self.unsent.items() if change is not sent.get(name)}

    def prepare(self, action: str, names: list[str], clock: int) -> None:
        """Keep what the script is about to overwrite, replace, move or delete."""
        self.poll()
        for name in names:
            self._record(name)
            stamp = self.manifest[name].stamp
            has_room = shutil.disk_usage(self.scratch).free > 2 * stamp.n_bytes  # The next checkpoint matters more.
            if self.history.may_need(name) and stamp.kind != "absent" and has_room:
                self.history.keep(clock, name, self.paths.path(name), frees_name=action == "overwrite")
                if action in ("overwrite", "replace") and not LOG.search(name):
                    self.history.note(clock, name, self.paths.path(name), FIRST_HOST)
            self.expect_change(name, action)

    def resolve_proposal(self, change: Change, contents: Path | None, sender: Address, moment: Moment) -> Change:
        """Apply a joining host's change unless it conflicts with this host's file, and return the answer.

        Raises:
            OSError: If two hosts have changed parts of one file, so that neither version is right.
        """
        name = change.name
        if not self._admits(change):
            return change._replace(answer="noted", offset=None)
        self.poll()
        self._record(name)
        is_addition = change.offset is not None and (change.offset or change.mode == "append")
        is_held_open = change.mode in ("update", "native") and self.paths.path(name) in self.claims.mapped
        if contents is None and (is_addition or (is_held_open and moment == "background")):
            return change._replace(answer="deferred", offset=None)
        with contextlib.suppress(FileExistsError, FileNotFoundError, IsADirectoryError):  # The script was faster.
            if contents is not None and self._can_append(change):
                return self._append(change, contents)
            if self._accepts(change):
                self._take(change, contents, sender)
                return change._replace(answer="noted" if name in self.remote else "taken", offset=None)
        if moment == "background":
            return change._replace(answer="deferred", offset=None)
        return self._refuse(change, contents, sender)

    def close(self) -> None:
        """Record the last changes, and leave only whole checkpoints."""
        with self.lock:
            self.collect("end")
            self.history.roll_back()
            self.claims.clear()
        super().close()

    def _inspect(self, entry: os.DirEntry[str]) -> None:
        super()._inspect(entry)
        if entry.name.endswith(SOURCE_SUFFIXES):
            name = self.paths.name(Path(entry))
            if name not in self.manifest.outputs and name not in self.manifest.retired:
                self._sources.add(Path(entry))

    def _catch_up(self, claimed: Mapping[Path, str]) -> None:
        """Record what has changed since the last start, and since the files were shown."""
        for path, kind in claimed.items():  # The last launcher was killed.
            self.claims.add(kind, path)
        self.poll()
        outputs = set(filter(self.paths.admits, self.manifest.outputs))
        for name in outputs:
            stored = self.manifest[name]
            self._store(name, stored._replace(is_own=False), is_output=False)
            if stored.stamp.kind == "file" and not self.paths.path(name).exists():
                self.manifest.record_start("cleared")
        changed = {name for name in outputs if self._stamp(name) != self.manifest[name].stamp}
        for name in sorted(changed.union(filter(None, map(self.paths.name, claimed)))):
            self._record(name)
        self.history.release(1)

    def _record(self, name: str) -> None:
        path = self.paths.path(name)
        if not self._has_changed(name) or self._withhold_if_private(name):
            return
        is_known = self.manifest[name].stamp.kind != "absent"
        is_from_job = self._is_from_job(name)
        is_output = is_from_job or (is_known and name in self.manifest.outputs)
        change = self._describe(name)
        self.claims.rewritten.discard(path)
        if not (self._is_checkpoint(change) or self._may_send(change)):  # A checkpoint is searched when it is fetched.
            if not is_known:
                return
            change = Change(name, Stamp(), change.version)  # The other hosts must not keep an older version.
        is_saved = change.stamp.kind in ("file", "link") and change.mode != "append" and change.offset is None
        if is_saved and is_from_job and not LOG.search(name):
            self.history.note(change.clock, name, path, FIRST_HOST)
        self._store(name, Stored(change.stamp, change.version, digest=change.digest), is_output=is_output)
        self.unsent[name] = change

    def _is_checkpoint(self, change: Change) -> bool:
        """Return whether a file is a checkpoint that is sent only on request."""
        if change.stamp.n_bytes <= MAX_SENT_CHECKPOINT_BYTES:
            return False
        if change.name.endswith(CHECKPOINTS):
            return True
        if change.base_bytes or change.stamp.n_bytes > MAX_SENT_PICKLE_BYTES:
            with contextlib.suppress(OSError), open(self.paths.path(change.name), "rb") as file:
                return change.mode == "write" and _PICKLE_START.match(file.read(4)) is not None
        return False

    def _is_private(self, name: str) -> bool:
        return self.manifest[name].stamp.kind == "absent" and self._stamp(name).kind in ("file", "link")

    def _is_retired(self, name: str) -> bool:
        """Return whether a file is an unchanged output of another job. This job may replace it."""
        return self.manifest.retired.get(name) == self._stamp(name)

    def _is_current(self, change: Change) -> bool:
        """Return whether a change has started from this host's version."""
        stored = self.manifest[change.name]
        has_grown = stored.stamp.kind == "file" and len(change.bases) == 1 and stored.stamp.n_bytes != change.base_bytes
        return stored.version in change.bases and not has_grown

    def _can_append(self, change: Change) -> bool:
        name = change.name
        if self._is_private(name) or self.paths.path(name) in self._sources or not self.plain_path(name):
            return False
        is_written_here = self.paths.path(name) in self._watcher.unclosed
        if change.mode == "append":
            return not is_written_here or self.claims.modes.get(self.paths.path(name)) != "write"
        return bool(change.offset) and self._is_current(change)

    def _append(self, change: Change, contents: Path) -> Change:
        name = change.name
        path = self.paths.path(name)
        version = self.manifest[name].version or APPENDED_INPUT
        with open(path, "ab") as file:
            file.write(contents.read_bytes())  # One write, because the script may be appending too.
        stamp = Stamp.of(path)
        self._store(name, Stored(stamp, version, digest=self._digest(name, stamp)))
        self.unsent[name] = Change(name, stamp, version)
        if (version, stamp.n_bytes) == (change.version, change.stamp.n_bytes):
            return change._replace(answer="taken", offset=None)
        return self.current(name)._replace(answer="merged", offset=change.offset if version == change.version else 0)

    def _accepts(self, change: Change) -> bool:
        path = self.paths.path(change.name)
        present = self._stamp(change.name).kind
        if path in self._sources or path in self._watcher.unclosed or change.offset:
            return False
        if os.path.realpath(path.parent) != str(path.parent):
            return change.stamp.kind == "absent"
        if present == "folder":
            return change.stamp.kind == "folder" or not any(path.iterdir())
        if self._is_private(change.name):  # An earlier run without TrainingKit may have left this rank's shard.
            is_replaced = change.mode != "append" and self._is_retired(change.name)
            return change.stamp.kind == "file" and (is_replaced or has_number(change.name))
        return present == "absent" or self._is_current(change)

    def _take(self, change: Change, contents: Path | None, sender: Address) -> None:
        name = change.name
        path = self.paths.path(name)
        is_output = self._is_retired(name) if self._is_private(name) else name in self.manifest.outputs
        if self.plain_path(name) and (change.needs_backup or not is_output):
            self._keep(path, name, f"removed/{change.version}", winner=contents)
        if self._stamp(name).kind != "absent":
            self.history.keep(change.clock, name, path)
        if change.stamp.kind in ("file", "link") and change.mode != "append" and not LOG.search(name):
            self.history.note(change.clock, name, path, str(sender))
        self._install(change, contents, sender)
        self.unsent[name] = change._replace(stamp=self.manifest[name].stamp)

    def _refuse(self, change: Change, contents: Path | None, sender: Address) -> Change:
        name = change.name
        path = self.paths.path(name)
        stored = self.manifest[name]
        is_equal = (stored.stamp.n_bytes, stored.digest) == (change.stamp.n_bytes, change.digest)
        if is_equal and change.stamp.kind == stored.stamp.kind and change.stamp.n_bytes <= SMALL_BYTES:
            return change._replace(answer="taken", version=stored.version, offset=None)
        if contents is not None:
            label = f"from-{sender.host}/{'latest' if name.endswith(CHECKPOINTS) else change.version}"
            if change.offset and (self._aside / label / name).exists():
                with open(contents, "rb") as source, open(self._aside / label / name, "ab") as file:
                    shutil.copyfileobj(source, file)
            else:
                self._keep(contents, name, label, winner=self.plain_path(name))
        if change.mode == "update" and change.base_bytes and not is_equal and path not in self._sources:
            raise OSError(f"Several hosts have changed parts of {name!r}. Let each rank write a file of its own.")
        if stored.stamp.kind == "absent" and not change.offset:
            self._warn(f"{name!r} or its folder is not shared, so the hosts' versions differ. Name it with --share.")
        if stored.stamp.kind == "absent" and (self._is_private(name) or not change.offset):
            return change._replace(answer="noted", offset=None)
        return self.current(name)._replace(answer="refused", needs_backup=contents is None)


def _retire_outputs(
    run: RunFolder, roots: Mapping[str, Path], shown: Collection[str], named: Collection[str], audience: str
) -> None:
    """Stop offering the outputs of earlier jobs that this one does not list, and say so."""

    def is_listed(name: str) -> bool:
        return name in shown or any(map(Path(name).is_relative_to, named))

    retired = Manifest(run).retire(audience, is_listed)
    paths = SharedPaths(roots, retired)
    files = [name for name, stamp in retired.items() if stamp.kind == "file" and paths.admits(name)]
    places = {name.partition("/")[0] for name in files if paths.path(name).exists()}
    if places:
        print_line(
            f"Note: What earlier jobs have written to {format_names(sorted(map(repr, places)), 5)} is not sent. "
            "If the script resumes from it, name it with --share."
        )
