"""In-memory snapshots are restored to disk, using a neighbor's copy of a lost host's files."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from trainingkit.recovery import Snapshots, find
from trainingkit.recovery.diskspace import NotWritten, write_error
from trainingkit.recovery.in_memory import has_snapshot_in_memory, memory_folder, restore_from_memory
from trainingkit.recovery.locate import locate
from trainingkit_lab.whole_snapshots import load_new


def open_snapshots(context: Context, folder: str) -> tuple[Snapshots, Path]:
    """Return the `Snapshots` and the folder that stands in for this rank's host memory."""
    group = context.group if context.world_size > 1 else None
    snapshots = Snapshots(Path(folder) / "disk", keep=2, rank=context.rank, world_size=context.world_size, group=group)
    return snapshots, Path(folder) / f"host-{context.rank}"


def make_rank_tensors(rank: int, step: int) -> dict[str, torch.Tensor]:
    shared = {f"model/{name}": torch.full((700 + name,), float(step * 10 + name)) for name in range(5)}
    return {**shared, f"rank-{rank}/residual": torch.full((50 + rank,), rank + step / 8)}


def save_steps(context: Context, folder: str, on_disk: list[int], in_memory: list[int]) -> None:
    snapshots, memory = open_snapshots(context, folder)
    with snapshots:
        for step in sorted(on_disk + in_memory):
            where = memory if step in in_memory else None
            state = {"rank": context.rank, "step": step}
            snapshots.save(
                step, make_rank_tensors(context.rank, step), state, shared={"step": step}, memory=where, wait=True
            )


def restart(context: Context, folder: str) -> Any:
    """Restore from the in-memory snapshots as a restart does, and check that their memory is freed."""
    snapshots, memory = open_snapshots(context, folder)
    found = restore_from_memory(snapshots.target, memory, frees_memory=True)
    assert not memory.exists() or not any(memory.iterdir())
    return found


def check_newest_disk_snapshot(folder: Path, step: int, ranks: int) -> None:
    newest = find(folder / "disk")[0]
    assert (newest.step, newest.problem, newest.world_size) == (step, None, ranks)
    for rank in range(ranks):
        tensors, state = load_new(newest.path, of=rank)
        assert state == {"rank": rank, "step": step}
        assert set(tensors) == set(make_rank_tensors(rank, step))
        assert all(tensors[name].equal(values) for name, values in make_rank_tensors(rank, step).items())


@pytest.mark.parametrize("dead", range(3))
def test_snapshot_survives_the_loss_of_one_host(pool: Pool, tmp_path: Path, dead: int) -> None:
    """The run resumes with the remaining ranks, or with a replacement host."""
    pool.run(save_steps, 3, str(tmp_path), [4], [6, 8])
    kept = {path.name for path in (tmp_path / "host-1").rglob("*") if path.is_file()}
    assert {"rank-0.json", "rank-1.json", "manifest.json"} <= kept and "rank-2.json" not in kept
    assert sum(path.is_dir() for path in (tmp_path / "host-1" / "rank-1").iterdir()) == 1, "the one before is gone"
    shutil.rmtree(tmp_path / f"host-{dead}")
    if dead == 2:
        assert pool.run(restart, 2, str(tmp_path)) == [(8, 4)] * 2
    else:
        assert pool.run(restart, 3, str(tmp_path)) == [(8, 4)] * 3
    check_newest_disk_snapshot(tmp_path, 8, 3)
    assert pool.run(restart, 3, str(tmp_path)) == [None] * 3, "there is nothing left to do"


def test_snapshot_is_lost_with_two_neighboring_hosts(pool: Pool, tmp_path: Path) -> None:
    pool.run(save_steps, 3, str(tmp_path), [4], [6])
    shutil.rmtree(tmp_path / "host-1")
    shutil.rmtree(tmp_path / "host-0")
    assert pool.run(restart, 3, str(tmp_path)) == [None] * 3
    check_newest_disk_snapshot(tmp_path, 4, 3)


def test_in_memory_snapshot_older_than_the_disk_one_is_ignored(pool: Pool, tmp_path: Path) -> None:
    pool.run(save_steps, 2, str(tmp_path), [8], [6])
    assert pool.run(restart, 2, str(tmp_path)) == [None] * 2
    check_newest_disk_snapshot(tmp_path, 8, 2)


def test_damaged_copy_is_restored_from_the_neighboring_rank(pool: Pool, tmp_path: Path) -> None:
    pool.run(save_steps, 2, str(tmp_path), [], [6])
    own = tmp_path / "host-0" / "rank-0" / "step-00000006" / "rank-0.json"
    own.write_bytes(own.read_bytes()[:-1] + b"x")
    assert pool.run(restart, 2, str(tmp_path)) == [(6, 0)] * 2
    check_newest_disk_snapshot(tmp_path, 6, 2)


def test_single_process_restores_from_memory(tmp_path: Path) -> None:
    with Snapshots(tmp_path / "disk", keep=1) as snapshots:
        memory = tmp_path / "memory"
        snapshots.save(3, make_rank_tensors(0, 3), {"rank": 0, "step": 3}, memory=memory, wait=True)
        assert not (tmp_path / "disk").exists()
        assert restore_from_memory(snapshots.target, memory, frees_memory=True) == (3, 0)
    check_newest_disk_snapshot(tmp_path, 3, 1)


def test_retention_keeps_a_snapshot_from_memory_that_replaced_a_damaged_one(tmp_path: Path) -> None:
    with Snapshots(tmp_path / "disk", keep=2) as snapshots:
        memory = tmp_path / "memory"
        for where in (memory, None):
            snapshots.save(3, make_rank_tensors(0, 3), {"rank": 0, "step": 3}, memory=where, wait=True)
        file = tmp_path / "disk" / "step-00000003" / "rank-0.json"
        file.write_bytes(file.read_bytes()[:-1] + b"x")
        assert restore_from_memory(snapshots.target, memory, frees_memory=True) == (3, 0)
        located, skipped = locate(snapshots.target, print)
        assert located is not None and not skipped
        snapshots.save(4, make_rank_tensors(0, 4), {}, wait=True)
    assert [(status.step, status.problem) for status in find(tmp_path / "disk")] == [(4, None), (3, None)]


def test_failed_in_memory_save_keeps_the_previous_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Snapshots(tmp_path / "disk", keep=1) as snapshots:
        memory = tmp_path / "memory"
        snapshots.save(3, make_rank_tensors(0, 3), {"rank": 0, "step": 3}, memory=memory, wait=True)
        monkeypatch.setattr("trainingkit.recovery.diskspace.free_bytes", lambda folder: 10)
        with pytest.raises(NotWritten, match="the disk is full"):
            snapshots.save(4, make_rank_tensors(0, 4), {}, memory=memory, wait=True)
        monkeypatch.undo()
        assert restore_from_memory(snapshots.target, memory, frees_memory=True) == (3, 0)


def test_full_shared_memory_is_not_reported_as_a_full_disk() -> None:
    full = OSError(errno.ENOSPC, "No space left on device")
    error = write_error(full, Path("/dev/shm/trainingkit-0123456789abcdef0123456789abcdef/rank-0"), 10**6)
    assert "/dev/shm of this host is full" in str(error) and "disk" not in str(error)
    assert error.field == "snapshot.memory_every"
    assert "the disk is full" in str(write_error(full, Path("/dev/shm/trainingkit-bench-x/run/snapshots"), 10**6))


def test_recreated_run_folder_has_no_in_memory_snapshots(tmp_path: Path) -> None:
    folder = tmp_path / "snapshots"
    folder.mkdir()
    assert not has_snapshot_in_memory(folder, base=tmp_path)
    first = memory_folder(folder, base=tmp_path)
    assert not has_snapshot_in_memory(folder, base=tmp_path)
    (first / "rank-0" / "step-00000001").mkdir(parents=True)
    assert has_snapshot_in_memory(folder, base=tmp_path)
    assert memory_folder(folder, base=tmp_path) == first
    shutil.rmtree(folder)
    folder.mkdir()
    assert memory_folder(folder, base=tmp_path) != first
