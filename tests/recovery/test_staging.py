"""Snapshots stage no more than their limit, and hold the values from the time of the save."""

from __future__ import annotations

import threading
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist

from ranks import Context, Pool
from support.tensor_meter import allocator_peak
from trainingkit.cluster.machine import CPU_STAGING_BYTES, staging_limit
from trainingkit.core.errors import CheckpointError
from trainingkit.device import Event
from trainingkit.recovery import Snapshots, find, layout, staging, store
from trainingkit.recovery.reading import open_tensors
from trainingkit.recovery.store import TensorStream
from trainingkit_lab.whole_snapshots import load_new

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]
TENSOR_BYTES = 40_000


def state(device: str = "cpu") -> dict[str, torch.Tensor]:
    """Return eight slices of one storage, as a bucket's residuals are."""
    flat = torch.arange(2.0 * TENSOR_BYTES, device=device)
    return {str(number): part for number, part in enumerate(flat.chunk(8))}


@pytest.fixture(autouse=True)
def small_units(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the file, block and chunk sizes, so that a small state spans several of each."""
    monkeypatch.setattr(store, "FILE_BYTES", TENSOR_BYTES)
    monkeypatch.setattr(staging, "BLOCK_BYTES", 1 << 14)
    monkeypatch.setattr(store, "CHUNK_BYTES", 25_000)


@pytest.mark.parametrize("kind", DEVICES)
def test_staged_copies_hold_the_latest_values(kind: str) -> None:
    buffer, weight = staging.Staging(), torch.ones(1000, device=kind)
    for step in range(2):
        if kind == "cuda":
            torch.cuda._sleep(100_000_000)
        weight.add_(1)
        (copied,) = buffer.copy({"weight": TensorStream.from_tensor(weight)})["weight"].chunks()
        weight.add_(1)
        Event(weight.device).synchronize()
        assert copied.view(torch.float32).eq(2 + 2 * step).all()
        assert copied.is_pinned() == (kind == "cuda")


@pytest.mark.parametrize("kind", DEVICES)
@pytest.mark.parametrize("staged", [0, 3, 8])
def test_save_blocks_only_for_files_beyond_the_staging_limit(tmp_path: Path, kind: str, staged: int) -> None:
    tensors, written, changed, write = state(kind), [], threading.Event(), store.write

    def write_staged_files_late(path, streams):
        assert len(written) < 8 - staged or changed.wait(120)
        written.append(write(path, streams))
        return written[-1]

    with mock.patch.object(store, "write", write_staged_files_late), Snapshots(tmp_path, keep=1) as snapshots:
        snapshots.save(1, tensors, {}, staging_bytes=(staged + 0.5) * TENSOR_BYTES)
        waited_for = len(written)
        for tensor in tensors.values():
            tensor.fill_(-1)
        changed.set()
    assert waited_for == 8 - staged
    for name, stored in open_tensors(lambda: layout.published_path(tmp_path, 1)).items():
        tensors[name].copy_(stored)
    torch.testing.assert_close(tensors, state(kind), rtol=0, atol=0)


def staged_tensors(context: Context, folder: Path) -> list[int]:
    """Save four times with various staging options, and return each peak allocation in units of `TENSOR_BYTES`."""
    group, tensors = dist.new_group(backend="gloo"), state()
    with (
        mock.patch.object(store, "FILE_BYTES", TENSOR_BYTES),
        Snapshots(folder, keep=1, rank=context.rank, world_size=2, group=group) as snapshots,
    ):
        calls = [{"wait": True}, {"staging_bytes": 1.5 * TENSOR_BYTES}, {}, {}]
        return [allocator_peak(lambda o=o: snapshots.save(1, tensors, {}, **o)) // TENSOR_BYTES for o in calls]


def test_each_rank_stages_only_assigned_tensors_and_reuses_the_buffer(pool: Pool, tmp_path: Path) -> None:
    for blocking, limited, unlimited, repeated in pool.run(staged_tensors, 2, tmp_path):
        assert (blocking, limited, repeated) == (0, 1, 0)
        assert 3 <= unlimited <= 4


def test_the_reported_cost_excludes_the_first_write_of_frozen_tensors(tmp_path: Path) -> None:
    wait = staging.LiveFiles.wait
    with (
        mock.patch.object(staging.LiveFiles, "wait", autospec=True, side_effect=wait) as waits,
        mock.patch("trainingkit.recovery.snapshots.time", perf_counter=lambda: waits.call_count),
        Snapshots(tmp_path, keep=1) as snapshots,
    ):
        assert [snapshots.save(step, state(), {}, frozen=["0"], staging_bytes=0) for step in (1, 2)] == [0, 1]


def test_a_failed_allocation_falls_back_to_live_tensors(tmp_path: Path) -> None:
    tensors = state()
    with mock.patch.object(staging, "host_buffer", side_effect=MemoryError), Snapshots(tmp_path, keep=1) as snapshots:
        snapshots.save(1, tensors, {})
        tensors["7"].zero_()
    torch.testing.assert_close(load_new(layout.published_path(tmp_path, 1))[0], state(), rtol=0, atol=0)


def test_failed_write_unblocks_training(tmp_path: Path) -> None:
    with mock.patch.object(store, "write", side_effect=OSError(5, "I/O")), Snapshots(tmp_path, keep=1) as snapshots:
        snapshots.save(1, state(), {}, staging_bytes=0)
        with pytest.raises(CheckpointError, match="could not be written"):
            snapshots.wait()
    assert find(tmp_path) == []


def test_interrupting_a_save_of_unstaged_tensors_fails_the_write() -> None:
    live = staging.LiveFiles(["file"])
    with mock.patch.object(live._released, "wait", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        live.wait()
    with pytest.raises(CheckpointError, match="interrupted"):
        live.written("file")


def test_the_default_limit_depends_on_the_device_and_the_free_memory() -> None:
    assert staging_limit(on_gpu=True, budgeted=True, local_ranks=4, available_bytes=80 << 30) == 10 << 30
    assert staging_limit(on_gpu=False, available_bytes=80 << 30) == CPU_STAGING_BYTES
    assert staging_limit(on_gpu=False, available_bytes=1000) == 500
    assert staging_limit(on_gpu=False, budgeted=True) == 0
    assert staging_limit("2GB", on_gpu=False, budgeted=True, available_bytes=0) == 2 * 10**9
