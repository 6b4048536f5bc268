"""Snapshots in memory belong to one folder: a copy has none, a renamed folder keeps its own."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from trainingkit.recovery.in_memory import (
    ID_FILE,
    has_memory_id,
    has_snapshot_in_memory,
    memory_folder,
    retire_memory_id,
    retired_memory_folders,
    steps_in_memory,
)

STEP = Path("rank-0") / "step-00000012"


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A run's folder of snapshots, rolled back once, with a snapshot of step 12 in memory."""
    snapshots = tmp_path / "run" / "snapshots"
    snapshots.mkdir(parents=True)
    memory_folder(snapshots, base=tmp_path)
    retire_memory_id(snapshots)
    (memory_folder(snapshots, base=tmp_path) / STEP).mkdir(parents=True)
    assert steps_in_memory(snapshots, base=tmp_path) == [12]
    return snapshots


def test_copied_run_folder_does_not_share_in_memory_snapshots(tmp_path: Path, run: Path) -> None:
    shutil.copytree(run.parent, tmp_path / "copy")
    copy = tmp_path / "copy" / "snapshots"
    assert (copy / ID_FILE).read_text() == (run / ID_FILE).read_text(), "the name came along"
    assert not has_memory_id(copy) and not has_snapshot_in_memory(copy, base=tmp_path)
    retire_memory_id(copy)
    assert retired_memory_folders(copy, base=tmp_path) == [], "a set-back of the copy frees nothing of the original"
    own = memory_folder(copy, base=tmp_path)
    assert own != memory_folder(run, base=tmp_path) and own == memory_folder(copy, base=tmp_path)
    assert retired_memory_folders(copy, base=tmp_path) == [], "they would be emptied when the copy is resumed"
    assert steps_in_memory(run, base=tmp_path) == [12] and len(retired_memory_folders(run, base=tmp_path)) == 1


def test_renamed_run_keeps_its_in_memory_snapshots(tmp_path: Path, run: Path) -> None:
    before = memory_folder(run, base=tmp_path)
    moved = run.parent.rename(tmp_path / "other") / "snapshots"
    assert memory_folder(moved, base=tmp_path) == before and steps_in_memory(moved, base=tmp_path) == [12]


@pytest.mark.parametrize("content", ["", "a5e6\n", "one:2\na5e6"])
def test_malformed_snapshot_id_file_is_ignored(tmp_path: Path, run: Path, content: str) -> None:
    (run / ID_FILE).write_text(content)
    assert not has_memory_id(run)
    assert not has_snapshot_in_memory(run, base=tmp_path)
    assert memory_folder(run, base=tmp_path).name != "trainingkit-a5e6"
