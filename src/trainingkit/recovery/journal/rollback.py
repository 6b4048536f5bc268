"""Roll a run back by moving everything newer than a step to `aside/`. Nothing is deleted.

Copies are made first, so a full disk leaves the run unchanged. Then segments are truncated, snapshots are moved and
in-memory snapshots are invalidated. After a crash in between, the run resumes as before or can be rolled back again.

`history.json` records which run a folder belongs to, and how it has been rolled back. Hosts with separate disks compare
this file when they meet. Without it, a host that missed a rollback would offer the discarded snapshots as the newest.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from trainingkit.core.errors import CheckpointError
from trainingkit.core.files import fsync_folder, write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout
from trainingkit.recovery.in_memory import memory_folder, retire_memory_id
from trainingkit.recovery.journal.coverage import Base, check_reaches
from trainingkit.recovery.journal.segments import Scan
from trainingkit.recovery.journal.steps import Step
from trainingkit.recovery.journal.survey import RecoveryPoint, Survey, survey

ASIDE = "aside"
MEMORY = "memory"


@dataclass(frozen=True)
class RollbackPoint:
    """The target of a rollback: a `step`, the `attempt` that ran it, and the `snapshot_step` to replay from."""

    step: int
    snapshot_step: int
    attempt: int


@dataclass(frozen=True)
class History:
    """A run's random ID and its rollbacks, oldest first. The ID is empty until it has been written."""

    run: str = ""
    rollbacks: tuple[RollbackPoint, ...] = ()


def read_history(run: RunFolder) -> History:
    """Read the run's history, which is empty if there is no file. Raise CheckpointError if the file is damaged."""
    try:
        table = json.loads(run.history.read_bytes())
        return History(table["run"], tuple(RollbackPoint(**point) for point in table["rollbacks"]))
    except FileNotFoundError:
        return History()
    except (OSError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(
            f"The run's history cannot be read: {error}",
            found=str(run.history),
            next_step="Copy the file from another host, or delete it on all hosts.",
        ) from error


def write_history(run: RunFolder, history: History) -> None:
    """Replace the run's history atomically."""
    write_atomic(run.history, json.dumps(asdict(history)) + "\n")


@dataclass(frozen=True)
class Rollback:
    """The result of a rollback.

    Args:
        snapshot_step: The step of the snapshot from which `step` is recovered.
        replayed: The number of steps that a resume replays from the journal after that snapshot.
        aside: The folder that holds the newer data, or None if there was none.
        moved: The names of the snapshots and segments that were moved there, fully or in part.
    """

    step: int
    snapshot_step: int
    replayed: int
    aside: Path | None
    moved: tuple[str, ...]


def roll_back(
    run: RunFolder,
    step: int,
    *,
    ready: Callable[[], object] = lambda: None,
    snapshots: Sequence[layout.SnapshotStatus] | None = None,
) -> Rollback:
    """Make the run resume from `step`. The caller must hold the run's lock.

    Args:
        ready: Called after the step has proved recoverable and the copies have been made, before anything is moved.
        snapshots: The result of `layout.find`, if the caller has verified them already.

    Raises:
        CheckpointError: If no intact snapshot and journal reach that step, or a disk operation fails.
    """
    contents = survey(run, snapshots)
    start = _snapshot_reaching(contents, step)
    target_step = next((each for each in start.covered.steps if each.step == step), None)
    attempt = target_step.attempt if target_step else start.base.attempt if start.base is not None else 0
    return _discard_after(run, contents, RollbackPoint(step, start.found.step, attempt), target_step, ready)


def repeat_rollback(run: RunFolder, point: RollbackPoint) -> None:
    """Apply a rollback that was made on another host's disk, even if this disk alone cannot reach that step."""
    _discard_after(run, survey(run), point, None, lambda: None)


def _discard_after(
    run: RunFolder, contents: Survey, point: RollbackPoint, target_step: Step | None, ready: Callable[[], object]
) -> Rollback:
    """Move everything newer than `point` to `aside/`. `target_step` is the journal's record of that step, or None."""
    step, history = point.step, read_history(run)
    segments = _segments_to_discard(contents, target_step, step, point.attempt)
    aside = _unused_path(run.root / ASIDE, f"{time.strftime('%Y%m%d-%H%M%S')}-after-step-{step}")
    with _as_checkpoint_error(
        aside, "Nothing has changed. Free some space", undo=lambda: shutil.rmtree(aside, ignore_errors=True)
    ):
        for scan, end in segments:
            if end:
                _copy_durably(scan.slot.path, _aside_folder(scan, aside) / scan.slot.path.name)
        if contents.in_memory:
            _copy_durably(memory_folder(run.snapshots), aside / MEMORY)
    ready()
    with _as_checkpoint_error(aside, "The rollback is incomplete, but no file is lost. Repair the disk"):
        moved = [_discard_segment(scan, end, aside) for scan, end in segments]
        for entry in layout.list_snapshot_folders(run.snapshots):
            if entry.step > point.snapshot_step:
                moved.append(_move_durably(entry.path, aside / "snapshots"))
        memory = memory_folder(run.snapshots) if contents.in_memory else None
        retire_memory_id(run.snapshots)
        if memory is not None:
            shutil.rmtree(memory)  # this host's part was copied above
        write_history(run, replace(history, rollbacks=(*history.rollbacks, point)))
    moved += [f"{MEMORY}/step-{each:08d}" for each in contents.in_memory]
    return Rollback(step, point.snapshot_step, step - point.snapshot_step, aside if moved else None, tuple(moved))


@contextlib.contextmanager
def _as_checkpoint_error(aside: Path, remedy: str, *, undo: Callable[[], object] = lambda: None) -> Iterator[None]:
    """Convert an OSError into a CheckpointError that tells the user what to do."""
    try:
        yield
    except OSError as error:
        undo()
        raise CheckpointError(
            f"The run could not be rolled back: {error.strerror or error}.",
            field=ASIDE,
            found=str(error.filename or aside),
            expected="a writable folder with space for the newer snapshots and journal",
            next_step=f"{remedy}, and run the same command again.",
        ) from error


def _unused_path(folder: Path, name: str) -> Path:
    names = itertools.chain([name], (f"{name}-{count}" for count in itertools.count(2)))
    return next(folder / each for each in names if not (folder / each).exists())


def _snapshot_reaching(contents: Survey, step: int) -> RecoveryPoint:
    """Return the newest intact snapshot from which `step` can be recovered."""
    intact = [point for point in contents.leads if point.found.problem is None and point.found.step <= step]
    for point in intact:
        if point.reaches(step):
            return point
    if intact:
        newest = intact[0]
        base = newest.base or Base("", 0, newest.found.step, newest.found.world_size or 1)
        check_reaches(newest.covered, base, step)
    ranges = ", ".join(f"{first} to {last}" if first < last else str(first) for first, last in contents.reach())
    raise CheckpointError(
        "There is no intact snapshot at or before this step.",
        field="--to-step",
        found=step,
        expected=f"steps {ranges}" if ranges else "a run with an intact snapshot",
        next_step="List the recoverable steps with: trainingkit recover RUN --inspect",
    )


def _segments_to_discard(contents: Survey, target_step: Step | None, step: int, attempt: int) -> list[tuple[Scan, int]]:
    """Return the segments with records to discard, each with the offset to truncate it at (0 removes it).

    If a rank has lost its record of `step`, its whole segment is removed. Otherwise it would look like a rank that was
    killed earlier, and the replay would end there. Other ranks' segments hold its messages.
    """
    target_segments = {entry.path.name for entry in target_step.entries.values()} if target_step else set()
    to_discard: list[tuple[Scan, int]] = []
    for scan in contents.scans:
        remaining = [entry for entry in scan.entries if entry.step <= step and scan.slot.attempt <= attempt]
        lost = (
            target_step is not None
            and scan.slot.path.name in target_segments
            and scan.slot.rank not in target_step.entries
        )
        last = scan.entries[-1].step if scan.entries else scan.slot.first_step
        is_newer = scan.slot.attempt > attempt or last > step
        if lost or is_newer or scan.problem is not None:
            to_discard.append((scan, remaining[-1].end if remaining and not lost else 0))
    return to_discard


def _aside_folder(scan: Scan, aside: Path) -> Path:
    path = scan.slot.path
    return aside / path.parent.parent.name / path.parent.name


def _discard_segment(scan: Scan, end: int, aside: Path) -> str:
    """Move a journal segment to the `aside` folder, or truncate it at `end` if it was already copied there."""
    path = scan.slot.path
    if not end:
        return _move_durably(path, _aside_folder(scan, aside))
    with open(path, "rb+") as handle:
        handle.truncate(end)
        os.fsync(handle.fileno())
    return str(Path(path.parent.name) / path.name)


def _move_durably(path: Path, folder: Path) -> str:
    _make_folder(folder)
    path.rename(folder / path.name)
    fsync_folder(folder)
    fsync_folder(path.parent)
    return str(Path(path.parent.name) / path.name)


def _copy_durably(source: Path, target: Path) -> None:
    """Copy a file or folder, and fsync the copy."""
    if source.is_dir():
        _make_folder(target)
        for each in sorted(source.iterdir()):
            _copy_durably(each, target / each.name)
        return
    _make_folder(target.parent)
    shutil.copy2(source, target)
    with open(target, "rb") as handle:
        os.fsync(handle.fileno())
    fsync_folder(target.parent)


def _make_folder(folder: Path) -> None:
    """Create a folder and its missing parents, and fsync each new directory entry."""
    if not folder.exists():
        _make_folder(folder.parent)
        folder.mkdir()
        fsync_folder(folder.parent)
