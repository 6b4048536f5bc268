"""A rollback moves newer state aside and keeps everything needed to reach the target step."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import pytest
import torch
from journal_files import RANKS, write

from trainingkit.core.errors import CheckpointError
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import Snapshots, find
from trainingkit.recovery.in_memory import memory_folder, restore_from_memory, retired_memory_folders
from trainingkit.recovery.journal import MARK, roll_back, slots, survey


def snapshot(run: RunFolder, step: int, attempt: int) -> None:
    """Write a single-process snapshot that is marked as this attempt of run "r"."""
    with Snapshots(run.snapshots, keep=9) as snapshots:
        snapshots.save(step, {"model/a": torch.zeros(2)}, {MARK: {"run": "r", "attempt": attempt}}, wait=True)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    """Create a run with snapshots of steps 10, 20 and 30 (attempt 2), and a journal of steps 11-28 and 31-35."""
    run = RunFolder(tmp_path / "run")
    run.create()
    for step, attempt in ((10, 1), (20, 1), (30, 2)):
        snapshot(run, step, attempt)
    for rank in range(RANKS):
        write(run.journal, rank, range(11, 21), world_size=1)
        write(run.journal, rank, range(21, 29), world_size=1, base_step=20)
        write(run.journal, rank, range(31, 36), world_size=1, attempt=2, base_step=30, base_attempt=2)
    return run


def keep_only_rank_0(run: RunFolder) -> None:
    """Keep only rank 0's journal, to match the single-process snapshots."""
    for slot in slots(run.journal):
        if slot.rank:
            slot.path.unlink()


def test_survey_lists_recoverable_steps(run: RunFolder) -> None:
    keep_only_rank_0(run)
    found = survey(run)
    assert [(lead.found.step, lead.end) for lead in found.leads] == [(30, 35), (20, 28), (10, 28)]
    assert found.reach() == [(10, 28), (30, 35)]
    assert found.newest is not None and found.newest.end == 35


@pytest.mark.parametrize(("step", "base"), [(33, 30), (25, 20), (20, 20), (14, 10), (30, 30)])
def test_rollback_ends_the_run_at_the_requested_step(run: RunFolder, step: int, base: int) -> None:
    keep_only_rank_0(run)
    before = {str(slot.path.relative_to(run.journal)): slot.path.read_bytes() for slot in slots(run.journal)}
    done = roll_back(run, step)
    assert (done.snapshot_step, done.replayed) == (base, step - base)
    newest = survey(run).newest
    assert newest is not None and (newest.found.step, newest.end) == (base, step)
    assert done.aside is not None
    left = {str(slot.path.relative_to(run.journal)): slot.path.read_bytes() for slot in slots(run.journal)}
    kept = {str(s.path.relative_to(done.aside / "journal")): s.path.read_bytes() for s in slots(done.aside / "journal")}
    assert {**left, **kept} == before
    assert sorted(f.step for f in find(run.snapshots)) == [s for s in (10, 20, 30) if s <= base]
    moved = find(done.aside / "snapshots") if (done.aside / "snapshots").exists() else []
    assert [f.problem for f in moved] == [None] * sum(s > base for s in (10, 20, 30))
    again = roll_back(run, step)
    assert (again.aside, again.moved) == (None, ())


@pytest.mark.parametrize(("step", "attempt"), [(33, 2), (38, 3)])
def test_rollback_can_target_an_intermediate_attempt(run: RunFolder, step: int, attempt: int) -> None:
    """Attempt 3 replayed attempt 2 to step 34 and trained to 40. The segments of both are truncated."""
    keep_only_rank_0(run)
    write(run.journal, 0, range(35, 41), world_size=1, attempt=3, base_step=34, base_attempt=2)
    assert survey(run).reach() == [(10, 28), (30, 40)]
    done = roll_back(run, step)
    newest = survey(run).newest
    assert newest is not None and (newest.end, newest.covered.attempt, done.snapshot_step) == (step, attempt, 30)


def test_rollback_moves_newer_in_memory_snapshots_aside(run: RunFolder) -> None:
    keep_only_rank_0(run)
    with Snapshots(run.snapshots, keep=9) as snapshots:
        memory = memory_folder(run.snapshots)
        state = {MARK: {"run": "r", "attempt": 2}}
        snapshots.save(40, {"model/a": torch.zeros(2)}, state, memory=memory, wait=True)
        assert survey(run).in_memory == (40,)
        done = roll_back(run, 33)
        assert "memory/step-00000040" in done.moved and done.aside is not None
        assert (done.aside / "memory" / "rank-0" / "step-00000040" / "manifest.json").is_file()
        assert not memory.exists() and retired_memory_folders(run.snapshots) == [memory]
        memory.mkdir()  # what another host still has
        now = memory_folder(run.snapshots)
        assert now != memory and restore_from_memory(snapshots.target, now, frees_memory=True, former=[memory]) is None
        assert not memory.exists()
    newest = survey(run).newest
    assert newest is not None and newest.end == 33


@pytest.mark.parametrize("copies", [0, 1])
def test_rollback_on_a_full_disk_changes_nothing(run: RunFolder, monkeypatch: pytest.MonkeyPatch, copies: int) -> None:
    """The disk fills up while the rollback copies either the segment or the in-memory snapshot."""
    keep_only_rank_0(run)
    with Snapshots(run.snapshots, keep=9) as snapshots:
        memory = memory_folder(run.snapshots)
        snapshots.save(40, {"model/a": torch.zeros(2)}, {}, memory=memory, wait=True)
        before = {path: path.read_bytes() if path.is_file() else b"" for path in run.root.rglob("*")}
        copied: list[Path] = []

        def copy_until_disk_full(source: Path, target: Path) -> None:
            if len(copied) == copies:
                raise OSError(errno.ENOSPC, "No space left on device", str(target))
            copied.append(target)
            target.write_bytes(source.read_bytes())

        monkeypatch.setattr(shutil, "copy2", copy_until_disk_full)
        with pytest.raises(CheckpointError) as told:
            roll_back(run, 33, ready=lambda: pytest.fail("something moves"))
        assert str(told.value).startswith(
            "The run could not be rolled back: No space left on device.\n  field:     aside\n"
        )
        assert told.value.next_step == "Nothing has changed. Free some space, and run the same command again."
        assert "aside" in told.value.found and len(copied) == copies
        after = {path: path.read_bytes() if path.is_file() else b"" for path in run.root.rglob("*")}
        assert {path: data for path, data in after.items() if path.name != "aside"} == before
        assert survey(run).in_memory == (40,)
        shutil.rmtree(memory)


@pytest.mark.parametrize("how", ["damaged", "far shorter"])
def test_rollback_keeps_coverage_when_one_rank_lost_records(tmp_path: Path, how: str) -> None:
    """Truncating the damaged file at its first bad record would make the rank look killed at that step."""
    run = RunFolder(tmp_path / "run")
    run.create()
    snapshot(run, 10, 1)
    for rank in range(RANKS):
        write(run.journal, rank, range(11, 13 if (rank, how) == (1, "far shorter") else 91))
    if how == "damaged":
        path = next(slot.path for slot in slots(run.journal) if slot.rank == 1)
        whole = path.read_bytes()
        at = whole.rindex(b"TKJR", 0, len(whole) // 4)
        path.write_bytes(whole[: at + 30] + b"?" + whole[at + 31 :])
    assert [(lead.end, lead.covered.lost) for lead in survey(run).leads] == [(90, (1,))]
    assert roll_back(run, 60).replayed == 50
    assert [(lead.end, lead.covered.lost) for lead in survey(run).leads] == [(60, (1,))]
    assert roll_back(run, 60).moved == ()


def test_rollback_handles_a_changed_world_size(run: RunFolder) -> None:
    """The snapshot has one rank and the following journal has three, so a resume uses three."""
    for slot in slots(run.journal):
        slot.path.unlink()
    for rank in range(RANKS):
        write(run.journal, rank, range(31, 36), attempt=3, base_step=30, base_attempt=2)
    newest = survey(run).newest
    assert newest is not None and newest.end == 35
    assert newest.base is not None and (newest.base.world_size, newest.found.world_size) == (RANKS, 1)
    assert roll_back(run, 33).replayed == 3
    newest = survey(run).newest
    assert newest is not None and newest.end == 33


@pytest.mark.parametrize(
    ("step", "expected"), [(29, "steps 20 to 28, after the snapshot of step 20"), (5, "steps 10 to 28, 30 to 35")]
)
def test_unreachable_step_is_refused_without_changes(run: RunFolder, step: int, expected: str) -> None:
    keep_only_rank_0(run)
    before = sorted(path for path in run.root.rglob("*"))
    with pytest.raises(CheckpointError) as told:
        roll_back(run, step)
    assert f"expected:  {expected}" in str(told.value) and "--inspect" in str(told.value)
    assert sorted(path for path in run.root.rglob("*")) == before
