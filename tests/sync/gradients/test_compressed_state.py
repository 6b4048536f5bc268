"""Compression state resumes bitwise, and residuals survive other bucket layouts and world sizes."""

from __future__ import annotations

import copy
import logging
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from ranks import Context, Pool, RankFailed
from support.compressed_models import INT4, TOPK, batch, compressed, digest, loss_of, net, train, wrapped
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.jsonstate import attach_tensors, detach_tensors, dumps, loads
from trainingkit.sync.gradients.bucket_parts import BucketPart, Segment
from trainingkit.sync.gradients.plain import PlainDDP, SingleProcess
from trainingkit.sync.gradients.residuals import (
    Pieces,
    ResidualState,
    load_residuals,
    redistribute_residuals,
    residual_views,
    sum_pending_error,
)

TOTAL = 9


def train_and_resume(context: Context, codec: str, stop_at: int, warmup: int) -> dict[str, Any]:
    """Train without interruption, and again with a resume from the saved state in a new DDP and synchronizer."""
    ddp = wrapped(net())
    with compressed(ddp, codec, warmup_steps=warmup) as sync:
        train(ddp, context, range(stop_at))
        tensors, plain = detach_tensors(sync.state_dict(), "sync")
        stored = loads(dumps(plain, where="sync"), where="sync"), {n: t.clone() for n, t in tensors.items()}
        model = copy.deepcopy(ddp.module)
        straight = train(ddp, context, range(stop_at, TOTAL))
        end = sync.state_dict()
    fresh = wrapped(model)
    with compressed(fresh, codec, warmup_steps=warmup) as sync:
        state = attach_tensors(*stored)
        kept = copy.deepcopy(state)
        sync.load_state_dict(state)
        assert _digest_state(sync.state_dict()) == _digest_state(kept), "before the first step, too"
        again = train(fresh, context, range(stop_at, TOTAL))
        assert _digest_state(state) == _digest_state(kept), "what was given is not touched"
        assert _digest_state(sync.state_dict()) == _digest_state(end)
    return {"straight": straight, "again": again, "owed": float(sum(r.abs().sum() for r in end["own"].values()))}


def _digest_state(state: dict[str, Any]) -> dict[str, Any]:
    answers = {name: [(start, digest([values])) for start, values in p] for name, p in state["answer"].items()}
    return {
        "steps": state["steps"],
        "own": {n: digest([t]) for n, t in state["own"].items()},
        "answer": {n: p for n, p in answers.items() if p},
    }


@pytest.mark.parametrize("codec", [INT4, TOPK])
@pytest.mark.parametrize(("ranks", "stop_at"), [(2, 2), (2, 5), (3, 2), (3, 5), (3, 0)])
@pytest.mark.long_variants
def test_compressed_state_resumes_bitwise(pool: Pool, ranks: int, codec: str, stop_at: int) -> None:
    """Stops before the first step, in the warm-up (three steps) and after it."""
    for one in pool.run(train_and_resume, ranks, codec, stop_at, 3):
        assert one["again"] == one["straight"]
        assert one["owed"] > 0


def load_into_larger_bucket(context: Context) -> dict[str, Any]:
    """Load the state of small buckets into one large bucket. An aborted step only initializes the buckets."""
    ddp = wrapped(net())
    with compressed(ddp) as sync:
        train(ddp, context, range(3))
        before = sync.state_dict()
    big = wrapped(copy.deepcopy(ddp.module), bucket_cap_mb=25)
    with compressed(big) as sync:
        sync.load_state_dict(before)
        loss_of(big, batch(3, context.rank)).backward()
        sync.abort()
        after = sync.state_dict()
    assert set(before["own"]) == {name for name, _ in ddp.module.named_parameters()}
    return {"before": {n: digest([t]) for n, t in before["own"].items()}, "after": after["own"]}


@pytest.mark.parametrize("ranks", [2, 3])
def test_local_residuals_survive_a_new_bucket_layout(pool: Pool, ranks: int) -> None:
    for one in pool.run(load_into_larger_bucket, ranks):
        assert {name: digest([t]) for name, t in one["after"].items()} == one["before"]


def load_mismatched_state(context: Context, change: str) -> None:
    ddp = wrapped(net())
    with compressed(ddp) as sync:
        train(ddp, context, range(1))
        state = sync.state_dict()
        name = "7.bias"
        if change == "name":
            state["own"]["decoder.weight"] = state["own"].pop(name)
        elif change == "size":
            state["own"][name] = state["own"][name][:-1]
        else:
            state["answer"][name] = [(0, torch.zeros(state["own"][name].numel() + 1))]
        sync.load_state_dict(state)


@pytest.mark.parametrize(
    ("change", "texts"),
    [
        ("name", ["field:     sync.own.decoder.weight", "expected:  no such parameter"]),
        ("size", ["found:     63 elements", "expected:  64 elements"]),
        ("answer", ["field:     sync.answer.7.bias", "found:     65 elements"]),
    ],
)
def test_the_state_of_another_model_is_refused(pool: Pool, change: str, texts: list[str]) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(load_mismatched_state, 2, change)
    told = caught.value.traceback
    assert "CheckpointError: A residual in the snapshot does not fit the model." in told
    assert "next step: Resume with the model that made the snapshot." in told
    for text in texts:
        assert text in told


def resume_from_plain_ddp_state(context: Context) -> bool:
    ddp = wrapped(net())
    with compressed(ddp) as sync:
        sync.load_state_dict(PlainDDP(ddp).state_dict())
        train(ddp, context, range(1))
        return sync.state_dict()["steps"] == 1


def test_plain_ddp_state_loads_with_empty_residuals(pool: Pool) -> None:
    assert pool.run(resume_from_plain_ddp_state, 2) == [True, True]


def load_into_ddp(context: Context) -> list[str]:
    """Load a state with residuals into `PlainDDP`, and return the log messages."""
    said: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("trainingkit").addHandler(handler)
    ddp = wrapped(net())
    PlainDDP(ddp).load_state_dict({"own": {"0.weight": torch.ones(3)}, "answer": {}})
    logging.getLogger("trainingkit").removeHandler(handler)
    return said


def test_plain_ddp_reports_dropping_saved_residuals(pool: Pool) -> None:
    assert pool.run(load_into_ddp, 2) == [["the snapshot's residuals were dropped: plain DDP has no use for them"]] * 2


SIZES = {"a": 70, "b": 1, "c": 129, "d": 300}


def make_part(ranks: int, rank: int) -> BucketPart:
    """Return one rank's `BucketPart` of a sharded exchange, with small integer residuals."""
    runs, start = [], 0
    for name, size in SIZES.items():
        runs.append(Segment(name, start, start, size))
        start += size
    part = BucketPart(runs, owners=ranks, granule=8)
    generator = torch.Generator().manual_seed(rank)
    for residual in (part.residuals.own, part.residuals.reply):
        if residual is not None:
            residual.copy_(torch.randint(-9, 10, residual.shape, generator=generator))
    part.residuals.own[start:] = 0
    return part


def make_residual_states(ranks: int) -> list[ResidualState]:
    return [residual_views([make_part(ranks, rank)], rank) for rank in range(ranks)]


def test_pending_error_is_mean_local_residual_plus_reply_residual() -> None:
    ranks = 4
    parts = [make_part(ranks, rank) for rank in range(ranks)]
    mean = torch.stack([part.residuals.own for part in parts]).double().mean(dim=0)
    answers = torch.cat([part.residuals.reply for part in parts if part.residuals.reply is not None]).double()
    found = torch.cat(list(sum_pending_error(make_residual_states(ranks)).values()))
    assert torch.equal(found, (mean + answers)[: found.numel()])


def test_redistribution_preserves_pending_error() -> None:
    states = make_residual_states(4)
    before = sum_pending_error(states)
    assert all(values.any() for name, values in before.items() if name != "b")
    for ranks in (2, 3, 1, 5):
        states = redistribute_residuals(states, ranks)
        assert len(states) == ranks
        placed = []
        for rank, state in enumerate(states):
            part = make_part(max(2, ranks), 0)
            part.residuals.own.zero_()
            assert part.residuals.reply is not None
            part.residuals.reply.zero_()
            assert load_residuals(part, rank, state) == 0, "nothing found no place"
            placed.append(residual_views([part], rank))
        for name, values in sum_pending_error(placed).items():
            assert torch.equal(values, before[name]), f"{name} over {ranks} ranks"


def test_redistribution_error_is_within_half_an_ulp() -> None:
    generator = torch.Generator().manual_seed(3)
    states = [ResidualState(own={"a": torch.randn(500, generator=generator)}, answer={"a": []}) for _ in range(3)]
    before = sum_pending_error(states)["a"]
    after = sum_pending_error(redistribute_residuals(states, 7))["a"]
    assert ((after - before).abs() <= before.abs() * 2.0**-24).all()


@settings(deadline=None, max_examples=8)
@given(ranks=st.integers(2, 9))
def test_reply_residuals_that_changed_owner_are_counted(ranks: int) -> None:
    """Loading into the same layout loses nothing. Another layout loses exactly the elements that changed owner."""
    for rank, state in enumerate(make_residual_states(ranks)):
        assert load_residuals(make_part(ranks, rank), rank, state) == 0
        part = BucketPart([Segment("d", 0, 0, SIZES["d"])], owners=ranks, granule=8)
        held = sum(values.numel() for _, values in state["answer"].get("d", ()))
        lost = load_residuals(part, rank, state)
        assert lost == held - _check_overlap(
            residual_views([part], rank)["answer"].get("d", []), state["answer"].get("d", [])
        )


def _check_overlap(now: Pieces, before: Pieces) -> int:
    """Check that two lists of residual slices agree where they overlap, and return the overlap's size."""
    count = 0
    for start, values in now:
        for other, others in before:
            low, high = max(start, other), min(start + values.numel(), other + others.numel())
            if low < high:
                assert torch.equal(values[low - start : high - start], others[low - other : high - other])
                count += high - low
    return count


def test_single_rank_resume_applies_residuals_once() -> None:
    model = net().to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    owed = {name: torch.randn(p.numel()) for name, p in model.named_parameters()}
    x = torch.randn(3, 48)
    model(x).sum().backward()
    plain = {name: p.grad.clone() for name, p in model.named_parameters() if p.grad is not None}
    sync = SingleProcess(model)
    sync.load_state_dict({"steps": 4, "own": owed, "answer": {}})
    assert digest(sync.state_dict()["own"]) == digest(owed), "not paid yet"
    for share in (1.0, 0.0):
        model.zero_grad()
        model(x).sum().backward()
        for name, parameter in model.named_parameters():
            assert parameter.grad is not None
            assert torch.equal(parameter.grad, plain[name] + share * owed[name].view_as(parameter))
    assert sync.state_dict()["own"] == {}


def test_residuals_follow_parameter_storage_order() -> None:
    model = nn.Conv2d(3, 4, 2, bias=False).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    owed = torch.arange(48.0)
    SingleProcess(model).load_state_dict({"own": {"weight": owed}, "answer": {}})
    (0.0 * model(torch.ones(1, 3, 4, 4).to(memory_format=torch.channels_last))).sum().backward()
    assert model.weight.grad is not None
    assert torch.equal(model.weight.grad.permute(0, 2, 3, 1).flatten(), owed)


def test_residuals_of_another_model_are_refused() -> None:
    with pytest.raises(CheckpointError, match="does not fit the model") as caught:
        SingleProcess(nn.Linear(3, 4)).load_state_dict({"own": {"weight": torch.zeros(11)}, "answer": {}})
    assert "found:     11 elements\n  expected:  12 elements" in str(caught.value)


def test_loading_again_replaces_unapplied_residuals() -> None:
    model = nn.Linear(2, 2, bias=False)
    sync = SingleProcess(model)
    sync.load_state_dict({"own": {"weight": torch.ones(4)}, "answer": {}})
    sync.load_state_dict({"own": {"weight": torch.full((4,), 2.0)}, "answer": {}})
    (model.weight * 0.0).sum().backward()
    assert model.weight.grad is not None
    assert model.weight.grad.unique().tolist() == [2.0]
