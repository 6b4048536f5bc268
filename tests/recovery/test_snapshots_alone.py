"""Single-process snapshots round-trip bitwise, and background failures are raised by the next call."""

import resource
import threading

import pytest
import torch

from support.saved_tensors import every_kind, same_bits
from support.system import small_file_system
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.recovery import Snapshots, diskspace, find, newest_good, read_shared
from trainingkit_lab.whole_snapshots import load, load_new


@pytest.fixture
def snapshots(tmp_path):
    with Snapshots(tmp_path / "snapshots", keep=2) as opened:
        yield opened


def test_every_tensor_kind_round_trips_bitwise(tmp_path, snapshots):
    saved = every_kind()
    seconds = snapshots.save(3, saved, {"lr": 0.1, "betas": (0.9, 0.95)}, shared={"epoch": 2}, wait=True)
    assert seconds > 0
    found, passed_over = newest_good(tmp_path / "snapshots")
    assert (found.step, found.world_size, found.problem, passed_over) == (3, 1, None, [])
    new, state = load_new(found.path)
    assert state == {"lr": 0.1, "betas": (0.9, 0.95)}
    assert read_shared(found.path) == {"epoch": 2}
    assert set(new) == set(saved)
    assert all(same_bits(new[name], saved[name]) for name in saved)
    own = {name: torch.ones_like(tensor) for name, tensor in saved.items()}
    addresses = {name: tensor.data_ptr() for name, tensor in own.items()}
    load(found.path, own)
    assert all(same_bits(own[name], saved[name]) for name in saved)
    assert {name: tensor.data_ptr() for name, tensor in own.items()} == addresses


def test_nothing_is_pickled(tmp_path, snapshots):
    snapshots.save(1, every_kind(), {}, wait=True)
    names = {path.name for path in (tmp_path / "snapshots" / "step-00000001").iterdir()}
    assert names == {
        "manifest.json",
        "rank-0.json",
        "shared.json",
        "state-00000.safetensors",
        "rank-0-00000.safetensors",
    }


def test_snapshot_without_tensors_loads(tmp_path, snapshots):
    snapshots.save(1, {}, {"x": 1}, wait=True)
    assert load_new(newest_good(tmp_path / "snapshots")[0].path) == ({}, {"x": 1})


def test_updates_after_save_do_not_affect_the_snapshot(tmp_path, snapshots):
    weight, state = torch.zeros(200_000), {"order": [0]}
    for step in range(1, 4):
        weight.fill_(step)
        state["order"][0] = step
        snapshots.save(step, {"w": weight}, state)
        weight.fill_(-1)
        state["order"][0] = -1
    snapshots.wait()
    for found in find(tmp_path / "snapshots"):
        tensors, state_back = load_new(found.path)
        assert tensors["w"].unique().tolist() == [found.step]
        assert state_back == {"order": [found.step]}


def test_staging_buffers_adapt_to_changing_tensors(tmp_path, snapshots):
    for step, tensor in enumerate([torch.ones(3), torch.ones(5).bfloat16(), torch.tensor(2)], start=1):
        snapshots.save(step, {"t": tensor, f"only {step}": tensor}, {})
        snapshots.wait()
        tensors, _ = load_new(newest_good(tmp_path / "snapshots")[0].path)
        assert set(tensors) == {"t", f"only {step}"}
        assert same_bits(tensors["t"], tensor)


def test_subset_of_tensors_can_be_loaded(tmp_path, snapshots):
    snapshots.save(1, {"model/w": torch.ones(2), "optim/w/step": torch.tensor(1.0)}, {}, wait=True)
    path = newest_good(tmp_path / "snapshots")[0].path
    assert set(load_new(path, only="model/")[0]) == {"model/w"}
    target = {"model/w": torch.zeros(2)}
    load(path, target, only="model/")
    assert target["model/w"].tolist() == [1, 1]


@pytest.mark.parametrize(
    ("target", "message"),
    [
        ({"a": torch.zeros(2), "c": torch.zeros(1)}, "missing: c; extra: b"),
        ({"a": torch.zeros(3), "b": torch.zeros(1)}, r"found:     \[2\] float32"),
        ({"a": torch.zeros(2, dtype=torch.bfloat16), "b": torch.zeros(1)}, r"expected:  \[2\] bfloat16"),
    ],
)
def test_mismatched_target_tensors_are_refused_and_unchanged(tmp_path, snapshots, target, message):
    snapshots.save(1, {"a": torch.ones(2), "b": torch.ones(1)}, {}, wait=True)
    with pytest.raises(CheckpointError, match=message):
        load(newest_good(tmp_path / "snapshots")[0].path, target)
    assert all(not tensor.any() for tensor in target.values())


def test_unserializable_state_is_refused_immediately(snapshots):
    with pytest.raises(CheckpointError, match=r"state\.sampler"):
        snapshots.save(1, {}, {"sampler": torch.zeros(1)})
    snapshots.wait()


@pytest.mark.parametrize("tensor", [torch.zeros(2).to_sparse(), torch.zeros(2, device="meta")])
def test_tensors_without_dense_data_are_refused(tmp_path, snapshots, tensor):
    with pytest.raises(CheckpointError, match="Only dense tensors"):
        snapshots.save(1, {"w": tensor}, {})
    assert find(tmp_path / "snapshots") == []


def test_save_rejects_tensor_keys_with_the_prefix_of_another_rank(snapshots):
    with pytest.raises(CheckpointError, match="rank-1/x"):
        snapshots.save(1, {"rank-1/x": torch.zeros(1)}, {})


def test_snapshot_retention_count_must_be_positive(tmp_path):
    with pytest.raises(ConfigError, match=r"snapshot\.keep"):
        Snapshots(tmp_path, keep=0)


def test_background_failure_raises_on_the_next_call_and_saving_recovers(tmp_path, snapshots):
    folder = tmp_path / "snapshots"
    snapshots.save(1, {"w": torch.ones(2)}, {}, wait=True)
    in_the_way = folder / ".step-00000002.partial"
    in_the_way.write_text("a file where a folder must go")
    snapshots.save(2, {"w": torch.ones(2)}, {})
    with pytest.raises(CheckpointError, match="could not be written"):
        snapshots.save(3, {"w": torch.ones(2)}, {})
    assert newest_good(folder)[0].step == 1
    in_the_way.unlink()
    snapshots.save(3, {"w": torch.ones(2)}, {}, wait=True)
    assert newest_good(folder)[0].step == 3
    assert not any(thread.name == "snapshot-writer" for thread in threading.enumerate())


def test_insufficient_space_is_detected_before_writing(tmp_path, snapshots):
    huge = diskspace.free_bytes(tmp_path) + 1
    with pytest.raises(CheckpointError, match="the disk is full") as caught:
        diskspace.require_space(tmp_path, huge)
    assert "free in" in caught.value.found
    assert "at least" in caught.value.expected
    assert "earlier snapshots are intact" in caught.value.next_step
    diskspace.require_space(tmp_path, 0)


def test_file_size_limit_error_keeps_the_previous_snapshot(tmp_path, snapshots):
    folder = tmp_path / "snapshots"
    snapshots.save(1, {"w": torch.ones(2)}, {}, wait=True)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        with pytest.raises(CheckpointError, match="File too large"):
            snapshots.save(2, {"w": torch.ones(100_000)}, {}, wait=True)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [path.name for path in folder.iterdir()] == ["step-00000001"]
    assert newest_good(folder)[0].step == 1


@pytest.fixture
def small_disk(tmp_path):
    with small_file_system(tmp_path / "disk", "1m") as folder:
        yield folder


@pytest.mark.parametrize("seen_beforehand", [True, False])
def test_full_disk_raises_and_keeps_the_previous_snapshot(small_disk, seen_beforehand, monkeypatch):
    if not seen_beforehand:
        monkeypatch.setattr(diskspace, "require_space", lambda folder, needed_bytes: None)
    with Snapshots(small_disk / "snapshots", keep=1) as snapshots:
        snapshots.save(1, {"w": torch.ones(100_000)}, {}, wait=True)
        with pytest.raises(CheckpointError, match="the disk is full") as caught:
            snapshots.save(2, {"w": torch.ones(200_000)}, {}, wait=True)
        assert caught.value.field == "snapshots"
        assert f"B free in {small_disk}" in caught.value.found
        assert ".partial" not in caught.value.found
        assert "800 kB" in caught.value.expected
        assert [path.name for path in (small_disk / "snapshots").iterdir()] == ["step-00000001"]
        snapshots.save(3, {"w": torch.ones(1000)}, {}, wait=True)
    assert newest_good(small_disk / "snapshots")[0].step == 3


def test_files_exceed_the_size_limit_only_for_a_single_tensor(tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.recovery.store.FILE_BYTES", 10_000)
    tensors = {f"t{i}": torch.full((1000,), float(i)) for i in range(7)} | {"large": torch.arange(20_000.0)}
    with Snapshots(tmp_path, keep=1) as snapshots:
        snapshots.save(1, tensors, {}, wait=True)
    sizes = sorted(path.stat().st_size for path in (tmp_path / "step-00000001").glob("*.safetensors"))
    assert len(sizes) >= 4 and sizes[-1] < 81_000 and sizes[-2] < 11_000
    back, _ = load_new(newest_good(tmp_path)[0].path)
    assert set(back) == set(tensors) and all(back[name].equal(values) for name, values in tensors.items())
