"""Split replicas replay their journal, and reach the bits of the run that wrote it."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from parallel import combinations
from parallel.replica_runs import write_recipe
from ranks import Context, Pool
from ranks.cli import run_cli
from trainingkit.core.records import EventRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.journal import survey
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.trainer import Trainer

SHARD, TENSOR, PIPELINE = {"parallel.shard": 2}, {"parallel.tensor": 2}, {"parallel.pipeline": 2}
JOURNAL = {
    "journal.steps": "squeezed",
    "sync.codec": "all|int4(block=64)",
    "sync.warmup_steps": 0,
    "sync.normalise": True,
    "optimizer.kind": "adamw",
    "optimizer.lr": 0.01,
    "optimizer.momentum": None,
    "step.clip_norm": 0.5,
    "batch.size": 4,
    "balance": "off",
    "snapshot.every": 3,
    "snapshot.keep": 9,
    "run.steps": 6,
}
SNAPSHOT = 3
long, slow = pytest.mark.long, pytest.mark.slow


class State(NamedTuple):
    """A rank's parameters, buffers and optimizer state, and the samples that the run has consumed."""

    tensors: list[bytes]
    samples: int


def frozen_first_stage() -> torch.nn.Module:
    model = combinations.llama().requires_grad_(False)
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.startswith(("lm_head", "model.norm")))
    return model


def train(context: Context, folder: str, recipe: str, disks: str = "") -> dict[int, State]:
    """Train to the end, and return the state at the start and after each step. `disks` has a letter for each rank."""
    trainer = Trainer(recipe, run=RunFolder(Path(folder + disks[context.rank : context.rank + 1])))
    kit, corpus = trainer.begin()
    state = kit.loop.state

    def capture() -> State:
        moments = [value for each in state.optimizer.state.values() for _, value in sorted(each.items())]
        with kit.loop.runtime.sync.global_weights():
            tensors = [
                *state.local_model.state_dict().values(),
                *([] if kit.loop.runtime.sync.local_steps else moments),
            ]
            data = sorted(each.detach().numpy().tobytes() for each in tensors if torch.is_tensor(each))
        feed = state.position.state_dict()["feed"]
        return State(data, feed["loader"]["samples"] if feed else 0)

    with kit:
        states = {kit.step_number: capture()}
        for batch in kit.batches(trainer.loader(kit, corpus)):
            kit.step(call_model, batch)
            states[kit.step_number] = capture()
    return states


def recipe_with(folder: Path, settings: dict[str, Any]) -> str:
    return write_recipe(folder, JOURNAL | settings)


def roll_back(run: Path, step: int) -> None:
    done = run_cli(["recover", str(run), "--to-step", str(step)], cwd=run.parent)
    assert done.code == 0, done.stderr


def events(run: Path, kind: str) -> list[str]:
    records, _ = read_records(RunFolder(run).metrics(0))
    return [each.text for each in records if isinstance(each, EventRecord) and each.event == kind]


def assert_resumed_at(step: int, resumed: list[dict[int, State]], original: list[dict[int, State]]) -> None:
    for rank, states in enumerate(resumed):
        assert min(states) == step
        assert states[step] == original[rank % len(original)][step]


@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        pytest.param(4, SHARD | {"balance": [3, 1]}, id="shard", marks=long),
        pytest.param(4, PIPELINE | {"step.clip": "adaptive"}, id="tied-pipeline", marks=long),
        pytest.param(4, PIPELINE | {"model.ref": f"{__file__}:frozen_first_stage"}, id="frozen-stage", marks=slow),
        pytest.param(4, SHARD | {"model.ref": f"{combinations.__file__}:drifting"}, id="buffers", marks=slow),
        pytest.param(4, SHARD | {"optimizer.kind": "muon"}, id="muon", marks=slow),
        pytest.param(6, TENSOR, id="three-replicas", marks=slow),
        pytest.param(8, TENSOR | PIPELINE, id="3d", marks=slow),
    ],
)
def test_replay_is_exact_with_the_same_replicas_and_with_one_fewer(
    pool: Pool, tmp_path: Path, ranks: int, settings: dict[str, Any]
) -> None:
    run, fewer = tmp_path / "run", tmp_path / "fewer"
    recipe = recipe_with(tmp_path, settings)
    original = pool.run(train, ranks, str(run), recipe)
    assert survey(RunFolder(run)).reach() == [(0, 6)]
    roll_back(run, 5)
    shutil.copytree(run, fewer)
    shutil.rmtree(run / "journal" / "rank-1")  # The next replica has its messages.
    assert_resumed_at(5, pool.run(train, ranks, str(run), recipe), original)
    assert "2 steps replayed" in events(run, "replay")[0]

    recipe = recipe_with(tmp_path, settings | {"balance": "off"})
    assert_resumed_at(5, pool.run(train, ranks - (4 if ranks == 8 else 2), str(fewer), recipe), original)


@long
def test_another_replica_continues_the_journal_and_counts_the_epochs(pool: Pool, tmp_path: Path) -> None:
    """Two epochs have 122 samples. Five steps take 16 each, and two more take 24."""
    run = tmp_path / "run"
    recipe = recipe_with(tmp_path, SHARD | {"run.steps": None, "run.epochs": 2})
    original = pool.run(train, 4, str(run), recipe)
    roll_back(run, 5)
    grown = pool.run(train, 6, str(run), recipe)
    assert_resumed_at(5, grown, original)
    assert {step: state.samples for step, state in grown[0].items()} == {5: 80, 6: 104, 7: 128}
    shutil.rmtree(run / "snapshots" / "step-00000007")
    shutil.rmtree(run / "snapshots" / "step-00000006")
    assert_resumed_at(7, pool.run(train, 6, str(run), recipe), grown)


@long
def test_sync_rounds_of_shards_are_replayed(pool: Pool, tmp_path: Path) -> None:
    run = tmp_path / "run"
    codec = {"sync.codec": "every(2)|all|int4(block=64)", "sync.normalise": None, "sync.warmup_steps": None}
    recipe = recipe_with(tmp_path, SHARD | codec)
    original = pool.run(train, 4, str(run), recipe)
    roll_back(run, 4)
    assert_resumed_at(4, pool.run(train, 4, str(run), recipe), original)


@slow
@pytest.mark.parametrize(("before", "after"), [("aabb", "bb"), ("abcd", "abcd"), ("abcd", "abed")])
def test_the_remaining_disks_replay_their_shards(pool: Pool, tmp_path: Path, before: str, after: str) -> None:
    recipe = recipe_with(tmp_path, SHARD | {"run.steps": 5})
    original = pool.run(train, 4, str(tmp_path / "run-"), recipe, before)
    for snapshot in tmp_path.glob("run-*/snapshots/step-00000005"):
        shutil.rmtree(snapshot)
    assert_resumed_at(5, pool.run(train, len(after), str(tmp_path / "run-"), recipe, after), original)


@long
def test_another_layout_reports_the_steps_that_it_cannot_replay(pool: Pool, tmp_path: Path) -> None:
    run = tmp_path / "run"
    pool.run(train, 4, str(run), recipe_with(tmp_path, SHARD))
    roll_back(run, 5)
    assert min(pool.run(train, 4, str(run), recipe_with(tmp_path, TENSOR))[0]) == SNAPSHOT
    reason = "the model is now split differently than when it was written"
    assert f"2 steps of the journal were not replayed: {reason}." in events(run, "journal")


@long
@pytest.mark.parametrize(("ranks", "codec"), [(2, "all|int4(block=64)"), (4, "none")])
def test_without_compressed_messages_the_run_says_that_it_keeps_no_journal(
    pool: Pool, tmp_path: Path, ranks: int, codec: str
) -> None:
    run = tmp_path / "run"
    pool.run(train, ranks, str(run), recipe_with(tmp_path, SHARD | {"sync.codec": codec, "run.steps": 1}))
    (notice,) = events(run, "journal")
    assert notice.startswith("The journal does not cover a run that sends no compressed gradients")
    assert not RunFolder(run).journal.exists()
