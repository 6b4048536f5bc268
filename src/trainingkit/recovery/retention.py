"""Remove old snapshots once a new one is durable. Only a disk's leader calls this."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.recovery import layout
from trainingkit.recovery.find_snapshots import judge
from trainingkit.recovery.layout import PUBLISHED, Place


@dataclass(frozen=True)
class Removed:
    """A folder that was deleted, and why."""

    step: int
    path: Path
    reason: str


def prune(
    folder: Path, *, keep: int, just_written: int, distrusted: Collection[Path] = (), best: Sequence[int] = ()
) -> list[Removed]:
    """Delete the snapshots that are no longer needed.

    These are intact snapshots beyond the newest `keep`, earlier versions of a step, and damaged or unfinished snapshots
    that are not newer than the newest intact one.

    The snapshot of step `just_written` has just been verified, so it counts as intact and is kept regardless of `keep`.
    For the others, only the manifest, file names and sizes are checked, to avoid rereading them at every save. Folders
    in `distrusted` have failed a full verification. The first intact snapshot among the steps in `best` is also kept.

    Raises:
        OSError: If a folder cannot be removed.
    """
    removed: list[Removed] = []
    for place, reason in _find_unneeded_folders(
        layout.list_snapshot_folders(folder), keep, just_written, distrusted, best
    ):
        layout.remove(folder, place.step, place.path)
        removed.append(Removed(place.step, place.path, reason))
    return removed


def _find_unneeded_folders(
    places: list[Place], keep: int, just_written: int, distrusted: Collection[Path], best: Sequence[int]
) -> Iterator[tuple[Place, str]]:
    faults = {place: _find_problem(place, just_written, distrusted) for place in places}
    good = sorted({place.step for place, fault in faults.items() if fault is None}, reverse=True)
    kept = {*good[:keep], just_written, next((step for step in best if step in good), just_written)}
    seen: set[int] = set()
    for place, fault in faults.items():
        if fault is not None:
            if place.kind == "removed" or place.step <= good[0]:
                yield place, f"damaged: {fault}"
        elif place.step not in kept:
            yield place, f"older than the newest {keep}"
        elif place.step in seen:
            yield place, "replaced by a later snapshot of the same step"
        else:
            seen.add(place.step)


def _find_problem(place: Place, just_written: int, distrusted: Collection[Path]) -> str | None:
    if place.kind == "removed":
        return "its removal was cut short"
    if place.kind == PUBLISHED and place.step == just_written:
        return None
    if place.path in distrusted:
        return "its contents have changed"
    return judge(place, contents=False).problem
