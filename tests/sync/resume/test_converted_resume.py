"""A resume from another rank's state, on another number of ranks, or from an earlier release is never silently off."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp

from ranks import Context, Pool
from support.compressed_models import INT4
from support.resumed_scripts import Script, logged_warnings
from trainingkit.core.errors import CheckpointError
from trainingkit.sync.resume.rank_states import rank_entries

LOCAL_SGD = "every(3)|none"
DILOCO = f"every(3, delay=1, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|{INT4}"


def resume_from_rank_0_state(context: Context, codec: str, sgd: bool, save_at: int) -> tuple[str, bool, str]:
    """Return the resumed run's weight digest, whether it equals the uninterrupted run's, and the warnings."""
    script = Script(codec, sgd=sgd)
    script.model[1].train(not sgd)  # in evaluation mode, BatchNorm's buffers stay constant
    script.train(range(save_at))
    script.save_files(context.tmp)
    script.train(range(save_at, 8))
    expected, _ = script.finish()
    script = Script(codec, sgd=sgd)
    script.model[1].train(not sgd)
    with logged_warnings() as warnings:
        script.load_files(context.tmp, rank=0)
    script.train(range(save_at, 8))
    weights, _ = script.finish()
    return weights, weights == expected, " ".join(warnings)


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("codec", "lost"), [(DILOCO, "optimizer state"), (INT4, "residuals"), (f"hidden|{INT4}", "trial weights")]
)
def test_loading_the_state_of_rank_0_on_another_rank_warns_of_the_missing_parts(pool: Pool, codec: str, lost: str):
    (weights, _, silent), (same, _, warning) = pool.run(resume_from_rank_0_state, 2, codec, False, 3)
    assert weights == same and not silent
    assert "not exact: rank-1-of-2 loaded the state of rank-0-of-2" in warning and lost in warning


def test_rank_0_state_resumes_exactly_without_per_rank_state(pool: Pool):
    assert [each[1:] for each in pool.run(resume_from_rank_0_state, 2, LOCAL_SGD, True, 3)] == [(True, "")] * 2


def load_on_some_ranks(context: Context, codec: str, ranks: tuple[int, ...]) -> str:
    """Resume with the synchronizer's state loaded only on `ranks`. Return the warnings and any error message."""
    script = Script(codec)
    script.train(range(3))
    script.save_files(context.tmp)
    script.finish()
    script = Script(codec)
    model, optimizer = torch.load(context.tmp / "shared.pt")
    script.model.load_state_dict(model)
    script.optimizer.load_state_dict(optimizer)
    with logged_warnings() as warnings:
        if context.rank in ranks:
            script.sync.load_state_dict(torch.load(context.tmp / f"sync-{context.rank}.pt"))
        try:
            script.train(range(3, 6))
        except CheckpointError as error:
            warnings.append(str(error))
    script.sync.close()
    return " ".join(warnings)


@pytest.mark.parametrize("codec", [LOCAL_SGD, INT4])
def test_loading_on_rank_0_alone_is_reported_on_all_ranks(pool: Pool, codec: str):
    assert all("resumed from different states" in text for text in pool.run(load_on_some_ranks, 2, codec, (0,)))


def test_resuming_without_the_state_is_reported(pool: Pool):
    assert "no state of the synchronizer was loaded" in pool.run(load_on_some_ranks, 2, LOCAL_SGD, ())[0]


def step_with_global_counter(_context: Context) -> list[str]:
    """Take a step with an optimizer state entry that belongs to no parameter, and return the warnings."""
    script = Script(INT4)
    state: Any = script.optimizer.state
    state["k"] = torch.tensor([3])
    with logged_warnings() as warnings:
        script.train(range(1))
    script.finish()
    return warnings


def test_an_optimizer_may_keep_a_counter_beside_the_states_of_its_parameters(pool: Pool):
    assert pool.run(step_with_global_counter, 2) == [[], []]


def train_and_save(context: Context, codec: str, folder: Path, shards: int) -> torch.Tensor:
    """Save in the middle of a round, and return the model that settling then gives."""
    script = Script(codec, shards=shards)
    script.train(range(5))
    script.save_distributed(folder)
    script.sync.settle()
    weights = script.weights()
    script.finish()
    return weights


def load_and_train(context: Context, codec: str, folder: Path, shards: int) -> tuple[torch.Tensor, str, str]:
    script = Script(codec, shards=shards)
    with logged_warnings() as warnings:
        script.load_distributed(folder, sync_first=True)
    script.sync.settle()
    weights = script.weights()
    script.train(range(5, 8))
    assert script.weights().isfinite().all()
    return weights, script.finish()[0], " ".join(warnings)


@pytest.mark.long
@pytest.mark.parametrize(
    ("codec", "old", "new"),
    [
        (LOCAL_SGD, 2, 3),
        (LOCAL_SGD, 2, 1),
        pytest.param(LOCAL_SGD, 3, 2, marks=pytest.mark.slow),
        pytest.param(INT4, 3, 2, marks=pytest.mark.slow),
        pytest.param("hidden|none", 2, 3, marks=pytest.mark.slow),
    ],
)
def test_changing_the_world_size_keeps_the_local_steps_of_all_old_ranks(pool: Pool, tmp_path: Path, codec, old, new):
    expected = pool.run(train_and_save, old, codec, tmp_path, 0)[0]
    results = pool.run(load_and_train, new, codec, tmp_path, 0)
    assert len({end for _, end, _ in results}) == 1
    assert f"saved by {old} ranks, and {new} continue" in results[0][2]
    torch.testing.assert_close(results[0][0], expected, rtol=0, atol=1e-6)


@pytest.mark.long
def test_resharded_resume_warns_and_continues_from_the_last_sync_round(pool: Pool, tmp_path: Path):
    pool.run(train_and_save, 4, DILOCO, tmp_path, 2)
    first, second = pool.run(load_and_train, 2, DILOCO, tmp_path, 0)
    assert first[1] == second[1] and "another part of the model" in first[2]


def resume_shards_from_rank_0_state(context: Context, codec: str) -> tuple[str, str]:
    script = Script(codec, shards=2)
    script.train(range(3))
    script.save_distributed(context.tmp / "all")
    if context.rank == 0:
        torch.save(script.sync.state_dict(), context.tmp / "sync.pt")
    script.finish()
    script = Script(codec, shards=2)
    script.load_distributed(context.tmp / "all")
    with logged_warnings() as warnings:
        script.sync.load_state_dict(torch.load(context.tmp / "sync.pt"))
    script.train(range(3, 7))
    return script.finish()[0], " ".join(warnings)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [DILOCO, INT4])
def test_shards_that_load_the_state_of_rank_0_warn_and_stay_equal(pool: Pool, codec: str):
    weights, warnings = zip(*pool.run(resume_shards_from_rank_0_state, 4, codec), strict=True)
    assert len(set(weights)) == 1
    assert ["not exact" in each for each in warnings] == [False, True, True, True]


def resume_legacy(context: Context, codec: str, shards: int, name: str) -> tuple[float, str]:
    """Resume from a state without per-rank entries. Return the error relative to the update, and the warnings."""
    script, name = Script(codec, shards=shards, sgd=True), name.format(context.rank)
    script.train(range(3))
    state, middle = script.sync.state_dict(), script.weights()
    for key in (*map(str, rank_entries(state)), "buckets", "plain_left"):
        state.pop(key, None)
    dcp.save({"model": script.model.state_dict(), name: dict(state)}, checkpoint_id=context.tmp / "old")
    script.train(range(3, 6))
    expected = script.weights()
    script.finish()
    script = Script(codec, shards=shards, sgd=True)
    state = {"model": script.model.state_dict(), name: script.sync.state_dict()}
    dcp.load(state, checkpoint_id=context.tmp / "old")
    script.model.load_state_dict(state["model"])
    with logged_warnings() as warnings:
        script.sync.load_state_dict(state[name])
    script.train(range(3, 6))
    error = float((script.weights() - expected).norm() / (expected - middle).norm())
    script.finish()
    return error, " ".join(warnings)


@pytest.mark.long
@pytest.mark.parametrize(
    ("codec", "shards", "name", "limit"),
    [
        (LOCAL_SGD, 2, "sync", 1e-6),
        (INT4, 0, "sync", 0.2),
        (LOCAL_SGD, 0, "sync", 1e-6),
        (f"every(3)|{INT4}", 0, "sync-{}", 1e-6),
    ],
)
def test_legacy_distributed_checkpoint_loads(pool: Pool, codec, shards, name, limit):
    for error, warning in pool.run(resume_legacy, 4 if shards else 2, codec, shards, name):
        assert error < limit and ("of only one rank" in warning) == (name == "sync")
