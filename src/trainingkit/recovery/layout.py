"""Folder names of snapshots, and renames between them that are safe against a crash at any point.

step-00000120/             published: it was complete when it was renamed
.step-00000120.partial/    being written, or interrupted; never read
.step-00000120.replaced/   complete, moved aside for a new snapshot of the same step; still readable
.step-00000120.removed/    being deleted; never read
"""

from __future__ import annotations

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.files import fsync_folder

_NAME = re.compile(r"(?:step-(\d{8,})|\.step-(\d{8,})\.(partial|replaced|removed))")
PUBLISHED = "published"
_KIND_ORDER = {PUBLISHED: 0, "replaced": 1, "partial": 2, "removed": 3}


@dataclass(frozen=True)
class Place:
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


def aside(folder: Path, step: int, kind: str) -> Path:
    """Return the path of a "partial", "replaced" or "removed" snapshot of `step`."""
    return folder / f".step-{step:08d}.{kind}"


def list_snapshot_folders(folder: Path) -> list[Place]:
    """List all snapshot folders by name, newest step first, and within a step the published one first."""
    found: list[Place] = []
    for path in folder.iterdir() if folder.is_dir() else ():
        match = _NAME.fullmatch(path.name)
        if match and path.is_dir():
            found.append(Place(int(match[1] or match[2]), match[3] or PUBLISHED, path))
    return sorted(found, key=lambda place: (-place.step, _KIND_ORDER[place.kind]))


def published_paths(folder: Path) -> list[Path]:
    """Return the folders of the published snapshots, newest first. An unreadable `folder` has none."""
    try:
        return [place.path for place in list_snapshot_folders(folder) if place.kind == PUBLISHED]
    except OSError:
        return []


def begin(folder: Path, step: int) -> Path:
    """Create the partial folder for `step`. Raise OSError if it already exists."""
    partial = aside(folder, step, "partial")
    partial.mkdir()
    fsync_folder(folder)
    return partial


def discard(folder: Path, step: int) -> None:
    """Delete the partial folder of `step`, if there is one."""
    partial = aside(folder, step, "partial")
    if partial.exists():
        shutil.rmtree(partial)


def publish(folder: Path, step: int, *, old_is_good: bool) -> Path:
    """Give the finished partial folder its final name. Raises OSError.

    Args:
        old_is_good: Whether an existing snapshot of the same step is intact. If so, it is moved aside, where it stays
            usable, before the new one takes its name. A damaged one is deleted.
    """
    final = published_path(folder, step)
    if final.exists():
        replaced = aside(folder, step, "replaced")
        if not old_is_good:
            remove(folder, step, final)
        else:
            if replaced.exists():
                remove(folder, step, replaced)
            final.rename(replaced)
            fsync_folder(folder)
    aside(folder, step, "partial").rename(final)
    fsync_folder(folder)
    return final


def remove(folder: Path, step: int, path: Path) -> None:
    """Delete a snapshot folder. It is renamed first, so that an interrupted deletion does not look like damage."""
    trash = aside(folder, step, "removed")
    if trash.exists():
        shutil.rmtree(trash)
    if path != trash:
        path.rename(trash)
        shutil.rmtree(trash)
