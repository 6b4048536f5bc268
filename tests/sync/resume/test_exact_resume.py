"""A script that saves `sync.state_dict()` on every rank resumes bitwise like the run that was never interrupted."""

from __future__ import annotations

import contextlib
import math
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp

from ranks import Context, Pool
from support.compressed_models import INT4, batch, digest, loss_of
from support.resumed_scripts import Script, logged_warnings
from support.slow_link import pretend_link

DILOCO = "every(3, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|none"
STREAMING = f"every(4, fragments=2, delay=1)|{INT4}"
SAVE_AT = 5


def check_exact_resume(context: Context, codec: str, options: dict[str, Any], save_at: int = SAVE_AT) -> bool:
    """Check that each checkpoint format and load order resumes bitwise. Return whether the run used local steps."""
    files, distributed = context.tmp / "files", context.tmp / "distributed"
    save_at += 4 * (codec == "auto")  # by then it has measured enough steps, and has made its last choice
    steps = save_at + 4
    link = pretend_link(context, 1e3) if codec == "auto" else contextlib.nullcontext()
    with link:
        script = Script(codec, **options)
        script.train(range(steps))
        local_steps, expected = script.sync.local_steps, script.finish()
        script = Script(codec, **options)
        script.train(range(save_at))
        loads = [(Script.load_distributed, distributed)]
        script.save_distributed(distributed)
        if not options.get("shards"):
            loads.append((Script.load_files, files))
            script.save_files(files)
        script.train(range(save_at, steps))
        assert script.finish() == expected, "saving changed the run"
        for load, folder in loads:
            for sync_first in (False, True):
                script = Script(codec, **options)
                with logged_warnings() as warnings:
                    load(script, folder, sync_first=sync_first)
                    script.train(range(save_at, steps))
                assert script.finish() == expected, (load.__name__, sync_first)
                assert codec == "auto" or not warnings
    return local_steps


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("ranks", "codec", "options"),
    [
        (2, STREAMING, {}),
        (3, INT4, {}),
        (2, DILOCO, {"sgd": True}),
        (2, f"hidden|{INT4}", {}),
        (4, STREAMING, {"shards": 2}),
        pytest.param(4, INT4, {"shards": 2}, marks=pytest.mark.slow),
        pytest.param(2, "none", {}, marks=pytest.mark.slow),
        pytest.param(2, f"{INT4}+normalise", {}, marks=pytest.mark.slow),
        pytest.param(2, "lowrank(8)|int4", {}, marks=pytest.mark.slow),
        pytest.param(3, "diloco", {}, marks=pytest.mark.slow),
        pytest.param(2, "auto", {}, marks=pytest.mark.slow),
    ],
)
def test_each_codec_resumes_from_files_and_distributed_checkpoints(pool: Pool, ranks, codec, options):
    local_steps = pool.run(check_exact_resume, ranks, codec, options, deadline_s=180)
    assert set(local_steps) == {codec in (STREAMING, DILOCO, "diloco", "auto")}


@pytest.mark.slow
@pytest.mark.parametrize("save_at", [0, 1, 2])
def test_checkpoint_before_the_bucket_rebuild_resumes_exactly(pool: Pool, save_at: int):
    pool.run(check_exact_resume, 2, INT4, {"sgd": True}, save_at)


def check_resume_after_skipped_step(context: Context) -> None:
    script = Script(DILOCO)
    script.train(range(4), skips=(3, 1))
    dcp.async_save({"sync": script.sync.state_dict()}, checkpoint_id=context.tmp / "async").result()
    script.train(range(4, 8))
    expected = script.finish()
    script, state = Script(DILOCO), {}
    state["sync"] = script.sync.state_dict()
    dcp.load(state, checkpoint_id=context.tmp / "async")
    script.sync.load_state_dict(state["sync"])
    script.train(range(4, 8))
    assert script.finish() == expected


def test_step_skipped_by_one_rank_before_an_async_save_resumes_exactly(pool: Pool):
    pool.run(check_resume_after_skipped_step, 2)


def train_scaled(script: Script, scaler: Any, rank: int, steps: range) -> None:
    """Train with a GradScaler. Rank 1's loss overflows in step 1."""
    for step in steps:
        script.optimizer.zero_grad()
        loss = loss_of(script.wrapped, batch(step, rank)) * (math.inf if (step, rank) == (1, 1) else 1.0)
        scaler.scale(loss).backward()
        scaler.step(script.optimizer)
        scaler.update()


def check_scaler_resume(context: Context) -> list[int]:
    """Check that a GradScaler resumes exactly, with and without `sync.scaler` set. Return both warning counts."""
    script, scaler = Script(DILOCO), torch.amp.GradScaler("cpu", growth_interval=4)
    train_scaled(script, scaler, context.rank, range(5))
    script.save_files(context.tmp)
    first_rank = {**scaler.state_dict(), "scale": 2.0**17, "_growth_tracker": 1}
    train_scaled(script, scaler, context.rank, range(5, 8))
    expected, counts = (script.finish(), scaler.state_dict()), []
    for is_known in (True, False):
        script, scaler = Script(DILOCO), torch.amp.GradScaler("cpu")
        with logged_warnings() as warnings:
            script.load_files(context.tmp)
            scaler.load_state_dict(first_rank)
            script.sync.scaler = scaler if is_known else None
            train_scaled(script, scaler, context.rank, range(5, 8))
        assert (script.finish(), scaler.state_dict()) == expected
        counts.append(len(warnings))
    return counts


def test_loss_scale_is_restored_per_rank_and_a_late_scaler_warns(pool: Pool):
    assert pool.run(check_scaler_resume, 2) == [[0, 0], [0, 1]]


def train_and_digest_buffers(context: Context) -> tuple[str, str]:
    script = Script(DILOCO)
    script.train(range(4))
    return script.finish()[1], digest(list(script.model.buffers()))


def test_settle_gives_all_ranks_the_buffers_of_rank_0(pool: Pool):
    (first, first_settled), (second, second_settled) = pool.run(train_and_digest_buffers, 2)
    assert first == first_settled == second_settled != second


def check_loaded_weights_override_sync_state(context: Context) -> None:
    script = Script(DILOCO)
    initial = {name: value.clone() for name, value in script.model.state_dict().items()}
    script.train(range(4))
    state = script.sync.state_dict()
    script.finish()
    script = Script("every(3)|none")
    script.sync.load_state_dict(state)
    script.model.load_state_dict(initial)
    script.finish()
    torch.testing.assert_close(script.model.state_dict(), initial, rtol=0, atol=1e-6)


def test_loaded_state_does_not_overwrite_weights_from_another_checkpoint(pool: Pool):
    pool.run(check_loaded_weights_override_sync_state, 2)
