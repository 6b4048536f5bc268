"""Track the branches of training history when hosts train separately, and move superseded steps to `aside/`.

Each set of members trains on a branch of its own. `branches.json` lists those that lead to the folder's newest step, so
two hosts can tell up to which step their folders agree.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from trainingkit.core.files import write_atomic
from trainingkit.core.run_files import delete_written, note_moved
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.in_memory import retire_memory_id
from trainingkit.recovery.journal.rollback import ASIDE
from trainingkit.recovery.layout import list_snapshot_folders

BRANCHES_FILE = "branches.json"
MAX_BRANCHES = 256
"""The maximum length of a lineage. A host that has missed more changes sets all its snapshots aside."""
KEPT_ASIDE = 2
"""How many lost branches a folder keeps, so that an unstable link cannot fill the disk."""


class Branch(NamedTuple):
    """The steps that one set of members has trained after `start_step`."""

    id: str
    start_step: int


def read_lineage(run: RunFolder) -> list[Branch]:
    """Return the folder's branches, oldest first. A missing or damaged file has none."""
    with contextlib.suppress(OSError, ValueError):
        return TypeAdapter(list[Branch]).validate_json((run.root / BRANCHES_FILE).read_bytes())
    return []


def write_lineage(run: RunFolder, lineage: Sequence[Branch]) -> None:
    """Save the folder's branches. Errors are ignored: at worst, `switch_branch` later moves more files to `aside/`."""
    with contextlib.suppress(OSError):
        write_atomic(run.root / BRANCHES_FILE, json.dumps(lineage))


def extend_lineage(lineage: Sequence[Branch], branch: Branch) -> list[Branch]:
    """Append a branch, and drop those that began after its start, as after a resume from an older snapshot."""
    return [*(each for each in lineage if each.start_step <= branch.start_step), branch][-MAX_BRANCHES:]


def last_common_step(own: Sequence[Branch], other: Sequence[Branch], other_step: int) -> int:
    """Return the last step that two lineages share, at most `other_step`, or -1 if they have no branch in common.

    >>> last_common_step([Branch("a", 0), Branch("b", 8)], [Branch("a", 0), Branch("c", 7)], 20)
    7
    """
    if (shared := next((each for each in reversed(own) if each in other), None)) is None:
        return -1
    later = (*own[own.index(shared) + 1 :], *other[other.index(shared) + 1 :])
    return min([other_step, *(each.start_step for each in later)])


def switch_branch(run: RunFolder, lineage: Sequence[Branch], step: int) -> Path | None:
    """Move the files of steps outside `lineage` to a new folder in `aside/`. Return it, or None if nothing moved.

    Earlier snapshots stay. The journal and the records move as a whole, and the caller copies the winner's records.

    Args:
        step: The step that `lineage` has reached.

    Raises:
        RunFolderError: If the files cannot be moved.
    """
    own, aside = read_lineage(run), None
    common = last_common_step(own, lineage, step)
    with run.written():
        snapshots = [each.path for each in list_snapshot_folders(run.snapshots) if each.step > common]
        checkpoints = (each for each in run.best_checkpoint.glob("*") if each.name.isdecimal())
        snapshots += [each for each in checkpoints if int(each.name) > common]
        has_lost = bool(own) and own[-1] not in lineage
        # A change of members applies the residuals of local steps, so the branches already differ at the common step.
        best_at_fork = run.best_checkpoint / str(common)
        if has_lost and _was_written_on_last_branch(best_at_fork, run):
            snapshots.append(best_at_fork)
        if snapshots or has_lost:
            (parent := run.root / ASIDE).mkdir(exist_ok=True)
            older = sorted(parent.glob("branch-[0-9]*-*-*"), key=lambda path: path.stat().st_mtime, reverse=True)
            for path in older[KEPT_ASIDE - 1 :]:
                delete_written(run, path)
            aside = Path(tempfile.mkdtemp(prefix=time.strftime("branch-%Y%m%d-%H%M%S-"), dir=parent))
            retire_memory_id(run.snapshots)
            records = (
                *run.metrics_folder.glob("rank-*.jsonl"),
                *run.timeline_folder.glob("rank-*.json"),
                run.decisions,
            )
            for path in filter(Path.exists, (run.journal, *snapshots, *records, run.root / BRANCHES_FILE)):
                (target := aside / path.relative_to(run.root)).parent.mkdir(exist_ok=True)
                path.rename(target)
                note_moved(run, path, target)
    write_lineage(run, lineage)
    return aside


def _was_written_on_last_branch(path: Path, run: RunFolder) -> bool:
    return path.exists() and path.lstat().st_mtime > (run.root / BRANCHES_FILE).stat().st_mtime
