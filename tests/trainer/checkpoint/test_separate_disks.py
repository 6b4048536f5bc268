"""Ranks with separate run folders: each disk is enough on its own, and together they resume bitwise."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from ranks import Context, Pool
from support import journal_runs
from support.journal_runs import INT4, Wide, uneven_batches
from support.small_runs import config, digest, events, loss_fn, losses, open_rank, starts
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import diskspace, find, layout, newest_good
from trainingkit.recovery.journal import roll_back
from trainingkit.recovery.pretrained import load_weights, mark_pretrained
from trainingkit.recovery.reading import best_snapshot
from trainingkit.sync.auto.levels import START_CODEC, Level, LevelChange, write_change
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.rng import seed_all
from trainingkit_lab.whole_snapshots import load_new

STEPS = 10
LOCAL_STEPS = f"every(3)|{INT4}"
CODECS = [INT4, *(pytest.param(codec, marks=pytest.mark.slow) for codec in ("none", "auto", LOCAL_STEPS))]
FROZEN = "body.3.weight"


def build_model(options: dict[str, Any]) -> Wide:
    seed_all(options.get("seed", 1))
    model = Wide()
    model.get_parameter(FROZEN).requires_grad_("frozen" not in options)
    if options.get("frozen") == "pretrained":
        mark_pretrained(model, [FROZEN])
    return model


def _train(context: Context, folder: str, options: dict[str, Any]) -> str:
    """Train with the faults that `options` schedules, and return a digest of the final state."""
    model = build_model({**options, "seed": 1 + context.rank} if options.get("unequal") else options)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.02)
    seed_all(2 + context.rank)
    snapshot = {"every": 4, "keep": 2, **options.get("snapshot", {})}
    sync = {"codec": options.get("codec", INT4)}
    if sync["codec"] == "auto":
        sync["replay"] = str(Path(folder).with_name("levels.jsonl"))
    settings = config(run={"steps": STEPS}, sync=sync, snapshot=snapshot)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings) as kit:
        for batch in kit.batches(uneven_batches(context.rank)):
            kit.step(loss_fn, batch)
            step = kit.step_number
            if "best" in options:
                kit.evaluate([batch], lambda *_, step=step: torch.tensor(1.0 + abs(step - options["best"])))
            if options.get("drift") == step and context.rank == 1:
                model.get_parameter(FROZEN).data.mul_(options["factor"])
            if options.get("stop") == step:
                kit.stopped = "the test"
            if options.get("crash") == step:
                kit._runtime.checkpointer.wait()
                raise TrainingKitError("crashed")
    return digest([model.state_dict(), optimizer.state_dict(), torch.get_rng_state()])


def train_rank(context: Context, folder: str, options: dict[str, Any]) -> str:
    """Return a digest of the final state, or the error message."""
    free_bytes = 0 if options.get("full") == context.rank else 1 << 40
    with mock.patch.object(diskspace, "free_bytes", return_value=free_bytes):
        try:
            return _train(context, folder, options)
        except TrainingKitError as error:
            if not options.get("fails"):
                raise
            return str(error)


def train(pool: Pool, root: Path, disks: str, **options: Any) -> list[str]:
    """Train with one rank per character of `disks`, which names the rank's run folder."""
    return pool.run(train_rank, len(disks), str(root / f"disks-{disks}"), options)


def saved(folder: Path) -> tuple[int, str]:
    """Return the newest snapshot's step and a digest of its model."""
    found, damaged = newest_good(folder / "snapshots")
    assert found is not None and not damaged
    return found.step, digest(load_new(found.path, only="model/")[0])


def notices(folder: Path) -> str:
    return "\n".join(text for _, _, text in events(folder))


@pytest.mark.parametrize("codec", CODECS)
def test_resume_is_bitwise_and_copies_nothing(pool: Pool, tmp_path: Path, codec: str) -> None:
    for step, level in (
        (0, START_CODEC),
        (3, "none"),
        (4, INT4),
        (7, START_CODEC),
    ):  # otherwise "auto" depends on timing
        write_change(tmp_path / "levels.jsonl", LevelChange(step, Level(level), "test"))
    expected = train(pool, tmp_path, "sss", codec=codec)
    train(pool, tmp_path, "aab", codec=codec, stop=5)
    assert train(pool, tmp_path, "aab", codec=codec) == expected
    assert "from a peer" not in notices(tmp_path / "a")
    for disk in "ab":
        assert saved(tmp_path / disk) == saved(tmp_path / "s")
        assert [found.step for found in find(tmp_path / disk / "snapshots")] == [10, 8]
        assert all(losses(tmp_path / disk, rank) == losses(tmp_path / "s", rank) for rank in range(3))


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), [("ab", "ba"), ("aa", "ba")])
def test_ranks_may_move_to_another_disk(pool: Pool, tmp_path: Path, before: str, after: str) -> None:
    train(pool, tmp_path, before, codec=LOCAL_STEPS, stop=5)
    assert train(pool, tmp_path, after, codec=LOCAL_STEPS) == train(pool, tmp_path, "ss", codec=LOCAL_STEPS)


@pytest.mark.long_variants
@pytest.mark.parametrize("codec", ["none", INT4, LOCAL_STEPS])
@pytest.mark.parametrize("after", ["nb", *(pytest.param(disks, marks=pytest.mark.slow) for disks in ("b", "bnm"))])
def test_run_resumes_from_a_single_disk(pool: Pool, tmp_path: Path, codec: str, after: str) -> None:
    train(pool, tmp_path, "ab", codec=codec, stop=5)
    shutil.rmtree(tmp_path / "a")
    resumed = train(pool, tmp_path, after, codec=codec)
    for disk in after:
        assert [start.start_step for start in starts(tmp_path / disk, 0)] == [0, 5]
        assert saved(tmp_path / disk) == (STEPS, saved(tmp_path / "b")[1])
        assert ("per-rank tensors of rank 0" in notices(tmp_path / disk)) == (codec != "none")
        assert (tmp_path / disk / "recipe.toml").exists()
    if (codec, after) == ("none", "nb"):
        assert resumed == train(pool, tmp_path, "ss", codec=codec)


@pytest.mark.slow
def test_a_damaged_copy_is_replaced_from_a_peer(pool: Pool, tmp_path: Path) -> None:
    train(pool, tmp_path, "ab", codec="none", stop=5)
    file = next((tmp_path / "a/snapshots/step-00000005").glob("model-*"))
    file.write_bytes(file.read_bytes()[::-1])
    assert train(pool, tmp_path, "ab", codec="none") == train(pool, tmp_path, "ss", codec="none")
    assert "snapshot of step 5 from a peer" in notices(tmp_path / "a")


@pytest.mark.slow
def test_resume_is_exact_if_only_one_disk_finalized_the_snapshot(pool: Pool, tmp_path: Path) -> None:
    train(pool, tmp_path, "ab", stop=5)
    folder = tmp_path / "b/snapshots"
    layout.published_path(folder, 5).rename(layout.hidden_path(folder, 5, "partial"))
    assert train(pool, tmp_path, "ab") == train(pool, tmp_path, "ss")


def test_a_full_disk_warns_once_and_the_other_disk_saves(pool: Pool, tmp_path: Path) -> None:
    has_result, is_full = train(pool, tmp_path, "ab", full=1, fails=True)
    assert has_result == train(pool, tmp_path, "cd")[0]
    assert "the disk is full" in is_full and f"in {tmp_path / 'a'}, but not on this host" in is_full
    assert notices(tmp_path / "a").count("Training continues") == 1
    assert saved(tmp_path / "a")[0] == STEPS
    assert find(tmp_path / "b/snapshots") == []


@pytest.mark.parametrize("has_id", [True, False])
def test_folders_of_different_runs_are_refused(pool: Pool, tmp_path: Path, has_id: bool) -> None:
    train(pool, tmp_path, "ab", stop=1)
    train(pool, tmp_path, "d", stop=2)
    if not has_id:
        RunFolder(tmp_path / "d").history.unlink()
    assert all("different runs" in error for error in train(pool, tmp_path, "ad", fails=True))
    assert (saved(tmp_path / "a")[0], saved(tmp_path / "d")[0]) == (1, 2)


@pytest.mark.long
def test_memory_snapshots_survive_the_loss_of_a_host(pool: Pool, tmp_path: Path) -> None:
    options = {"codec": "none", "frozen": "stored", "snapshot": {"every": 0, "memory_every": 3}}
    train(pool, tmp_path, "abb", crash=7, fails=True, **options)
    assert train(pool, tmp_path, "nbb", **options) == train(pool, tmp_path, "sss", **options)
    train(pool, tmp_path, "a", **options)
    assert [starts(tmp_path / disk, 0)[-1].start_step for disk in "na"] == [6, 6]


@pytest.mark.parametrize("after", ["nmc", *(pytest.param(disks, marks=pytest.mark.slow) for disks in ("abc", "cab"))])
def test_rollback_on_one_disk_applies_to_all_hosts(pool: Pool, tmp_path: Path, after: str) -> None:
    first = pool.run(journal_runs.train, 3, str(tmp_path / "disks-abc"), {}, None, {})
    roll_back(RunFolder(tmp_path / "c"), 10)
    resumed = pool.run(journal_runs.train, 3, str(tmp_path / f"disks-{after}"), {}, None, {"only": True})
    for (states, _), (_, begun) in zip(first, resumed, strict=True):
        compared = ("model", "optimizer", "rate") if "n" in after else states[10]
        assert begun["step"] == 10
        assert {key: begun[key] for key in compared} == {key: states[10][key] for key in compared}
    if after == "abc":
        assert [path.name for path in (tmp_path / "a/journal").glob("rank-*")] == ["rank-0"], "no segment was copied"


def test_snapshot_fails_if_replica_weights_have_diverged(pool: Pool, tmp_path: Path) -> None:
    errors = train(pool, tmp_path, "ab", drift=7, factor=1.5, fails=True)
    assert all("step 8 was not saved" in error and FROZEN in error for error in errors)
    train(pool, tmp_path, "cd", drift=7, factor=1 + 1e-6)
    assert [saved(tmp_path / disk)[0] for disk in "abcd"] == [4, 4, STEPS, STEPS]


def test_frozen_weights_are_stored_once_per_disk(pool: Pool, tmp_path: Path) -> None:
    train(pool, tmp_path, "ab", codec="none", frozen="stored", stop=5)
    resumed = train(pool, tmp_path, "nb", codec="none", frozen="stored", seed=7)
    assert resumed == train(pool, tmp_path, "ss", codec="none", frozen="stored")
    for disk in "nb":
        older, newer = (tmp_path / disk).glob("snapshots/step-*/frozen-*")
        assert older.samefile(newer)


def test_pretrained_weights_are_omitted_and_verified(pool: Pool, tmp_path: Path) -> None:
    train(pool, tmp_path, "ab", frozen="pretrained", stop=5)
    errors = train(pool, tmp_path, "ab", frozen="pretrained", seed=7, fails=True)
    assert all("pretrained weights differ" in error for error in errors)
    assert train(pool, tmp_path, "ab", frozen="pretrained") == train(pool, tmp_path, "ss", frozen="stored")
    snapshot, model = layout.published_path(tmp_path / "b/snapshots", STEPS), build_model({"frozen": "pretrained"})
    assert f"model/{FROZEN}" not in load_new(snapshot, only="model/")[0]
    load_weights(snapshot, model)
    assert digest({f"model/{name}": t for name, t in model.state_dict().items()}) == saved(tmp_path / "s")[1]


def test_pretrained_weights_that_differ_between_hosts_are_stored(pool: Pool, tmp_path: Path) -> None:
    train(pool, tmp_path, "ab", frozen="pretrained", unequal=True, stop=5)
    train(pool, tmp_path, "ab", frozen="pretrained", unequal=True)
    model = build_model({"frozen": "pretrained", "seed": 2})
    load_weights(layout.published_path(tmp_path / "b/snapshots", STEPS), model)
    assert model.get_parameter(FROZEN).equal(build_model({}).get_parameter(FROZEN))


def test_every_disk_keeps_the_best_snapshot(pool: Pool, tmp_path: Path) -> None:
    options = {"best": 3, "snapshot": {"keep": 1, "keep_best": True}}
    train(pool, tmp_path, "ab", stop=5, **options)
    train(pool, tmp_path, "nb", **options)
    for folder in (tmp_path / "n/snapshots", tmp_path / "b/snapshots"):
        assert [found.step for found in find(folder)] == [STEPS, 3]
        assert best_snapshot(folder) == (find(folder)[1], 1.0)
