"""A skipped step or NaN on one worker does not affect the others, and sync rounds stay aligned."""

from __future__ import annotations

import math
import signal
import time
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Fault, Pool, RankFailed
from support.compressed_models import INT4, TOPK, batch, digest, loss_of
from support.local_step_runs import adamw, agreed, local_step, local_steps, new_model, run_steps, sgd
from trainingkit.core.errors import ConfigError, PeerLost, StepError
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.local_steps.state import apply_pending_rounds

H = 3


def diverge_on_rank_1(context: Context, at: int, text: str) -> dict[str, Any]:
    """Put NaN into rank 1's parameter and moments after step `at`, so that it aborts steps until it is reset."""
    model = new_model()
    optimizer = adamw(model)
    told = []
    bits: list[str] = []
    with local_steps(context, model, optimizer, text) as sync:
        for step in range(1, 3 * H + 1):
            sick = not all(bool(p.isfinite().all()) for p in model.parameters())
            if not sick:
                local_step(model, optimizer, step, context.rank)
            if step == at and context.rank == 1:
                with torch.no_grad():
                    next(model.parameters())[0, 0] = math.nan
                optimizer.state[next(model.parameters())]["exp_avg"][0, 0] = math.nan
            stats = sync.abort() if sick else sync.commit()
            assert stats.alone == sick
            told += [(step, text) for text in stats.events]
            bits.append(digest(agreed(sync)) if step % H == 0 else "")
        sound = all(bool(p.isfinite().all()) for p in [*model.parameters(), *agreed(sync).values()])
        moments = all(bool(v.isfinite().all()) for s in optimizer.state.values() for v in s.values())
    return {"told": told, "bits": bits, "sound": sound and moments}


@pytest.mark.parametrize("text", [f"every({H})|{INT4}", f"every({H}, delay=1)|{TOPK}", f"every({H}, fragments=2)|none"])
@pytest.mark.parametrize("at", [H, H + 1])
def test_diverged_worker_resets_to_the_global_model(pool: Pool, text: str, at: int) -> None:
    """Divergence is detected at the end of a round, or in mid-round when a step is aborted."""
    ended = pool.run(diverge_on_rank_1, 2, at, text)
    assert all(one["sound"] and one["bits"] == ended[0]["bits"] for one in ended)
    assert ended[0]["told"] == []
    (step, told), *more = ended[1]["told"]
    assert not more
    assert at <= step <= at + 1
    assert told.startswith("This rank's parameters were not finite: it restarts from the shared weights, and its last ")
    assert "The optimizer's state of 1 parameters was reset." in told


def sync_with_inf_update(context: Context) -> bool:
    """Run a round in which rank 1's update is not finite, so that only rank 0's counts."""
    model = new_model()
    optimizer = sgd(model)
    healthy = new_model()
    other = sgd(healthy)
    with local_steps(context, model, optimizer, "every(2)|none") as sync:
        for step in range(2):
            local_step(model, optimizer, step, context.rank)
            local_step(healthy, other, step, 0)
            if step == 1 and context.rank == 1:
                next(model.parameters()).data.fill_(math.inf)
            sync.commit()
    begun = list(new_model().parameters())
    return all(
        torch.equal(p, b - (b - h)) for p, h, b in zip(model.parameters(), healthy.parameters(), begun, strict=True)
    )


def test_non_finite_update_gets_zero_weight(pool: Pool) -> None:
    assert pool.run(sync_with_inf_update, 2) == [True, True]


def drop_one_round(context: Context, text: str) -> dict[str, Any]:
    """Make a residual on rank 1 non-finite, so that all ranks drop one round and resend its updates."""
    model = new_model()
    optimizer = sgd(model)
    with local_steps(context, model, optimizer, text) as sync:
        residuals = sync.local.fragments[0].buckets[0].parts[0].residuals
        if context.rank == 1:
            residuals.own.fill_(math.inf)
        before = digest(agreed(sync))
        run_steps(sync, optimizer, context, range(H - 1))
        local_step(model, optimizer, H - 1, context.rank)
        told = list(sync.commit().events)
        if "delay" in text:
            run_steps(sync, optimizer, context, range(H, 2 * H - 1))
            local_step(model, optimizer, 2 * H - 1, context.rank)
            told += sync.commit().events
        dropped = digest(agreed(sync)) == before
        residuals.own.zero_()
        run_steps(sync, optimizer, context, range(2 * H, 4 * H))
        sync.settle()
        return {"told": told, "dropped": dropped, "moved": digest(agreed(sync)) != before, "end": digest(agreed(sync))}


@pytest.mark.parametrize("text", [f"every({H})|{INT4}", f"every({H}, delay=1)|{INT4}"])
@pytest.mark.parametrize("ranks", [2, 3])
def test_non_finite_sum_drops_the_round_on_all_ranks(pool: Pool, ranks: int, text: str) -> None:
    ended = pool.run(drop_one_round, ranks, text)
    for one in ended:
        assert one["told"] == ["A sync round was dropped on all ranks: a sum was not finite. It is repeated."]
        assert one["dropped"] and one["moved"] and one["end"] == ended[0]["end"]


def reset_during_round(context: Context) -> dict[str, Any]:
    """Reset rank 0 during a round that is then dropped, which discards its steps and their weight."""
    model = new_model()
    optimizer = sgd(model)
    first = next(model.parameters())
    with local_steps(context, model, optimizer, f"every({H}, delay=1)|{INT4}") as sync:
        residuals = sync.local.fragments[0].buckets[0].parts[0].residuals
        if context.rank == 1:
            residuals.own.fill_(math.inf)
        run_steps(sync, optimizer, context, range(H))
        if context.rank == 0:
            first.data.fill_(math.nan)
            sync.abort()
        else:
            run_steps(sync, optimizer, context, range(H, H + 1))
        run_steps(sync, optimizer, context, range(H + 1, 2 * H - 1))
        told = sync.state_dict()["fragments"][0]
    return {"tokens": told["tokens"], "since": told["since"], "flying": told["flying"]}


def test_reset_rank_loses_the_weight_of_its_discarded_steps(pool: Pool) -> None:
    healed, sound = pool.run(reset_during_round, 2)
    assert healed == {"tokens": H - 2, "since": 2 * H - 1, "flying": False}
    assert sound == {"tokens": 2 * H - 1, "since": 2 * H - 1, "flying": False}


def load_during_round(context: Context) -> dict[str, Any]:
    """Load a state while a round of the same synchronizer is in flight."""
    model = new_model()
    optimizer = sgd(model)
    text = f"every({H}, delay=1, decay=0.9)|{TOPK}"
    with local_steps(context, model, optimizer, text) as sync:
        run_steps(sync, optimizer, context, range(2 * H - 1))
        state = sync.state_dict()
        decayed = sync.stats()["decayed"]
        run_steps(sync, optimizer, context, range(2 * H - 1, 3 * H + 1))
        after = [digest(list(model.parameters())), digest(agreed(sync)), sync.stats()["decayed"]]
        run_steps(sync, optimizer, context, range(3 * H + 1, 4 * H))
        assert all(fragment.in_flight for fragment in sync.local.fragments)
        sync.load_state_dict(state)
        back = sync.stats()["decayed"]
        run_steps(sync, optimizer, context, range(2 * H - 1, 3 * H + 1))
        again = [digest(list(model.parameters())), digest(agreed(sync)), sync.stats()["decayed"]]
        run_steps(sync, optimizer, context, range(3 * H + 1, 3 * H + 1 + H))
        assert all(fragment.in_flight for fragment in sync.local.fragments)
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.fill_(0.5)
        sync.load_state_dict({"own": {}})
        afresh = bool(all((values == 0.5).all() for values in agreed(sync).values()))
        owes = any(bool(values.any()) for values in sync.state_dict()["update"]["own"].values())
    return {"after": after, "again": again, "decayed": decayed, "back": back, "afresh": afresh, "owes": owes}


def test_state_loads_while_a_round_is_in_flight(pool: Pool) -> None:
    for one in pool.run(load_during_round, 2):
        assert one["again"][:2] == one["after"][:2]
        assert one["again"][2] == pytest.approx(one["after"][2])
        assert one["back"] == pytest.approx(one["decayed"]) and one["decayed"] > 0
        assert one["afresh"] and not one["owes"]


def load_with_other_outer_lr(context: Context) -> bool:
    """Load a state with a round in flight into a synchronizer with different outer optimizer settings."""
    texts = [f"every({H}, delay=1{outer})|none" for outer in ("", ", outer_lr=0.5")]
    states = []
    for text in texts:
        model = new_model()
        optimizer = sgd(model)
        with local_steps(context, model, optimizer, text) as sync:
            if states:
                sync.load_state_dict(states[0])
                expected = apply_pending_rounds(states[0])["agreed"]["parameters"]
                return all(torch.equal(agreed(sync)[name], values) for name, values in expected.items())
            run_steps(sync, optimizer, context, range(H + 1))
            states.append(sync.state_dict())
            assert states[0]["fragments"][0]["flying"]
    return False


def test_round_in_flight_keeps_its_original_outer_optimizer_settings(pool: Pool) -> None:
    assert pool.run(load_with_other_outer_lr, 2) == [True, True]


def run_user_loop(context: Context, wrap: bool, scale: float, accumulate: int) -> dict[str, Any]:
    """Run a user's loop with one `compress` call. With a loss scale, rank 1 overflows in step 4."""
    model: nn.Module = new_model(seed=1 + context.rank * (not wrap))
    module = DistributedDataParallel(model) if wrap else model
    optimizer = adamw(model)
    sync = tk.compress(module, f"every({H})|{INT4}", optimizer=optimizer)
    begun = digest(list(model.parameters()))
    scaler = torch.amp.GradScaler("cpu", init_scale=scale or 1.0, enabled=scale > 0)
    sync.scaler = scaler if scale else None
    bits, steps, scales = [], [], []
    for step in range(1, 3 * H + 1):
        optimizer.zero_grad()
        for part in range(accumulate):
            loss = loss_of(module, batch(10 * step + part, context.rank)) / accumulate
            bad = scale and step == 4 and context.rank == 1
            scaler.scale(loss * (1e38 if bad else 1.0)).backward()
        scaler.step(optimizer)
        scaler.update()
        bits.append(digest(list(model.parameters())))
        steps.append(sync.stats()["steps"])
        scales.append(scaler.get_scale())
    sync.close()
    return {"begun": begun, "bits": bits, "steps": steps, "rounds": sync.stats()["rounds"], "scales": scales}


@pytest.mark.parametrize(("wrap", "scale", "accumulate"), [(True, 0.0, 2), (True, 2.0**14, 1), (False, 2.0**14, 2)])
def test_one_compress_call_enables_local_steps_in_a_script(
    pool: Pool, wrap: bool, scale: float, accumulate: int
) -> None:
    """Covers models with and without DDP, gradient accumulation, and a GradScaler that skips a step."""
    ended = pool.run(run_user_loop, 2, wrap, scale, accumulate)
    assert ended[0]["begun"] == ended[1]["begun"]
    same = [a == b for a, b in zip(ended[0]["bits"], ended[1]["bits"], strict=True)]
    assert same == [False, False, True] * 3, "gradients stay on their rank, and models meet each third step"
    for one in ended:
        assert one["steps"] == list(range(1, 3 * H + 1)) and one["rounds"] == 3
    if scale:
        assert min(ended[1]["scales"]) < min(ended[0]["scales"]), "a scale is a rank's own"


def train_and_detach(context: Context, wrap: bool) -> list[bool]:
    """Detach after five steps, and return a digest of the weights after each step."""
    model = new_model()
    module = DistributedDataParallel(model) if wrap else model
    optimizer = sgd(model)
    sync = tk.compress(module, f"every({H})|{INT4}", optimizer=optimizer)
    same = []
    for step in range(8):
        if step == 5:
            sync.detach()
        local_step(module, optimizer, step, context.rank)
        same.append(digest(list(model.parameters())))
    sync.close()
    return same


def test_detach_restores_plain_ddp(pool: Pool) -> None:
    ended = pool.run(train_and_detach, 2, True)
    assert [a == b for a, b in zip(*ended, strict=True)] == [False, False, True, False, False, True, True, True]


def test_detach_requires_ddp(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(train_and_detach, 2, False)
    assert (
        f"{StepError.__name__}: detach() requires a model wrapped in DistributedDataParallel." in caught.value.traceback
    )
    assert "Call settle() on all ranks, then wrap the model in DDP." in caught.value.traceback


def setup_error(context: Context, case: str) -> str:
    """Set up local steps with the named invalid setting, and return the error message."""
    model = new_model()
    cases: dict[str, dict[str, Any]] = {
        "optimizer": {"optimizer": None},
        "warmup": {"warmup_steps": 3},
        "normalise": {"normalise": True},
        "weight": {},
        "double": {},
        "model": {},
        "exchange": {"codec": "every(2, exchange=hierarchical)|none"},
        "unknown": {"codec": "every(2, exchange=gathr)|none"},
    }
    settings = {"codec": "every(2)|none", "optimizer": sgd(model), **cases[case]}
    if case == "double":
        model = model.double()
    if case == "model" and context.rank == 1:
        model = nn.Sequential(nn.Linear(3, 3))
    try:
        sync = tk.compress(model, **settings)
        sync.weight = -1.0
        local_step(model, settings["optimizer"], 0, context.rank)
    except ConfigError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("case", "texts"),
    [
        ("optimizer", ["Local steps need the optimizer, and none was given", "compress(model, codec, optimizer="]),
        ("warmup", ["field:     sync.warmup_steps", "found:     3"]),
        ("normalise", ["field:     sync.normalise", "Remove normalise"]),
        ("weight", ["sync.weight is negative or not finite.", "found:     -1.0"]),
        ("double", ["Local steps do not support parameters of this dtype.", "0.weight (float64)"]),
        ("model", ["The models of rank 0 and rank 1 differ.", "Build the same model on every rank."]),
        ("exchange", ["This exchange needs islands.", "Remove exchange= from the codec string."]),
        ("unknown", ["There is no exchange called 'gathr'", "Did you mean 'gather'?"]),
    ],
)
def test_invalid_setup_is_refused_on_all_ranks(pool: Pool, case: str, texts: list[str]) -> None:
    for told in pool.run(setup_error, 2, case):
        for text in texts:
            assert text in told


@pytest.mark.parametrize(
    ("text", "settings", "told"),
    [
        ("every(64, fragments=64)|none", {}, "fewer layers than fragments"),
        ("every(2, exchange=gathr)|none", {}, "Did you mean 'gather'?"),
        ("every(2)|none", {"adaptive": True}, "Remove adaptive"),
    ],
)
def test_single_worker_gets_the_same_validation(text: str, settings: dict[str, Any], told: str) -> None:
    """A run that begins with one worker may go on with more."""
    model = new_model()
    with pytest.raises(ConfigError) as caught:
        build_local_steps(model, sgd(model), text, group=None, **settings)
    assert told in str(caught.value)


def kill_peer_at_round_start(context: Context, text: str) -> dict[str, Any]:
    """Kill the last rank when a round starts. The others return their errors."""
    model = new_model()
    optimizer = sgd(model)
    with local_steps(context, model, optimizer, text) as sync:
        run_steps(sync, optimizer, context, range(H - 1))
        local_step(model, optimizer, H - 1, context.rank)
        context.at_step(H)
        begin = time.monotonic()
        try:
            sync.commit()
            run_steps(sync, optimizer, context, range(H, 3 * H))
        except PeerLost as error:
            return {"text": str(error), "seconds": time.monotonic() - begin}
    return {}


@pytest.mark.parametrize(("ranks", "text"), [(2, f"every({H})|{INT4}"), (3, f"every({H}, delay=1)|{INT4}")])
def test_lost_peer_is_detected_at_the_next_sync_round(pool: Pool, ranks: int, text: str) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(kill_peer_at_round_start, ranks, text, faults=[Fault(ranks - 1, H, "kill")], grace_s=20.0)
    assert caught.value.died == {ranks - 1: signal.SIGKILL}
    for found in caught.value.results.values():
        assert found["text"].startswith("Lost the connection to another rank.")
        assert found["seconds"] < 10
    assert len(caught.value.results) == ranks - 1
