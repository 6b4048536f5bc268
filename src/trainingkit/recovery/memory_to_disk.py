"""After a restart, assemble an in-memory snapshot on disk if it is newer than those there.

It is then verified, restored and pruned like any other snapshot.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.files import fsync_folder
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.recovery.find_snapshots import newest_good
from trainingkit.recovery.manifest import BadManifest, Manifest
from trainingkit.recovery.writing import Target, explained_write_errors, publish, seal

DOING = "looking for a snapshot in memory"


@dataclass(frozen=True)
class Held:
    """One host's part of an in-memory snapshot: the manifest's text and the paths of the intact files."""

    step: int
    text: str
    files: dict[str, Path]


def rescue(target: Target, memory: Path, *, sweeps: bool, former: Sequence[Path] = ()) -> tuple[int, int] | None:
    """Write the newest complete in-memory snapshot to disk if it is newer, then free the memory.

    Args:
        memory: The result of `memory.folder_of_run`.
        sweeps: Whether this rank frees its host's memory.
        former: In-memory folders from before rollbacks, which are only deleted.

    Returns:
        Its step and the step of the newest snapshot that was on disk (0 if none), or None if nothing was written.

    Raises:
        CheckpointError: If it cannot be written. The memory is then left unchanged.
    """
    disks = target.disks
    parts_by_rank = on_all_ranks(target.group, lambda: _list_local_parts(memory), doing=DOING)
    parts = [
        held if leader == disks.leader else [] for held, leader in zip(parts_by_rank, disks.leader_of, strict=True)
    ]
    on_disk = on_all_ranks(target.group, lambda: _newest_step(target), doing=DOING)[disks.leader]
    newest = _newest_complete(parts)
    chosen = newest if newest is not None and newest.step > on_disk else None
    # Each disk decides for itself, but all ranks take part in every collective.
    on_all_ranks(target.group, lambda: chosen and _begin(target, chosen), doing=DOING)
    on_all_ranks(target.group, lambda: chosen and _copy_own(target, chosen, parts), doing=DOING)
    on_all_ranks(target.group, lambda: chosen and _finish(target, chosen), doing=DOING)
    _free_memory(target, (memory, *former), sweeps)
    return (chosen.step, on_disk) if chosen else None


def _list_local_parts(memory: Path) -> list[Held]:
    return [held for path in sorted(memory.glob("rank-*/step-*")) if (held := _verify_part(path)) is not None]


def _verify_part(path: Path) -> Held | None:
    try:
        listed = manifest.read(path)
    except BadManifest:
        return None
    files = {name: path / name for name, record in listed.files.items() if manifest.is_intact(path / name, record)}
    return Held(listed.step, manifest.render(listed), files)


def _newest_step(target: Target) -> int:
    if not target.disks.is_leader:
        return 0
    good, _ = newest_good(target.folder)
    return good.step if good else 0


def _newest_complete(parts: Sequence[Iterable[Held]]) -> Manifest | None:
    """Return the manifest of the newest snapshot whose files are all present on some host."""
    names: dict[tuple[int, str], set[str]] = {}
    for holdings in parts:
        for held in holdings:
            names.setdefault((held.step, held.text), set()).update(held.files)
    for (_, text), present in sorted(names.items(), reverse=True):
        listed = manifest.parse(text.encode())
        if present >= set(listed.files):
            return listed
    return None


def _begin(target: Target, chosen: Manifest) -> None:
    if target.disks.is_leader:
        with explained_write_errors(target.folder, chosen.total_bytes):
            target.folder.mkdir(parents=True, exist_ok=True)
            layout.discard(target.folder, chosen.step)
            layout.begin(target.folder, chosen.step)


def _copy_own(target: Target, chosen: Manifest, parts: Sequence[Sequence[Held]]) -> None:
    """Copy the files for which this is the lowest rank that has them."""
    text = manifest.render(chosen)
    partial = layout.aside(target.folder, chosen.step, "partial")
    with explained_write_errors(target.folder, chosen.total_bytes):
        for name in chosen.files:
            holders = [rank for rank, held in enumerate(parts) if any(h.text == text and name in h.files for h in held)]
            if holders[0] == target.rank:
                source = next(h.files[name] for h in parts[target.rank] if h.text == text and name in h.files)
                shutil.copyfile(source, partial / name)
                with open(partial / name, "rb+") as handle:
                    os.fsync(handle.fileno())
        fsync_folder(partial)


def _finish(target: Target, chosen: Manifest) -> None:
    if target.disks.is_leader:
        with explained_write_errors(target.folder, chosen.total_bytes):
            seal(target.folder, chosen)
            publish(target.folder, chosen.step)


def _free_memory(target: Target, folders: Sequence[Path], sweeps: bool) -> None:
    def empty() -> None:
        for folder in folders if sweeps else ():
            shutil.rmtree(folder, ignore_errors=True)

    on_all_ranks(target.group, empty, doing=DOING)
