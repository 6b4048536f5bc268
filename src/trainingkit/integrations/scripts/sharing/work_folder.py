"""Bring the folder in which a joining host runs a script up to date, file by file.

The shared paths may hold the script's checkpoints, which appear, change and disappear between two starts. A joining
host must see the same checkpoints as the first one, and still keep the files that only its own ranks have added to
them, such as their random states. A file is deleted only if it was received and has not changed since. Anything else
that is in the way moves to a new folder in RUN/aside.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import shutil
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import resolve_all, short_path
from trainingkit.core.gate import TRAINER_ARGUMENTS, Gate
from trainingkit.core.logging import print_line
from trainingkit.core.received_files import is_plain_file, make_folder, new_aside, receiving, require_inside, set_aside
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ProgressEstimator, ignore_status
from trainingkit.core.units import format_names
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.exchange import JoinedExchange
from trainingkit.integrations.scripts.sharing.joined_copy import JoinedCopy, find_undelivered
from trainingkit.integrations.scripts.sharing.local_copy import LOG
from trainingkit.integrations.scripts.sharing.old_checkpoints import CHECKPOINT_SUFFIXES
from trainingkit.integrations.scripts.sharing.placeholders import is_placeholder_link
from trainingkit.integrations.scripts.sharing.rollback import has_number, set_incomplete_aside
from trainingkit.integrations.scripts.sharing.same_program import add_positions, positions_file, read_positions
from trainingkit.integrations.scripts.sharing.script_files import combine_digests, digest_file, list_files
from trainingkit.integrations.scripts.sharing.sent_files import PROJECT
from trainingkit.launch.json_files import read_report, write_report
from trainingkit.launch.sharing.shared_data import Download, FileEntry, cached_file, file_cache
from trainingkit.launch.sharing.versions import Manifest, Stamp, Stored
from trainingkit.recovery.journal.rollback import ASIDE

MIN_LINKED_BYTES = 1 << 20
"""Runs share the disk space of files of at least this size. Scripts may rewrite smaller ones, and checkpoints."""
_RECEIVED = "received.json"
_CACHED = "cached.json"
_PER_RANK_NAME = re.compile(r"rank|rng|random", re.IGNORECASE)


class WorkFolder:
    """One update of `run.work` to the files of an offer."""

    def __init__(self, run: RunFolder, offer: JobOffer) -> None:
        assert offer.script is not None
        self._run = run
        self._root = run.work
        self._cache = file_cache()
        self._offer = offer
        self._script = offer.script
        self._aside = new_aside(run.root / ASIDE)
        self._record = run.root / _RECEIVED
        self._received_ns = read_report(dict[str, int], self._record) or {}
        self._files: dict[str, FileEntry] = {}
        self._local_copies: dict[str, Path] = {}
        self._project_files: list[str] = []
        self._positions = {} if offer.exchange else read_positions(self._root)
        self._manifest = Manifest(run)
        self._undelivered = find_undelivered(run, self._received_ns) if offer.exchange else set()

    def update(self, download: Download | None) -> list[str]:
        """Fetch the files that this host lacks, put them in place, and return the names of those under `PROJECT`.

        Raises:
            ConfigError: If the files are not those that the offer has announced. Nothing has changed then.
        """
        layout = self._script.layout
        folders = {layout.subfolder, *layout.folders, *layout.import_roots.values()} - {"."}
        require_inside([*self._script.digests, *self._offer.shared, *folders])
        with self._run.written():
            self._withdraw_undelivered()
            remote = [part for part in self._script.digests if not self._find_locally(part) or self._needs_order(part)]
        if layout.project_files:
            remote = [*self._script.digests, PROJECT]
        elif self._offer.exchange:
            remote = list(self._script.digests)
        if remote:
            if download is None or self._offer.data is None:
                raise _wrong_digest(remote[0])
            download.fetch_files(self._offer.data.address, remote, self._choose_downloads)
        display = download.display() if download else contextlib.nullcontext(ignore_status)
        with display as show, self._run.written():
            self._install(ProgressEstimator(show))
        if self._aside.exists():
            print_line(f"Note: This host's own files in the shared paths were moved to {short_path(self._aside)}.")
        return self._project_files

    def _withdraw_undelivered(self) -> None:
        """Set aside the last start's undelivered files, if the first host has continued without them."""
        if self._offer.exchange is None or self._offer.exchange.last_start == self._manifest.last_start:
            return
        for name in self._undelivered:
            is_shard = self._manifest.last_start and has_number(name) and not LOG.search(name)
            if not is_shard and is_plain_file(self._root, name):
                set_aside(self._root, name, self._aside)
        set_incomplete_aside(self._run, {name: self._root / name for name in self._undelivered})
        for name in sorted(self._undelivered, reverse=True):
            with contextlib.suppress(OSError):
                (self._root / name).rmdir()
        self._undelivered.clear()

    def _find_locally(self, part: str) -> bool:
        """Return whether the run or the current folder has an equal copy of a shared path, and note its files."""
        for path in (self._root / part, Path(os.path.relpath(part, self._script.layout.subfolder))):
            files = [file for file in list_files(path) if file.path.name != TRAINER_ARGUMENTS]
            sources = {"" if file.path == path else file.name: file.path for file in files}
            entries = [FileEntry.of(name, source, digest_file(source)) for name, source in sources.items()]
            if self._has_announced_digest(part, entries):
                names = [_join(part, name) for name in sources]
                self._files.update(zip(names, entries, strict=True))
                self._local_copies.update(zip(names, resolve_all(sources.values()), strict=True))
                return True
        return False

    def _needs_order(self, part: str) -> bool:
        """Return whether a folder's listing is needed although its files are here."""
        return part not in self._files and (part in self._offer.shared or part not in self._positions)

    def _has_announced_digest(self, part: str, entries: Collection[FileEntry]) -> bool:
        return combine_digests({entry.name: entry.sha256 for entry in entries}) == self._script.digests[part]

    def _choose_downloads(self, listing: Mapping[str, list[FileEntry]]) -> set[str]:
        for part, entries in listing.items():
            if part == PROJECT:
                self._project_files = [entry.name for entry in entries]
                require_inside(self._project_files)
            elif not self._has_announced_digest(part, entries):
                raise _wrong_digest(part)
            self._files |= {_join(part, entry.name): entry for entry in entries}
        return {
            self._files[name].sha256
            for name in self._files
            if name not in self._local_copies and self._is_outdated(name)
        }

    def _is_outdated(self, name: str) -> bool:
        if not is_plain_file(self._root, name):
            return True
        return name not in self._undelivered and digest_file(f"{self._root}/{name}") != self._files[name].sha256

    def _install(self, progress: ProgressEstimator) -> None:
        self._root.mkdir(parents=True, exist_ok=True)
        for name, output in list(self._manifest.items()):
            if name in self._undelivered:
                self._received_ns.pop(name, None)
            elif output.stamp.kind == "file" and (name in self._files or self._is_shared(name)):
                self._received_ns[name] = output.stamp.modified_ns
                self._manifest.put(name, Stored())
            elif name in self._files and output.stamp.kind == "link" and (self._root / name).is_symlink():
                (self._root / name).unlink()
                self._manifest.put(name, Stored())
        outdated = list(filter(self._is_outdated, self._files))
        withdrawn = [name for name in self._received_ns if name not in self._files and self._is_as_received(name)]
        replaced = filter(self._is_as_received, outdated)
        superseded = {digest_file(self._root / name) for name in (*withdrawn, *replaced) if self._is_shared(name)}
        for name in withdrawn:
            (self._root / name).unlink()
            _remove_empty_parents(self._root, name)
        self._clear_own_files()
        uses = Counter(entry.sha256 for entry in self._files.values())
        for index, name in enumerate(outdated):
            progress("Putting the files in place", index / len(outdated))
            self._place(name, is_unique=uses[self._files[name].sha256] == 1)
        layout = self._script.layout
        for name in (layout.subfolder, *layout.folders, *filter(self._offer.shared.get, self._offer.shared)):
            make_folder(self._root, name, aside=self._aside)
        received = {*outdated, *filter(self._is_as_received, self._files)}
        if self._offer.exchange:
            received = self._files.keys() - self._undelivered
        write_report(self._record, {name: self._read_modified_ns(name) for name in received})
        add_positions(self._positions, {name: entry.position for name, entry in self._files.items()}, layout.folders)
        write_report(positions_file(self._root), self._positions)
        if self._offer.exchange:  # The job may have replaced or deleted the files of the last download.
            superseded.update(read_report(list[str], self._run.root / _CACHED) or ())
            write_report(self._run.root / _CACHED, [self._files[name].sha256 for name in self._files])
        for digest in superseded - uses.keys():  # Otherwise the cache would keep every checkpoint.
            cached_file(digest).unlink(missing_ok=True)

    def _is_as_received(self, name: str) -> bool:
        is_present = name in self._received_ns and is_plain_file(self._root, name)
        return is_present and self._read_modified_ns(name) == self._received_ns[name]

    def _read_modified_ns(self, name: str) -> int:
        return os.lstat(f"{self._root}/{name}").st_mtime_ns

    def _is_shared(self, name: str) -> bool:
        return any(map(Path(name).is_relative_to, self._offer.shared))

    def _clear_own_files(self) -> None:
        """Set aside what only this host has in the shared paths, unless it completes an offered checkpoint."""
        innermost = map(Path, {name.rpartition("/")[0] for name in self._files})
        folders = {str(parent) for folder in innermost for parent in (folder, *folder.parents)}
        folders.update(self._script.layout.folders)
        for part in {*self._script.digests, *self._offer.shared}:
            for file in list_files(self._root / part):
                name = "/".join(file.path.parts[len(self._root.parts) :])
                is_own = name not in self._files and name not in self._undelivered and is_plain_file(self._root, name)
                if is_own and not self._completes_checkpoint(name, folders):
                    set_aside(self._root, name, self._aside)
            _remove_empty_folders(self._root.resolve() / part)

    def _completes_checkpoint(self, name: str, folders: Collection[str]) -> bool:
        """Return whether a file is in a received folder. Directly in a shared one, it may be a newer checkpoint."""
        parent, _, file_name = name.rpartition("/")
        if parent not in folders or not self._is_shared(parent):
            return False
        return parent not in self._offer.shared or _PER_RANK_NAME.search(file_name) is not None

    def _place(self, name: str, *, is_unique: bool) -> None:
        entry = self._files[name]
        stamp = Stamp("file", entry.n_bytes, entry.modified_ns, entry.is_executable)
        source = self._local_copies.get(name) or self._cache / entry.sha256
        is_large_input = entry.n_bytes >= MIN_LINKED_BYTES and not name.endswith(CHECKPOINT_SUFFIXES)
        may_link = source.stat().st_nlink == 1 or (is_unique and is_large_input)
        may_link &= name not in self._local_copies
        if may_link and self._link_new_file(name, source, stamp):
            return
        is_replaceable = self._is_as_received(name) or is_placeholder_link(self._root / name)
        with receiving(self._root, name, aside=None if is_replaceable else self._aside) as partial:
            if may_link:
                with contextlib.suppress(OSError):
                    partial.hardlink_to(source)
            if not partial.exists():
                shutil.copyfile(source, partial)
            stamp.apply_to(partial)

    def _link_new_file(self, name: str, source: Path, stamp: Stamp) -> bool:
        """Try to link a cached file to an unused name. That is atomic, so it needs no temporary name."""
        require_inside([name])
        make_folder(self._root, name.rpartition("/")[0], aside=self._aside)
        with contextlib.suppress(OSError):
            stamp.apply_to(source)
            os.link(source, f"{self._root}/{name}")
            return True
        return False


def join_exchange(run: RunFolder, offer: JobOffer, ip: str, download: Download | None) -> JoinedExchange | None:
    """Start watching the shared paths in an updated working folder, if the job has any."""
    if offer.exchange is None:
        return None
    require_inside(offer.exchange.roots.keys() - {PROJECT})
    roots = {name: run.work.resolve() / name for name in offer.exchange.roots}
    max_bytes = download.max_bytes if download else math.inf
    received = read_report(dict[str, int], run.root / _RECEIVED) or {}
    folders = offer.script.layout.folders if offer.script else ()
    if offer.shared:
        names = format_names([repr(short_path(run.work / name)) for name in offer.shared], 5)
        print_line(f"Note: Every file that appears in {names} is sent to the other hosts.")
    with run.written():
        shown = {name: Stamp.of(run.work / name) for name in (*received, *folders)}
        copy = JoinedCopy(run, roots, Gate(), shown, offer.shared.keys())
    return JoinedExchange(copy, ip, offer.exchange, max_bytes)


def _join(part: str, name: str) -> str:
    if not name:
        return part
    return name if part == PROJECT else f"{part}/{name}"


def _wrong_digest(part: str) -> ConfigError:
    return ConfigError(
        f"The other host has not sent {part!r} with the digest that it has announced.",
        next_step="Start its command again, and join again.",
    )


def _remove_empty_parents(root: Path, name: str) -> None:
    with contextlib.suppress(OSError):
        for parent in Path(name).parents[:-1]:
            (root / parent).rmdir()


def _remove_empty_folders(root: Path) -> None:
    if root.resolve() != root:
        return
    for folder, _, _ in os.walk(root, topdown=False):
        with contextlib.suppress(OSError):
            Path(folder).rmdir()
