"""`compress` with islands keeps ranks equal, conserves gradients, resumes bitwise and validates its settings."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch

from ranks import Context, Pool, RankFailed
from support.compressed_models import INT4, TOPK, Linears, compressed, gradients, net, train, wrapped
from support.conservation import STEPS, exact_gradients, pending_and_lost
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.sync.section import SyncSection

TWO_BY_TWO = [[0, 1], [2, 3]]
CROSSED = [[0, 3], [1, 2]]


def exchange_known_gradients(context: Context, codec: str, islands: Any) -> dict[str, Any]:
    """Return the summed local and averaged gradients, the final residuals and the synchronizer's description."""
    ddp = wrapped(Linears())
    model = ddp.module
    given = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    got = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    with compressed(ddp, codec, warmup_steps=7, islands=islands) as sync:
        facts = sync.describe()
        for step in range(STEPS):
            wanted = exact_gradients(model, step, context.rank)
            ddp.zero_grad()
            ddp(wanted).backward()
            for name, parameter in model.named_parameters():
                assert parameter.grad is not None
                given[name] += wanted[name].double().flatten()
                got[name] += parameter.grad.double().flatten()
        state = sync.state_dict()
    return {"given": given, "got": got, "state": {"own": state["own"], "answer": state["answer"]}, "facts": facts}


@pytest.mark.parametrize(("codec", "islands"), [(INT4, TWO_BY_TWO), (TOPK, CROSSED)])
@pytest.mark.long_variants
def test_islands_conserve_gradients_exactly(pool: Pool, codec: str, islands: list[list[int]]) -> None:
    ended = pool.run(exchange_known_gradients, 4, codec, islands)
    owed, lost = pending_and_lost(ended)
    assert any(values.any() for values in owed.values()), "something is owed, or the test says nothing"
    for name, values in lost.items():
        assert not values.any(), name
    facts = ended[0]["facts"]
    assert facts["exchange"] == "hierarchical" and facts["islands"] == islands
    assert facts["islands_reason"] == "sync.islands says so"


def train_and_resume(context: Context, start: Any, go_on: Any, stop_at: int) -> dict[str, Any]:
    """Train on islands without interruption, and again with a resume on other islands."""
    ddp = wrapped(net())
    with compressed(ddp, INT4, islands=start) as sync:
        train(ddp, context, range(stop_at))
        state, model = copy.deepcopy(sync.state_dict()), copy.deepcopy(ddp.module)
        straight = train(ddp, context, range(stop_at, 8))
    fresh = wrapped(model)
    with compressed(fresh, INT4, islands=go_on) as sync:
        sync.load_state_dict(state)
        again = train(fresh, context, range(stop_at, 8))
        grads = [grad.clone() for grad in gradients(fresh)]
    return {"straight": straight, "again": again, "grads": grads}


def test_islands_resume_bitwise(pool: Pool) -> None:
    for one in pool.run(train_and_resume, 4, TWO_BY_TWO, TWO_BY_TWO, 3):
        assert one["straight"] == one["again"]


@pytest.mark.parametrize(("start", "go_on"), [("off", TWO_BY_TWO), (TWO_BY_TWO, "off"), (TWO_BY_TWO, CROSSED)])
@pytest.mark.long_variants
def test_state_loads_with_a_different_island_layout(pool: Pool, start: Any, go_on: Any) -> None:
    ended = pool.run(train_and_resume, 4, start, go_on, 3)
    assert all(one["again"] == ended[0]["again"] for one in ended), "the same bits on all ranks"
    assert all(bool(grad.isfinite().all()) for grad in ended[0]["grads"])


def describe_sync(context: Context, islands: Any) -> dict[str, Any]:
    with compressed(wrapped(net()), INT4, islands=islands) as sync:
        return sync.describe()


@pytest.mark.parametrize(
    ("ranks", "islands", "exchange", "reason"),
    [
        (4, "auto", "sharded", "all ranks run on one host"),
        (4, "off", "sharded", 'sync.islands = "off"'),
        (3, "auto", "sharded", "3 ranks are too few for islands of several ranks each"),
        (3, [[0, 1], [2]], "sharded", "the islands 0,1 + 2 are of different sizes or of one rank each"),
        (2, [[0], [1]], "gather", "the islands 0 + 1 are of different sizes or of one rank each"),
    ],
)
def test_flat_exchange_is_used_when_islands_do_not_help(
    pool: Pool, ranks: int, islands: Any, exchange: str, reason: str
) -> None:
    for facts in pool.run(describe_sync, ranks, islands):
        assert facts["exchange"] == exchange
        assert facts["islands"] == [list(range(ranks))]
        assert facts["islands_reason"].startswith(reason)


def test_islands_for_another_world_size_are_refused(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(describe_sync, 3, TWO_BY_TWO)
    for words in (
        "does not match the ranks of this job",
        "4 ranks in [[0, 1], [2, 3]]",
        "the ranks 0 to 2",
        "sync.islands",
    ):
        assert words in str(caught.value)


@pytest.mark.parametrize("value", ["on", [[0, "1"]], [0, 1], 4, [[0, True]]])
def test_malformed_islands_setting_is_refused(value: Any) -> None:
    with pytest.raises(ConfigError, match="invalid value") as caught:
        check(SyncSection, {"islands": value}, field="sync")
    assert caught.value.field == "sync.islands"
    assert "'auto', 'off', or ranks by island, for example [[0, 1], [2, 3]]" in str(caught.value)


def test_islands_setting_must_partition_the_ranks() -> None:
    assert check(SyncSection, {"islands": [[3, 2], [1, 0]]}).islands == [[0, 1], [2, 3]]
    with pytest.raises(ConfigError, match="exactly one island") as caught:
        check(SyncSection, {"islands": [[0, 1], [1, 2]]}, field="sync")
    assert caught.value.field == "sync.islands"
