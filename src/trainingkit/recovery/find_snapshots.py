"""List and verify the snapshots in a folder."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from trainingkit.recovery import layout, manifest
from trainingkit.recovery.layout import Place
from trainingkit.recovery.manifest import MANIFEST, BadManifest, Manifest

_RANK_FILE = re.compile(r"rank-(\d+)\.json")


@dataclass(frozen=True)
class Found:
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


def find(folder: Path) -> list[Found]:
    """Verify and return all snapshots in `folder`, newest first.

    A snapshot that is still being written, or whose write was interrupted, is listed with that as its problem.
    """
    return list(_verify_all(folder))


def newest_good(folder: Path) -> tuple[Found | None, list[Found]]:
    """Return the newest intact snapshot, and the newer ones that are damaged or unfinished."""
    skipped: list[Found] = []
    for found in _verify_all(folder):
        if found.problem is None:
            return found, skipped
        skipped.append(found)
    return None, skipped


def judge(place: Place, *, contents: bool = True) -> Found:
    """Verify one snapshot folder. With `contents=False`, compare only file names and sizes."""
    if place.kind == "partial":
        return Found(place.step, place.path, "it is being written, or its writing was cut short", unfinished=True)
    try:
        listed = manifest.read(place.path)
    except BadManifest as error:
        return Found(place.step, place.path, f"{manifest.MANIFEST}: {error}")
    invalid = manifest_problem(place.path, listed)
    if invalid is not None:
        return Found(place.step, place.path, invalid)
    problem = manifest.mismatch(place.path, listed, checksums_of=None if contents else set())
    return Found(place.step, place.path, problem, listed.world_size)


def _verify_all(folder: Path) -> Iterator[Found]:
    return (judge(place) for place in layout.list_snapshot_folders(folder) if place.kind != "removed")


def manifest_problem(path: Path, listed: Manifest) -> str | None:
    """Check that a manifest has the folder's step and one state per rank. Return the problem, or None."""
    step = layout.step_of(path)
    if step is not None and listed.step != step:
        return f"{MANIFEST} belongs to another snapshot: found step {listed.step}, expected {step}"
    ranks = sorted(int(match[1]) for name in listed.files if (match := _RANK_FILE.fullmatch(name)))
    if ranks == list(range(listed.world_size)):
        return None
    found = ", ".join(map(str, ranks)) or "none"
    return f"{MANIFEST} says {listed.world_size} ranks: found the state of ranks {found}, expected one of each"
