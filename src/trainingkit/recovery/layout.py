"""The snapshot folders of a run: how they are named, listed, verified and pruned.

The name of a folder shows its state. The renames between these names are safe against a crash at any point.

    step-00000120/             published: it was complete when it was renamed
    .step-00000120.partial/    being written, or interrupted; never read
    .step-00000120.replaced/   complete, moved aside for a new snapshot of the same step; still readable
    .step-00000120.removed/    being deleted; never read

Only a disk's leader prunes old snapshots, and only once a new one is durable.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.files import fsync_folder
from trainingkit.recovery import manifest
from trainingkit.recovery.file_plan import divide_files
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.manifest import HOLDERS, INDEX, MANIFEST, BadManifest, Manifest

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
    for path in folder.iterdir() if folder.is_dir() else ():
        match = _NAME.fullmatch(path.name)
        if match and path.is_dir():
            entries.append(SnapshotFolder(int(match[1] or match[2]), match[3] or PUBLISHED, path))
    return sorted(entries, key=lambda entry: (-entry.step, _KIND_ORDER[entry.kind]))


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
        delete_folder(partial)


def delete_folder(path: Path) -> None:
    """Delete a folder, with heartbeats. On a network file system, thousands of files take minutes."""
    if not path.is_symlink():
        with os.scandir(path) as entries:
            files = [entry.path for entry in entries if not entry.is_dir(follow_symlinks=False)]
        for file in files:
            keep_alive()
            Path(file).unlink()
    shutil.rmtree(path)


def publish(folder: Path, step: int) -> None:
    """Rename a fully written snapshot folder to its final name. Raise OSError on failure.

    A snapshot of the same step is first moved aside, where it stays usable. If another one is there already, the
    published one takes its place only if it is intact.
    """
    final = published_path(folder, step)
    if final.exists():
        replaced = hidden_path(folder, step, "replaced")
        if verify_snapshot(SnapshotFolder(step, PUBLISHED, final), contents=replaced.exists()).problem is not None:
            remove(folder, step, final)
        else:
            if replaced.exists():
                remove(folder, step, replaced)
            final.rename(replaced)
            fsync_folder(folder)
    hidden_path(folder, step, "partial").rename(final)
    fsync_folder(folder)


def remove(folder: Path, step: int, path: Path) -> None:
    """Delete a snapshot folder. It is renamed first, so that an interrupted deletion does not look like damage."""
    trash = hidden_path(folder, step, "removed")
    if trash.exists():
        delete_folder(trash)
    if path != trash:
        path.rename(trash)
        delete_folder(trash)


@dataclass(frozen=True)
class SnapshotStatus:
    """The result of verifying one snapshot.

    Args:
        step: The number of steps committed when it was taken, parsed from the folder name.
        path: The snapshot's folder.
        problem: How a file differs from the manifest, or None if all files match.
        world_size: The number of ranks that wrote it, or None if the manifest cannot be read.
        unfinished: Whether the snapshot is still being written or its write was interrupted.
    """

    step: int
    path: Path
    problem: str | None
    world_size: int | None = None
    unfinished: bool = False


def find(folder: Path) -> list[SnapshotStatus]:
    """Verify and return all snapshots in `folder`, newest first.

    A snapshot that is still being written, or whose write was interrupted, is listed with that as its problem.
    """
    return list(_verify_all(folder))


def newest_good(folder: Path) -> tuple[SnapshotStatus | None, list[SnapshotStatus]]:
    """Return the newest intact snapshot, and the newer ones that are damaged or unfinished."""
    skipped: list[SnapshotStatus] = []
    for status in _verify_all(folder):
        if status.problem is None:
            return status, skipped
        skipped.append(status)
    return None, skipped


def newest_complete_step(folder: Path) -> int | None:
    """Return the step of the newest snapshot whose file names and sizes match its manifest. No tensor is read."""
    entries = (entry for entry in list_snapshot_folders(folder) if entry.kind != "removed")
    return next((entry.step for entry in entries if verify_snapshot(entry, contents=False).problem is None), None)


def verify_snapshot(
    entry: SnapshotFolder, *, contents: bool = True, rank: int = 0, ranks: Sequence[int] = (0,), world_size: int = 0
) -> SnapshotStatus:
    """Verify one snapshot folder, or one rank's share of it. It is intact if no share has a problem.

    Args:
        contents: If False, compare only file names and sizes.
        rank, ranks: This rank, and all that divide the checksums. The first of them also lists the folder.
        world_size: The number of ranks in the job. If as many wrote the snapshot, each verifies files that it held.
    """
    if entry.kind == "partial":
        problem = "it is being written, or its writing was cut short"
        return SnapshotStatus(entry.step, entry.path, problem, unfinished=True)
    try:
        snapshot = manifest.read(entry.path)
    except BadManifest as error:
        return SnapshotStatus(entry.step, entry.path, f"{manifest.MANIFEST}: {error}")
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
            holders |= manifest.Index.parse((path / listing).read_bytes()).holders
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
) -> dict[Path, str]:
    """Delete the snapshots that are no longer needed, and return the reason for each deleted folder.

    These are intact snapshots beyond the newest `keep`, earlier versions of a step, and damaged or unfinished snapshots
    that are not newer than the newest intact one.

    The snapshot of step `just_written` has just been verified, so it counts as intact and is kept regardless of `keep`.
    For the others, only the manifest, file names and sizes are checked, to avoid rereading them at every save. Folders
    in `distrusted` have failed a full verification. The first intact snapshot among the steps in `best` is also kept,
    and so is the newest one up to the step `stable`.

    Raises:
        OSError: If a folder cannot be removed.
    """
    removed: dict[Path, str] = {}
    entries = list_snapshot_folders(folder)
    for entry, reason in _find_unneeded_folders(entries, keep, just_written, distrusted, best, stable):
        remove(folder, entry.step, entry.path)
        removed[entry.path] = reason
    return removed


def _find_unneeded_folders(
    entries: list[SnapshotFolder],
    keep: int,
    just_written: int,
    distrusted: Collection[Path],
    best: Sequence[int],
    stable: int,
) -> Iterator[tuple[SnapshotFolder, str]]:
    faults = {entry: _find_problem(entry, just_written, distrusted) for entry in entries}
    intact_steps = sorted({entry.step for entry, fault in faults.items() if fault is None}, reverse=True)
    best_step = next((step for step in best if step in intact_steps), just_written)
    stable_step = next((step for step in intact_steps if 0 < step <= stable), just_written)
    steps_to_keep = {*intact_steps[:keep], just_written, best_step, stable_step}
    seen: set[int] = set()
    for entry, fault in faults.items():
        if fault is not None:
            if entry.kind == "removed" or entry.step <= intact_steps[0]:
                yield entry, f"damaged: {fault}"
        elif entry.step not in steps_to_keep:
            yield entry, f"older than the newest {keep}"
        elif entry.step in seen:
            yield entry, "replaced by a later snapshot of the same step"
        else:
            seen.add(entry.step)


def _find_problem(entry: SnapshotFolder, just_written: int, distrusted: Collection[Path]) -> str | None:
    if entry.kind == "removed":
        return "its removal was cut short"
    if entry.kind == PUBLISHED and entry.step == just_written:
        return None
    if entry.path in distrusted:
        return "its contents have changed"
    return verify_snapshot(entry, contents=False).problem
