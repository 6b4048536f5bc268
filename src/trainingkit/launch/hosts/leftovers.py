"""Record what `join` puts on this machine, so that `trainingkit clean` deletes that and nothing else.

The run folder may be one of the user's own, and downloads are shared between runs. A file is therefore deleted only if
the run is known to have written it (`core.run_files`), it was not there before `join`, and it has not changed since.
The record of the last two is in the user's cache, where nothing that the run sends can reach it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import stat
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from trainingkit.core import run_index
from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import cache_folder, short_path
from trainingkit.core.received_files import partial_path
from trainingkit.core.run_files import Stamp, delete_entries, has_own_name, list_entries, read_ledger, stamp_of
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.invitations import saved_path
from trainingkit.launch.json_files import read_report, write_report
from trainingkit.launch.sharing.versions import Manifest
from trainingkit.launch.sharing.versions import Stamp as FileStamp

_UPDATED_LATER = ("output.log", "report.html")
"""The command's last lines, and `trainingkit report`, change these files after the record is complete."""
_SIGNS_OF_LIFE = re.compile(r"output\.log|(hosts|job)\.json|logs/(rank|joined)-\d+\.log|metrics/rank-\d+\.jsonl")
_MEMORY_ID = "snapshots/.memory-id"
_NO_STAMP = (0, 0)
"""Stands for the stamp of an entry whose changes do not count."""


@dataclass
class _Record:
    """What the `join` commands of one run folder have left. Names are relative to that folder, which is ".".

    Args:
        pid, began_s, ended_s: The latest command. It has no end while it runs, or if it was killed.
        foreign: What was in the folder without having been written by one of these commands.
        written: What they had written when the latest one ended.
        downloads: Absolute paths in the cache.
    """

    folder: str
    pid: int = 0
    began_s: float = 0.0
    ended_s: float = 0.0
    foreign: list[str] = field(default_factory=list)
    written: dict[str, Stamp] = field(default_factory=dict)
    downloads: list[str] = field(default_factory=list)

    def own_entries(self) -> dict[str, Stamp]:
        """Return the entries of the run folder that the commands have written, and that have not changed since."""
        entries = self.new_entries()
        if self.ended_s:
            return {name: stamp for name, stamp in entries.items() if self.written.get(name) == stamp}
        # The command was killed, so there are no final stamps. The user may have edited what is newer than its logs.
        root = Path(self.folder)
        signs = {name for name in entries if _SIGNS_OF_LIFE.fullmatch(name)}
        alive_ns = max(((root / name).lstat().st_mtime_ns for name in signs), default=0)
        return {
            name: entries[name] for name in entries if name in signs or not _has_changed_after(root, name, alive_ns)
        }

    def new_entries(self) -> dict[str, Stamp]:
        """Return the new folders, and the new files that the run is known to have written."""
        run = RunFolder(Path(self.folder))
        foreign = set(self.foreign)
        ledger = read_ledger(run)
        received = read_report(dict[str, int], run.root / "received.json") or {}
        received_ns = {f"work/{name}": modified_ns for name, modified_ns in received.items()}

        def is_own(name: str, status: os.stat_result) -> bool:
            if stat.S_ISDIR(status.st_mode) or has_own_name(name):
                return True
            is_entered = name in ledger and ledger[name] in (None, stamp_of(status))
            return is_entered or received_ns.get(name) == status.st_mtime_ns

        entries = {name: status for name, status in _scan(run) if name not in foreign and is_own(name, status)}
        return {name: _stamp(name, status) for name, status in entries.items()}

    def may_need_downloads(self) -> bool:
        """Return whether the run folder exists, or may be about to, because its command has not ended."""
        return Path(self.folder).is_dir() or (not self.ended_s and Path(f"/proc/{self.pid}").exists())

    def is_current(self) -> bool:
        """Return whether the folder still holds the joined run, and no other kind of command has trained in it."""
        run = RunFolder(Path(self.folder))
        if run.hosts.exists() and HostRecord.read(run).part != "joined":
            return False
        launched_s, pid = run_index.latest_launch(run)
        if self.ended_s:
            return launched_s <= self.ended_s
        return launched_s < self.began_s or pid == self.pid


@dataclass(frozen=True)
class Cleanup:
    """The result of `delete_leftovers`.

    Args:
        shared: The downloads that were kept, because another run uses them.
        undelivered: The outputs of a job that were kept, because the first host may lack them.
    """

    deleted_bytes: int
    shared: list[Path]
    undelivered: list[str]


class Leftovers:
    """Keeps the record of one `join` command. A failure to write it never affects training."""

    def __init__(self) -> None:
        self._record: _Record | None = None

    def begin(self, run: RunFolder) -> None:
        """Note what the folder holds before the command writes to it. A folder of another run gets no record."""
        root = run.root.resolve()
        if self._record is not None and self._record.folder == str(root):
            return
        self.finish()
        earlier = read_report(_Record, _record_path(root))
        if earlier is not None and not earlier.is_current():
            earlier = None
        holds_run = any(os.path.lexists(path) for path in (run.hosts, run.recipe, run.script, run.job))
        if holds_run and (earlier is None or run.is_in_use()):
            return
        own = earlier.own_entries() if earlier else {}
        foreign = [name for name, _ in _scan(RunFolder(root)) if name not in own]
        downloads = earlier.downloads if earlier else []
        self._record = _Record(str(root), os.getpid(), time.time(), foreign=foreign, downloads=downloads)
        self._save()

    def add_downloads(self, paths: list[Path]) -> None:
        """Note files or folders of the cache that the run is about to use."""
        if self._record is not None:
            self._record.downloads = sorted({*self._record.downloads, *(str(path.absolute()) for path in paths)})
            self._save()

    def finish(self) -> RunFolder | None:
        """Complete the record. Return its run folder, or None if the command has left nothing."""
        record = self._record
        if record is None:
            return None
        record.written = record.new_entries()
        record.ended_s = time.time()
        self._save()
        self._record = None
        if record.written or record.downloads:
            return RunFolder(Path(record.folder))
        with contextlib.suppress(OSError):
            _record_path(Path(record.folder)).unlink()
        return None

    def _save(self) -> None:
        assert self._record is not None
        path = _record_path(Path(self._record.folder))
        with contextlib.suppress(OSError):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_report(path, self._record)


def has_leftovers(run: RunFolder) -> bool:
    """Return whether `join` has recorded what it left in this folder."""
    return _record_path(run.root.resolve()).is_file()


def require_leftovers(run: RunFolder) -> None:
    """Raise RunFolderError if the folder is in use, or is not one that `join` has left."""
    root = run.root.resolve()
    record = read_report(_Record, _record_path(root))
    if run_index.is_active(run):
        advice = "Leave the run first with `trainingkit leave`."
        raise RunFolderError("The run is still active.", field="RUN", found=str(root), next_step=advice)
    if record is None and not root.exists():
        advice = "Pass the whole path that `join` has printed. To list this machine's runs: trainingkit status"
        raise RunFolderError("This folder does not exist.", field="RUN", found=str(root), next_step=advice)
    if record is None or not record.is_current():
        raise RunFolderError(
            "This is not a folder that only `trainingkit join` has trained in, so nothing was deleted.",
            field="RUN",
            found=str(root),
            next_step="If you no longer need it, delete it yourself.",
        )


def delete_leftovers(run: RunFolder, *, keeps_undelivered: bool = True) -> Cleanup:
    """Delete what `join` has written to a run folder, its invitation, and the downloads that no other run uses.

    Raises:
        RunFolderError: As `require_leftovers` does, or if a file cannot be deleted.
    """
    require_leftovers(run)
    root = run.root.resolve()
    record = read_report(_Record, _record_path(root))
    assert record is not None
    shared = _used_by_other_runs(record)
    try:
        names = set(record.own_entries())
        undelivered = _find_undelivered_outputs(run, names) if keeps_undelivered else set()
        if _MEMORY_ID in names:
            _delete_memory_snapshots(run)
        deleted_bytes = delete_entries(RunFolder(root), {name: (root / name).lstat() for name in names - undelivered})
        for download in record.downloads:
            if download not in shared:
                deleted_bytes += _delete_download(Path(download))
        saved_path(root).unlink(missing_ok=True)
        _record_path(root).unlink()
    except OSError as error:
        raise RunFolderError(
            f"A file of the run cannot be deleted: {error.strerror}.",
            found=short_path(error.filename or root),
            next_step="Check its permissions, and repeat the command.",
        ) from error
    return Cleanup(deleted_bytes, [Path(download) for download in sorted(shared)], sorted(undelivered))


def _record_path(root: Path) -> Path:
    return cache_folder("joined") / f"{hashlib.sha256(os.fsencode(root)).hexdigest()[:16]}.json"


def _scan(run: RunFolder) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the folder itself, and all entries in it that a run may have written."""
    if run.root.is_dir():
        yield ".", run.root.stat()
        yield from list_entries(run)


def _stamp(name: str, status: os.stat_result) -> Stamp:
    return _NO_STAMP if stat.S_ISDIR(status.st_mode) or name in _UPDATED_LATER else stamp_of(status)


def _has_changed_after(root: Path, name: str, time_ns: int) -> bool:
    """Return whether a file was edited or moved after a time. A snapshot is moved with its folder."""
    path = root / name
    if path.is_dir() and not path.is_symlink():
        return False
    places = [path, path.parent] if path.parent.parent == root / "snapshots" else [path]
    return any(place.lstat().st_ctime_ns > time_ns for place in places)


def _find_undelivered_outputs(run: RunFolder, names: Iterable[str]) -> set[str]:
    """Return the files that a job of `launch` has written here, and that the first host is not known to have."""
    if not run.job.is_file():
        return set()
    versions = Manifest(run)
    ledger = read_ledger(run)
    undelivered = set()
    for name in names:
        stored = versions[name.removeprefix("work/")]
        stamp = FileStamp.of(run.root / name)
        is_output = name in ledger and ledger[name] is None and stamp.kind == "file" and "__pycache__" not in name
        if is_output and stamp.n_bytes and (stored.is_own or stored.stamp != stamp):
            undelivered.add(name)
    return undelivered


def _delete_memory_snapshots(run: RunFolder) -> None:
    from trainingkit.recovery.in_memory import has_memory_id, memory_folder  # This imports PyTorch.

    if has_memory_id(run.snapshots):
        shutil.rmtree(memory_folder(run.snapshots), ignore_errors=True)


def _used_by_other_runs(record: _Record) -> set[str]:
    """Return the record's downloads that another joined run has fetched too, or that another run's recipe names."""
    used: set[str] = set()
    for path in cache_folder("joined").glob("*.json"):
        other = read_report(_Record, path)
        if other is not None and other.folder != record.folder and other.may_need_downloads():
            used.update(other.downloads)
    for run in run_index.list_runs():
        if str(run.root) != record.folder:
            with contextlib.suppress(OSError):
                recipe = run.recipe.read_text(encoding="utf-8", errors="replace")
                used.update(download for download in record.downloads if Path(download).name in recipe)
    return used.intersection(record.downloads)


def _delete_download(path: Path) -> int:
    """Delete a file or a folder of the cache, with what an interrupted download has left of it. Return the size."""
    deleted_bytes = 0
    parts = {path, path.with_suffix(".partial"), path.with_suffix(".lock"), partial_path(path)}
    for part in filter(os.path.lexists, parts):
        if part.is_dir() and not part.is_symlink():
            deleted_bytes += sum(file.lstat().st_size for file in part.rglob("*") if file.is_file())
            shutil.rmtree(part)
        else:
            deleted_bytes += part.lstat().st_size
            part.unlink()
    return deleted_bytes
