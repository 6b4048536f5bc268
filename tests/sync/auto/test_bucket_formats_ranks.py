"""Per-bucket formats on real ranks are equal everywhere, keep the byte budget and conserve gradients."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.compressed_models import compressed, digest, gradients, wrapped
from trainingkit.recovery.jsonstate import attach_tensors, detach_tensors, dumps, loads
from trainingkit.sync.auto.bucket_formats import FIRST_STEPS, RENEW_STEPS
from trainingkit.sync.auto.levels import FormatChoice
from trainingkit.sync.gradients.residuals import extract_residuals, sum_pending_error

pytestmark = pytest.mark.long

INT2, INT3, INT4 = "all|int2(block=256)", "all|int3(block=64)", "all|int4(block=64)"
TOP_K = "topk(0.125)|int3"
SHAPES = {"first": (96, 160), "second": (120, 128), "third": (64, 240)}
GROWTH = {"first": 1.3, "second": 1.0, "third": 1.0 / 1.3}
"""Of each matrix's gradients in a step: those that grow are large in units of what they were."""
TURN = 12
"""From this step on it is the other way round."""
STEPS = RENEW_STEPS + 4
ADAPTIVE = {"adaptive": True, "normalise": True, "warmup_steps": 0}


class GivenGradients(nn.Module):
    """A model whose gradients are its inputs: three matrices in separate buckets, and an exempt vector and head."""

    def __init__(self) -> None:
        super().__init__()
        for name, shape in SHAPES.items():
            self.register_parameter(name, nn.Parameter(torch.zeros(shape)))
        self.bias = nn.Parameter(torch.zeros(33))
        self.head = nn.Linear(2, 2, bias=False)

    def forward(self, wanted: dict[str, torch.Tensor]) -> torch.Tensor:
        products = [(parameter * wanted[name]).sum() for name, parameter in self.named_parameters() if name in wanted]
        return torch.stack([*products, 0.0 * self.head.weight.sum()]).sum()


def make_gradients(step: int, rank: int) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(100 * step + rank)
    turns = step if step < TURN else 2 * TURN - step
    found = {name: GROWTH[name] ** turns * torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}
    return {**found, "bias": torch.randn(33, generator=generator)}


def run_step(ddp: nn.Module, sync: Any, step: int, rank: int, *, taken: bool = True) -> int:
    """Take one step, and return the bytes that this rank sent."""
    ddp.zero_grad()
    ddp(make_gradients(step, rank)).backward()
    return (sync.commit() if taken else sync.abort()).wire_bytes


def train(context: Context, codec: str, options: dict[str, Any]) -> dict[str, Any]:
    ddp, choices, sent, seen = wrapped(GivenGradients()), list[FormatChoice](), [], []
    got = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in SHAPES.items()}
    with compressed(ddp, codec, **options) as sync:
        sync.gradients.formats.on_choice = choices.append
        for step in range(STEPS):
            sent.append(run_step(ddp, sync, step, context.rank))
            seen.append(digest(gradients(ddp)))
            for name, total in got.items():
                grad = dict(ddp.module.named_parameters())[name].grad
                assert grad is not None
                total.add_(grad.double())
        state, facts = sync.state_dict(), sync.describe()
    return {"choices": choices, "sent": sent, "seen": seen, "got": got, "state": state, "facts": facts}


@pytest.mark.parametrize("ranks", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_ranks_agree_on_formats_within_budget_and_conserve_gradients(pool: Pool, ranks: int) -> None:
    plain, own = (pool.run(train, ranks, INT3, {**ADAPTIVE, "adaptive": adaptive}) for adaptive in (False, True))
    assert all(one["choices"] == own[0]["choices"] and one["seen"] == own[0]["seen"] for one in own)
    assert all(
        most >= sent
        for one, other in zip(plain, own, strict=True)
        for most, sent in zip(one["sent"], other["sent"], strict=True)
    )
    owed = sum_pending_error([extract_residuals(one["state"]) for one in own])
    for name in SHAPES:
        each = [make_gradients(step, rank)[name].double() for step in range(STEPS) for rank in range(ranks)]
        given = torch.stack(each).sum(0)
        lost = given.flatten() / ranks - own[0]["got"][name].flatten() - owed[name]
        assert lost.abs().max() < 1e-6 * STEPS * max(each_step.abs().max() for each_step in each), name
    steps = [choice.step for choice in own[0]["choices"]]
    assert steps == [FIRST_STEPS, RENEW_STEPS]
    before, after = (choice.codecs for choice in own[0]["choices"])
    assert before == {"first": INT4, "second": INT3, "third": INT2}
    assert (after["third"], sorted(after.values())) == (INT4, [INT2, INT3, INT4])
    assert own[0]["facts"]["adaptive"] == {INT4: 1, INT3: 1, INT2: 1}
    assert "of the expected error of all|int3(block=64) in all buckets" in own[0]["choices"][0].reason


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_top_k_buckets_get_their_own_formats_within_budget(pool: Pool, ranks: int) -> None:
    plain, own = (pool.run(train, ranks, TOP_K, {**ADAPTIVE, "adaptive": adaptive}) for adaptive in (False, True))
    assert all(one["choices"] == own[0]["choices"] and one["seen"] == own[0]["seen"] for one in own)
    assert all(most >= sent for most, sent in zip(plain[0]["sent"], own[0]["sent"], strict=True))
    first = own[0]["choices"][0].codecs
    assert {codec.split("|")[0] for codec in first.values()} == {"topk(density=0.125, chunk=4096)"}
    assert (first["first"].split("|")[1], first["third"].split("|")[1]) == ("int4(block=64)", "int2(block=256)")
    owed = sum_pending_error([extract_residuals(one["state"]) for one in own])
    for name in SHAPES:
        each = torch.stack([make_gradients(step, rank)[name] for step in range(STEPS) for rank in range(ranks)])
        lost = each.double().sum(0).flatten() / ranks - own[0]["got"][name].flatten() - owed[name]
        assert lost.abs().max() < 1e-6 * STEPS * each.abs().max(), name


def train_and_resume(context: Context, stop_at: int, codec: str) -> dict[str, Any]:
    """Train without interruption, and again with a resume from the saved state in a new DDP and synchronizer."""
    ddp = wrapped(GivenGradients())
    with compressed(ddp, codec, **ADAPTIVE) as sync:
        for step in range(stop_at):
            run_step(ddp, sync, step, context.rank)
        tensors, plain = detach_tensors(sync.state_dict(), "sync")
        stored = loads(dumps(plain, where="sync"), where="sync"), {n: t.clone() for n, t in tensors.items()}
        model = copy.deepcopy(ddp.module)
        straight = [(run_step(ddp, sync, step, context.rank), digest(gradients(ddp))) for step in range(stop_at, STEPS)]
        end = sync.state_dict()
    fresh = wrapped(model)
    with compressed(fresh, codec, **ADAPTIVE) as sync:
        sync.load_state_dict(attach_tensors(*stored))
        assert sync.state_dict()["values"] == stored[0]["values"]
        again = [
            (run_step(fresh, sync, step, context.rank), digest(gradients(fresh))) for step in range(stop_at, STEPS)
        ]
        other = sync.state_dict()
    return {"straight": straight, "again": again, "values": [end["values"], other["values"]]}


@pytest.mark.parametrize(("ranks", "base"), [(2, INT3), (2, TOP_K), pytest.param(3, INT3, marks=pytest.mark.slow)])
def test_adaptive_formats_resume_bitwise(pool: Pool, ranks: int, base: str) -> None:
    for one in pool.run(train_and_resume, ranks, FIRST_STEPS + 4, base):
        assert one["straight"] == one["again"]
        assert one["values"][0] == one["values"][1]
        assert len({codec for _, _, codec in one["values"][0]["chosen"]}) == 3


def train_with_abort(context: Context) -> list[Any]:
    """Return the states with and without an aborted step, at a step that collects statistics."""
    states = []
    for extra in (0, 1):
        ddp = wrapped(GivenGradients())
        with compressed(ddp, INT3, **ADAPTIVE) as sync:
            for step in range(16):
                run_step(ddp, sync, step, context.rank)
            for _ in range(extra):
                run_step(ddp, sync, 77, context.rank, taken=False)
            states.append(sync.state_dict()["values"])
    return states


def test_aborted_step_does_not_change_bucket_statistics(pool: Pool) -> None:
    before, after = pool.run(train_with_abort, 2)[0]
    assert before == after
    assert before["known"]
