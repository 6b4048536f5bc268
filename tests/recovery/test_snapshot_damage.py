"""Damaged snapshots are reported and skipped, and pruning never removes one that is still needed."""

import os
import random
import shutil

import pytest
import torch

from support.disk_faults import failing_reads
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import Snapshots, find, layout, newest_good
from trainingkit.recovery.locate import locate
from trainingkit.recovery.reading import IMPROVEMENTS, best_snapshot
from trainingkit_lab.whole_snapshots import load, load_new

TENSORS = {"w": torch.arange(3000.0), "b": torch.arange(3000.0) + 1}


@pytest.fixture(scope="module")
def pristine(tmp_path_factory):
    """Write intact snapshots of steps 1 and 2, and return their folder."""
    folder = tmp_path_factory.mktemp("run") / "snapshots"
    with Snapshots(folder, keep=5) as snapshots:
        for step in (1, 2):
            snapshots.save(step, {name: t + step for name, t in TENSORS.items()}, {"step": step}, wait=True)
    return folder


@pytest.fixture
def folder(pristine, tmp_path):
    """Return a copy of the intact snapshots for a test to damage."""
    return shutil.copytree(pristine, tmp_path / "snapshots")


def flip(path, rng):
    """Flip one random bit of the file."""
    raw = bytearray(path.read_bytes())
    position = rng.randrange(len(raw) * 8)
    raw[position // 8] ^= 1 << position % 8
    path.write_bytes(raw)


def swap(path, rng):
    """Swap the file's contents with those of a random file in the same folder."""
    other = rng.choice(sorted(p for p in path.parent.iterdir() if p != path))
    first, second = path.read_bytes(), other.read_bytes()
    path.write_bytes(second)
    other.write_bytes(first)


def from_other_step(path, rng):
    """Overwrite the file with its counterpart from the snapshot of step 1."""
    shutil.copy(path.parent.parent / "step-00000001" / path.name, path)


def as_link(path, rng):
    """Move the file out of the snapshot, and leave a symlink to it."""
    moved = path.parent.parent / "elsewhere"
    path.rename(moved)
    path.symlink_to(moved)


DAMAGES = {
    "flipped bit": flip,
    "cut": lambda path, rng: os.truncate(path, rng.randrange(path.stat().st_size)),
    "grown": lambda path, rng: path.write_bytes(path.read_bytes() + b"\0"),
    "gone": lambda path, rng: path.unlink(),
    "swapped": swap,
    "of another step": from_other_step,
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("seed", range(4))
def test_corrupt_snapshot_falls_back_to_the_previous_one(folder, damage, seed):
    rng = random.Random(f"{damage}{seed}")
    newest = folder / "step-00000002"
    files = sorted(newest.iterdir())
    if damage == "of another step":
        files = [path for path in files if path.name != "shared.json"]
    DAMAGES[damage](rng.choice(files), rng)
    found, passed_over = newest_good(folder)
    assert found.step == 1
    assert [bad.step for bad in passed_over] == [2]
    assert passed_over[0].problem
    tensors = {name: torch.zeros_like(t) for name, t in TENSORS.items()}
    with pytest.raises(CheckpointError, match="step-00000002 is damaged"):
        load(newest, tensors)
    assert all(not tensor.any() for tensor in tensors.values())
    assert load_new(found.path)[0]["w"].equal(TENSORS["w"] + 1)


def test_symlink_in_a_snapshot_is_rejected(folder):
    as_link(folder / "step-00000002" / "rank-0.json", random.Random(0))
    assert find(folder)[0].problem == "rank-0.json is not a regular file"


def test_snapshot_damage_messages_give_found_and_expected_values(folder):
    newest = folder / "step-00000002"
    size = (newest / "rank-0.json").stat().st_size
    (newest / "rank-0.json").write_bytes(b"x")
    assert find(folder)[0].problem == f"rank-0.json has the wrong size: found 1 bytes, expected {size}"
    (newest / "rank-0.json").write_bytes(b"x" * size)
    assert "rank-0.json has changed: found CRC-32" in str(find(folder)[0].problem)
    (newest / "rank-0.json").unlink()
    assert find(folder)[0].problem == f"rank-0.json is missing, expected {size} bytes"
    (newest / "manifest.json").unlink()
    assert find(folder)[0].problem == "manifest.json: there is none, so the snapshot was not finished"


def test_renamed_snapshot_folder_fails_validation(folder):
    (folder / "step-00000002").rename(folder / "step-00000009")
    assert find(folder)[0].problem == "manifest.json belongs to another snapshot: found step 2, expected 9"


def test_newest_good_returns_none_without_an_intact_snapshot(tmp_path):
    assert newest_good(tmp_path / "none") == (None, [])
    (tmp_path / "step-00000001").mkdir()
    found, passed_over = newest_good(tmp_path)
    assert found is None
    assert len(passed_over) == 1


def test_partial_snapshot_is_reported_and_later_removed(folder):
    layout.begin(folder, 3)
    found, passed_over = newest_good(folder)
    assert (found.step, [bad.step for bad in passed_over]) == (2, [3])
    with Snapshots(folder, keep=2) as snapshots:
        snapshots.save(4, TENSORS, {}, wait=True)
    assert [(f.step, f.problem) for f in find(folder)] == [(4, None), (2, None)]
    assert len(list(folder.iterdir())) == 2


def test_snapshot_moved_aside_during_replacement_is_still_found(folder):
    (folder / "step-00000002").rename(layout.hidden_path(folder, 2, "replaced"))
    assert newest_good(folder)[0].step == 2
    with Snapshots(folder, keep=2) as snapshots:
        snapshots.save(2, TENSORS, {"again": True}, wait=True)
    found = find(folder)
    assert [(f.step, f.path.name) for f in found] == [(2, "step-00000002"), (1, "step-00000001")]
    assert load_new(found[0].path)[1] == {"again": True}


@pytest.mark.parametrize("damaged", [True, False])
def test_saving_a_step_again_replaces_its_snapshot(folder, damaged):
    if damaged:
        (folder / "step-00000002" / "rank-0.json").unlink()
    with Snapshots(folder, keep=2) as snapshots:
        snapshots.save(2, TENSORS, {"again": True}, wait=True)
    assert sorted(path.name for path in folder.iterdir()) == ["step-00000001", "step-00000002"]
    assert load_new(newest_good(folder)[0].path)[1] == {"again": True}


def test_pruning_keeps_the_newest_and_the_last_intact_snapshot(tmp_path):
    with Snapshots(tmp_path, keep=2) as snapshots:
        for step in (5, 10, 15, 20):
            snapshots.save(step, {"w": torch.ones(2)}, {}, wait=True)
        assert [f.step for f in find(tmp_path)] == [20, 15]
        (tmp_path / "step-00000020" / "manifest.json").unlink()
        snapshots.save(17, {"w": torch.ones(2)}, {}, wait=True)
    assert [(f.step, f.problem is None) for f in find(tmp_path)] == [(20, False), (17, True), (15, True)]


def test_older_damaged_snapshots_are_pruned_with_a_reason(folder):
    (folder / "step-00000001" / "rank-0.json").unlink()
    removed = layout.prune(folder, keep=5, just_written=2)
    reasons = {layout.step_of(path): reason.split(",")[0] for path, reason in removed.items()}
    assert reasons == {1: "damaged: rank-0.json is missing"}


def test_known_corrupt_snapshot_does_not_count_toward_retention(folder):
    changed = folder / "step-00000001"
    removed = layout.prune(folder, keep=5, just_written=2, distrusted={changed, folder / "step-00000002"})
    assert removed == {changed: "damaged: its contents have changed"}


def test_saving_an_earlier_step_does_not_prune_it(folder):
    with Snapshots(folder, keep=1) as snapshots:
        snapshots.save(1, TENSORS, {"again": True}, wait=True)
    assert [f.step for f in find(folder)] == [2, 1]


UNLISTED = ("notes.txt", ".DS_Store", "._model-00000.safetensors", "merged.safetensors", "plots/loss.png")


def add_unlisted(snapshot):
    for name in UNLISTED:
        (snapshot / name).parent.mkdir(exist_ok=True)
        (snapshot / name).write_text(name)


def read_files(snapshot):
    return {str(path.relative_to(snapshot)): path.read_bytes() for path in snapshot.rglob("*") if path.is_file()}


def test_unlisted_files_are_ignored_when_loading(folder):
    add_unlisted(folder / "step-00000002")
    found, passed_over = newest_good(folder)
    assert (found.step, passed_over) == (2, [])
    assert load_new(found.path)[0]["w"].equal(TENSORS["w"] + 2)


@pytest.mark.parametrize("lacks_manifest", [False, True])
def test_unlisted_files_outlast_their_snapshot(folder, lacks_manifest):
    old = folder / "step-00000001"
    add_unlisted(old)
    if lacks_manifest:
        (old / "manifest.json").unlink()
    assert list(layout.prune(folder, keep=1, just_written=2)) == [old]
    assert read_files(old) == {name: name.encode() for name in UNLISTED}
    assert [each.step for each in find(folder)] == [2]


@pytest.mark.parametrize("was_pruned", [False, True])
def test_saving_a_step_again_keeps_its_unlisted_files(folder, was_pruned):
    old = folder / "step-00000001"
    add_unlisted(old)
    if was_pruned:
        layout.prune(folder, keep=1, just_written=2)
    with Snapshots(folder, keep=2) as snapshots:
        snapshots.save(1, TENSORS, {"again": True}, wait=True)
    assert load_new(old)[1] == {"again": True}
    assert read_files(old).items() >= {name: name.encode() for name in UNLISTED}.items()


def test_link_to_a_snapshot_on_another_disk_is_not_pruned(folder, tmp_path):
    link = folder / "step-00000001"
    link.symlink_to(link.rename(tmp_path / "archive"))
    assert layout.prune(folder, keep=1, just_written=2) == {}
    assert load_new(link)[1] == {"step": 1}


@pytest.mark.parametrize("name", ["manifest.json", "rank-0.json", "model-", "state-"])
@pytest.mark.parametrize("earlier_reads", range(3))
def test_one_read_error_is_retried(folder, name, earlier_reads):
    with failing_reads(f"step-00000002/{name}", times=1, after=earlier_reads):
        found, passed_over = newest_good(folder)
        tensors, state = load_new(found.path)
    assert (passed_over, state) == ([], {"step": 2})
    assert tensors["w"].equal(TENSORS["w"] + 2)


def test_unreadable_snapshot_is_not_replaced_by_an_older_one(folder):
    with Snapshots(folder, keep=5) as snapshots:
        snapshots.save(3, TENSORS, {}, shared={IMPROVEMENTS: [(2, 0.1), (1, 0.5)]}, wait=True)
        with failing_reads("step-00000002/rank-0.json"), pytest.raises(CheckpointError, match="cannot be read"):
            best_snapshot(folder)
        with failing_reads("step-00000003/rank-0.json"):
            for choose in (lambda: newest_good(folder), lambda: locate(snapshots.target, print)):
                with pytest.raises(CheckpointError, match="step-00000003 cannot be read"):
                    choose()
        snapshots.save(4, TENSORS, {}, wait=True)
    assert [(each.step, each.problem) for each in find(folder)] == [(step, None) for step in (4, 3, 2, 1)]


def test_unreadable_snapshot_is_kept_and_does_not_count(folder):
    warnings = []
    with Snapshots(folder, keep=2, warn=warnings.append) as snapshots, failing_reads("step-00000002/manifest.json"):
        snapshots.save(3, TENSORS, {}, wait=True)
    assert [(each.step, each.problem) for each in find(folder)] == [(3, None), (2, None), (1, None)]
    assert len(warnings) == 1


@pytest.mark.parametrize("protection", [{"best_steps": [2, 1]}, {"stable_step": 2}])
def test_damaged_protected_snapshot_is_kept_with_the_next_best_and_reported_once(folder, protection):
    (folder / "step-00000002" / "rank-0.json").unlink()
    remains = read_files(folder / "step-00000002")
    warnings = []
    with Snapshots(folder, keep=1, warn=warnings.append) as snapshots:
        for step in (3, 4):
            snapshots.save(step, TENSORS, {}, wait=True, **protection)
    assert [(each.step, each.problem is None) for each in find(folder)] == [(4, True), (2, False), (1, True)]
    assert read_files(folder / "step-00000002") == remains
    assert len(warnings) == 1 and "step 2" in warnings[0]
