"""The snapshot folders of a run: how they are named, listed, verified and pruned.

The name of a folder shows its state. The renames between these names are safe against a crash at any point.

    step-00000120/             published: it was complete when it was renamed
    .step-00000120.partial/    being written, or interrupted; never read
    .step-00000120.replaced/   complete, moved aside for a new snapshot of the same step; still readable
    .step-00000120.removed/    being deleted; never read

Only a disk's leader prunes old snapshots, and only once a new one is durable. It deletes a snapshot's own files. Any
other file stays in `step-N/`, which then no longer counts as a snapshot.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.files import fsync_folder
from trainingkit.core.logging import LOG
from trainingkit.recovery import manifest
from trainingkit.recovery.file_plan import divide_files
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.manifest import HOLDERS, INDEX, MANIFEST, BadManifest, Manifest
from trainingkit.recovery.read_errors import ABSENT, retrying, unreadable_error

_NAME = re.compile(r"(?:step-(\d{8,})|\.step-(\d{8,})\.(partial|replaced|removed))")
PUBLISHED = "published"
_KIND_ORDER = {PUBLISHED: 0, "replaced": 1, "partial": 2, "removed": 3}

_RANK_FILE = re.compile(r"rank-(\d+)\.json")


@dataclass(frozen=True)
class SnapshotFolder:
    """One folder below the snapshots folder; `kind` is "published", "replaced", "partial" or "removed"."""

    step: int
    kind: str
    path: Path


def step_of(path: Path) -> int | None:
    """Return the step in a snapshot folder's name, or None for any other name."""
    match = _NAME.fullmatch(path.name)
    return int(match[1] or match[2]) if match else None


def published_path(folder: Path, step: int) -> Path:
    """Return the path of the completed snapshot of `step`."""
    return folder / f"step-{step:08d}"


def hidden_path(folder: Path, step: int, kind: str) -> Path:
    """Return the path of a "partial", "replaced" or "removed" snapshot of `step`."""
    return folder / f".step-{step:08d}.{kind}"


def list_snapshot_folders(folder: Path) -> list[SnapshotFolder]:
    """List all snapshot folders by name, newest step first, and within a step the published one first."""
    entries: list[SnapshotFolder] = []
    for path in retrying(lambda: list(folder.iterdir()) if folder.is_dir() else []):
        match = _NAME.fullmatch(path.name)
        if match and _may_hold_snapshot(path, is_published=not match[3]):
            entries.append(SnapshotFolder(int(match[1] or match[2]), match[3] or PUBLISHED, path))
    return sorted(entries, key=lambda entry: (-entry.step, _KIND_ORDER[entry.kind]))


def _may_hold_snapshot(path: Path, *, is_published: bool) -> bool:
    """Return False for a file, and for the folder in which a deleted snapshot has left the user's files."""
    try:
        if not is_published:
            return path.is_dir()
        return (path / MANIFEST).exists() or bool(manifest.own_names(path)) or not any(path.iterdir())
    except ABSENT:
        return False
    except OSError:
        return True  # Its verification reports the error.


def published_paths(folder: Path) -> list[Path]:
    """Return the folders of the published snapshots, newest first. An unreadable `folder` has none."""
    try:
        return [entry.path for entry in list_snapshot_folders(folder) if entry.kind == PUBLISHED]
    except OSError:
        return []


def begin(folder: Path, step: int) -> None:
    """Create an empty partial folder for `step`. Raise OSError if it already exists."""
    hidden_path(folder, step, "partial").mkdir()
    fsync_folder(folder)


def discard(folder: Path, step: int) -> None:
    """Delete the partial folder of `step`, if there is one."""
    partial = hidden_path(folder, step, "partial")
    if partial.exists():
        _delete(folder, step, partial)


def publish(folder: Path, step: int) -> None:
    """Rename a fully written snapshot folder to its final name. Raise OSError on failure.

    A snapshot of the same step is first moved aside, where it stays usable. If another one is there already, the
    published one takes its place only if it is intact.
    """
    final = published_path(folder, step)
    replaced = hidden_path(folder, step, "replaced")
    trash = hidden_path(folder, step, "removed")
    _empty_trash(folder, step)
    if final.exists():
        earlier = verify_snapshot(SnapshotFolder(step, PUBLISHED, final), contents=replaced.exists())
        if earlier.problem is not None and not earlier.unreadable:
            final.rename(trash)
        else:
            if replaced.exists():
                replaced.rename(trash)
            final.rename(replaced)
        fsync_folder(folder)
    hidden_path(folder, step, "partial").rename(final)
    fsync_folder(folder)
    with contextlib.suppress(OSError):  # The save has succeeded, and retention tries again.
        _empty_trash(folder, step)


def remove(folder: Path, step: int, path: Path) -> None:
    """Delete a snapshot. Its folder is renamed first, so that an interrupted deletion does not look like damage."""
    trash = hidden_path(folder, step, "removed")
    _empty_trash(folder, step)
    if path != trash and path.exists():
        path.rename(trash)
        _empty_trash(folder, step)


def _empty_trash(folder: Path, step: int) -> None:
    trash = hidden_path(folder, step, "removed")
    if trash.exists():
        _delete(folder, step, trash)


def _delete(folder: Path, step: int, path: Path) -> None:
    """Delete a hidden folder with the snapshot's files, and move all others to the step's published path."""
    if path.is_symlink():
        path.unlink()
        return
    # The manifest goes last, because it tells which files are the snapshot's.
    for name in sorted(manifest.own_names(path), key=MANIFEST.__eq__):
        keep_alive()  # On a network file system, thousands of files take minutes.
        if not (path / name).is_dir():
            (path / name).unlink()
    for other in list(path.iterdir()):
        home = published_path(folder, step)
        home.mkdir(exist_ok=True)
        names = itertools.chain([other.name], (f"{other.name}.{count}" for count in itertools.count(2)))
        other.rename(next(home / name for name in names if not os.path.lexists(home / name)))
    path.rmdir()


@dataclass(frozen=True)
class SnapshotStatus:
    """The result of verifying one snapshot.

    Args:
        step: The number of steps committed when it was taken, parsed from the folder name.
        path: The snapshot's folder.
        problem: How a file differs from the manifest, or None if all files match.
        world_size: The number of ranks that wrote it, or None if the manifest cannot be read.
        unfinished: Whether the snapshot is still being written or its write was interrupted.
        unreadable: Whether `problem` is a read error. The snapshot may then be intact.
    """

    step: int
    path: Path
    problem: str | None
    world_size: int | None = None
    unfinished: bool = False
    unreadable: bool = False

    def is_intact(self) -> bool:
        """Return whether the snapshot can be used. Raise CheckpointError if a read error leaves that open."""
        if self.unreadable:
            raise unreadable_error(self.path, str(self.problem))
        return self.problem is None


def find(folder: Path) -> list[SnapshotStatus]:
    """Verify and return all snapshots in `folder`, newest first.

    A snapshot that is still being written, or whose write was interrupted, is listed with that as its problem.
    """
    return list(_verify_all(folder))


def newest_good(folder: Path) -> tuple[SnapshotStatus | None, list[SnapshotStatus]]:
    """Return the newest intact snapshot, and the newer ones that are damaged or unfinished.

    Raises:
        CheckpointError: If a newer one cannot be read.
    """
    skipped: list[SnapshotStatus] = []
    for status in _verify_all(folder):
        if status.is_intact():
            return status, skipped
        skipped.append(status)
    return None, skipped


def newest_complete_step(folder: Path) -> int | None:
    """Return the step of the newest snapshot whose file sizes match its manifest, or that cannot be read now."""
    for entry in list_snapshot_folders(folder):
        if entry.kind != "removed":
            status = verify_snapshot(entry, contents=False)
            if status.problem is None or status.unreadable:
                return entry.step
    return None


def verify_snapshot(
    entry: SnapshotFolder, *, contents: bool = True, rank: int = 0, ranks: Sequence[int] = (0,), world_size: int = 0
) -> SnapshotStatus:
    """Verify one snapshot folder, or one rank's share of it. It is intact if no share has a problem.

    Args:
        contents: If False, compare only file names and sizes.
        rank, ranks: This rank, and all that divide the checksums. The first of them also checks all sizes.
        world_size: The number of ranks in the job. If as many wrote the snapshot, each verifies files that it held.
    """
    if entry.kind == "partial":
        problem = "it is being written, or its writing was cut short"
        return SnapshotStatus(entry.step, entry.path, problem, unfinished=True)
    try:
        return _compare_with_manifest(entry, contents=contents, rank=rank, ranks=ranks, world_size=world_size)
    except BadManifest as error:
        return SnapshotStatus(entry.step, entry.path, f"{manifest.MANIFEST}: {error}")
    except OSError as error:
        problem = f"{error.filename or entry.path} cannot be read ({error.strerror})"
        return SnapshotStatus(entry.step, entry.path, problem, unreadable=True)


def _compare_with_manifest(
    entry: SnapshotFolder, *, contents: bool, rank: int, ranks: Sequence[int], world_size: int
) -> SnapshotStatus:
    snapshot = manifest.read(entry.path)
    invalid = manifest_problem(entry.path, snapshot)
    if invalid is not None:
        return SnapshotStatus(entry.step, entry.path, invalid)
    problem = None
    share = None if contents else set[str]()
    if contents and len(ranks) > 1:
        # Ranks that read different holders would divide the files differently, and leave some unverified.
        problem = manifest.mismatch(entry.path, snapshot, checksums_of={HOLDERS, INDEX}, lists_folder=False)
        if problem is None:
            verifiers = _divide_checksums(entry.path, snapshot, ranks, same_ranks=world_size == snapshot.world_size)
            share = {name for name, verifier in verifiers.items() if verifier == rank}
    problem = problem or manifest.mismatch(entry.path, snapshot, checksums_of=share, lists_folder=rank == ranks[0])
    return SnapshotStatus(entry.step, entry.path, problem, snapshot.world_size)


def _divide_checksums(path: Path, snapshot: Manifest, ranks: Sequence[int], *, same_ranks: bool) -> dict[str, int]:
    """Choose the rank that verifies each file. A rank that held it reads it again soon, from the page cache."""
    files = snapshot.files
    local = set(ranks)
    holders: dict[str, list[int]] = {}
    if same_ranks:
        holders = {name: [owner] for name in files if (owner := manifest.owner_of_file(name)) is not None}
        for listing in sorted({HOLDERS, INDEX} & set(files)):
            holders |= manifest.Index.parse(retrying((path / listing).read_bytes)).holders
    held = [(name, files[name].bytes, each) for name, each in holders.items() if name in files]
    held = [(name, size, each) for name, size, each in held if not local.isdisjoint(each)]
    others = sorted(set(files) - {name for name, _, _ in held}, key=lambda name: (-files[name].bytes, name))
    return divide_files([*held, *((name, files[name].bytes, ranks) for name in others)], ranks)


def _verify_all(folder: Path) -> Iterator[SnapshotStatus]:
    return (verify_snapshot(entry) for entry in list_snapshot_folders(folder) if entry.kind != "removed")


def manifest_problem(path: Path, snapshot: Manifest) -> str | None:
    """Check that a manifest has the folder's step and one state per rank. Return the problem, or None."""
    step = step_of(path)
    if step is not None and snapshot.step != step:
        return f"{MANIFEST} belongs to another snapshot: found step {snapshot.step}, expected {step}"
    ranks = sorted(int(match[1]) for name in snapshot.files if (match := _RANK_FILE.fullmatch(name)))
    if ranks == list(range(snapshot.world_size)):
        return None
    stored_ranks = ", ".join(map(str, ranks)) or "none"
    return f"{MANIFEST} says {snapshot.world_size} ranks: found the state of ranks {stored_ranks}, expected one of each"


def prune(
    folder: Path,
    *,
    keep: int,
    just_written: int,
    distrusted: Collection[Path] = (),
    best: Sequence[int] = (),
    stable: int = 0,
    pinned: Collection[int] = (),
    warn: Callable[[str], None] = LOG.warning,
) -> dict[Path, str]:
    """Delete the snapshots that are no longer needed, and return the reason for each deleted folder.

    These are intact snapshots beyond the newest `keep`, earlier versions of a step, and damaged or unfinished snapshots
    that are not newer than the newest intact one. A snapshot that cannot be read is kept, and does not count.

    Only manifests and file sizes are checked, to avoid rereading the snapshots at every save.

    Args:
        just_written: The step whose snapshot has just been verified. It is kept regardless of `keep`.
        distrusted: The folders that have failed a full verification.
        best: Steps ordered by validation loss. Their snapshots are protected, up to the first intact one.
        stable: The newest snapshots up to this step are protected in the same way.
        pinned: Further steps whose snapshots are kept.
        warn: Tells the user about a snapshot that is unreadable, or protected but damaged.

    Raises:
        OSError: If a folder cannot be removed.
    """
    # Only the user makes links, for example to a snapshot on another disk.
    entries = [entry for entry in list_snapshot_folders(folder) if not entry.path.is_symlink()]
    statuses = {entry: _check_for_retention(entry, just_written, distrusted) for entry in entries}
    intact_steps = sorted({entry.step for entry in entries if statuses[entry].problem is None}, reverse=True)
    before_decay = [entry.step for entry in entries if 0 < entry.step <= stable]
    protected = {*_up_to_first_intact(best, intact_steps), *_up_to_first_intact(before_decay, intact_steps)}
    kept_steps = {*intact_steps[:keep], just_written, *protected, *pinned}

    removed: dict[Path, str] = {}
    seen: set[int] = set()
    for entry, status in statuses.items():
        is_only_copy = entry.step not in intact_steps and entry.kind in (PUBLISHED, "replaced")
        if status.unreadable:
            warn(f"The snapshot of step {entry.step} is kept until it can be checked: {status.problem}.")
        elif status.problem is None:
            if entry.step not in kept_steps:
                removed[entry.path] = f"older than the newest {keep}"
            elif entry.step in seen:
                removed[entry.path] = "replaced by a later snapshot of the same step"
            seen.add(entry.step)
        elif entry.step in protected and is_only_copy:
            role = "best snapshot" if entry.step in best else "snapshot from before the decay"
            warn(f"The {role}, of step {entry.step}, is damaged: {status.problem}. Its files are kept.")
        elif entry.kind == "removed" or entry.step <= max(intact_steps, default=-1):
            removed[entry.path] = f"damaged: {status.problem}"
        if entry.path in removed:
            remove(folder, entry.step, entry.path)
    return removed


def _up_to_first_intact(steps: Iterable[int], intact_steps: Collection[int]) -> Iterator[int]:
    for step in steps:
        yield step
        if step in intact_steps:
            return


def _check_for_retention(entry: SnapshotFolder, just_written: int, distrusted: Collection[Path]) -> SnapshotStatus:
    if entry.kind == "removed":
        return SnapshotStatus(entry.step, entry.path, "its removal was cut short")
    if entry.kind == PUBLISHED and entry.step == just_written:
        return SnapshotStatus(entry.step, entry.path, None)
    if entry.path in distrusted:
        return SnapshotStatus(entry.step, entry.path, "its contents have changed")
    return verify_snapshot(entry, contents=False)
