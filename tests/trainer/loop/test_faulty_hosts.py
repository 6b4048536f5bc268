"""A host whose gradients alone are wrong is named before an update uses them, and a healthy host never is.

The ranks of these runs are fixed, so a verdict ends them. `test_spare_hosts.py` has the runs that continue.
"""

import contextlib
import dataclasses
import math
import statistics
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.small_runs import config, open_rank
from trainingkit.cluster.membership.membership import Membership
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import StepError
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop.faults import NormReport, find_suspects
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.update import Clipper

STEPS, ONSET, LR = 24, 8, 0.05
INT4 = "all|int4(block=64)"
HIDDEN, LOCAL = f"hidden|{INT4}", f"every(4)|{INT4}"
FAULTS = {
    "nan": lambda gradient: gradient * math.nan,
    "noise": lambda gradient: 30 * torch.randn_like(gradient),
    "scale": lambda gradient: 1e4 * gradient,
}


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 64), nn.Tanh(), nn.Linear(64, 4))


def make_batch(step: int, rank: int, samples: int, factor: float = 1.0) -> dict[str, torch.Tensor]:
    x = torch.randn(samples, 8, generator=torch.Generator().manual_seed(100 * step + rank))
    return {"x": x, "labels": x[:, :4].argmax(1), "factor": torch.tensor(factor)}


def loss_of(model: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    return nn.functional.cross_entropy(model(batch["x"]), batch["labels"]) * batch["factor"]


def make_hosts(session: Session) -> Membership:
    """Make each rank a host of its own."""
    membership = Membership("127.0.0.1", None, grace_s=600, notify=lambda *_: None, device=session.device)
    members = on_all_ranks(session.control_group, lambda: membership.member, doing="testing")
    membership.begin([dataclasses.replace(each, host=f"h{n}", host_id=str(n)) for n, each in enumerate(members)])
    return membership


def train(context: Context, folder: str, codec: str, case: dict[str, Any]) -> dict[str, Any]:
    """Train with one rank per host. `case` spoils gradients (`fault`, `on`, `at`) or batches (`factors` by step)."""
    model, rank, session = make_model(), context.rank, open_rank(context, Path(folder))
    membership = make_hosts(session)
    is_affected, steps, fault = rank in case.get("on", ()), case.get("at", range(ONSET, STEPS)), case.get("fault")
    passes = []

    def spoil(gradient: torch.Tensor) -> torch.Tensor:
        is_repetition = passes.count(kit.step_number) > 1
        is_due = kit.step_number in steps and not (case.get("is_transient") and is_repetition)
        return FAULTS[fault](gradient) if fault and is_affected and is_due and gradient is not None else gradient

    def counted_loss(module: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        passes.append(kit.step_number)
        return loss_of(module, batch)

    for parameter in model.parameters():
        parameter.register_hook(spoil)
    sections: Any = {"run": {"steps": STEPS}, "step": {"clip_norm": 0, "max_aborts": 12}}
    settings = config(sync={"codec": codec, "islands": "off"}, **sections, **case.get("settings", {}))
    info = None if case.get("is_script") else DataInfo("points", "custom", "0", "not stated", 100, 0)
    optimizer, error = torch.optim.SGD(model.parameters(), lr=LR), ""
    with contextlib.closing(membership):
        kit = Kit(dataclasses.replace(session, membership=membership), model, optimizer, settings, data=info)
        norms = [each[rank] for each in case.get("mean_norms", ())]
        rounding = mock.patch.object(Clipper, "clip", side_effect=norms) if norms else contextlib.nullcontext()
        try:
            with rounding, kit:
                for step in range(STEPS):
                    factor = case.get("factors", {}).get(step, 1.0) if is_affected else 1.0
                    kit.step(counted_loss, make_batch(step, rank, case.get("sizes", [8] * 3)[rank], factor))
        except StepError as caught:
            error = str(caught)
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    return {"error": error, "step": kit.step_number, "weights": weights, "passes": len(passes)}


def plain_pytorch(steps: int, sizes: list[int], factors: dict[int, float] = {}) -> torch.Tensor:  # noqa: B006
    """Train in one process. `factors` apply to rank 0's batches, and a step with NaN is skipped."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for step in (each for each in range(steps) if not math.isnan(factors.get(each, 1.0))):
        optimizer.zero_grad()
        for rank, size in enumerate(sizes):
            batch = make_batch(step, rank, size, factors.get(step, 1.0) if rank == 0 else 1.0)
            (loss_of(model, batch) * size / sum(sizes)).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(
    ("codec", "ranks", "case"),
    [
        ("none", 2, {"fault": "noise", "on": [0]}),
        (INT4, 3, {"fault": "nan", "on": [2]}),
        (HIDDEN, 2, {"fault": "scale", "on": [1]}),
        (HIDDEN, 3, {"fault": "noise", "on": [1], "at": range(STEPS)}),
        (LOCAL, 2, {"fault": "noise", "on": [1]}),
        (LOCAL, 3, {"fault": "nan", "on": [0]}),
        ("none", 3, {"fault": "scale", "on": [0, 2]}),
        ("none", 2, {"fault": "scale", "on": [1], "is_script": True}),
        (INT4, 2, {"fault": "scale", "on": [1], "at": [8, 10, 12], "is_transient": True}),
        ("none", 2, {"fault": "nan", "on": [1], "settings": {"precision": {"compute": "fp16"}}}),
    ],
)
def test_faulty_host_is_named_before_its_gradients_are_applied(
    pool: Pool, tmp_path: Path, codec: str, ranks: int, case: dict[str, Any]
) -> None:
    ends = pool.run(train, ranks, str(tmp_path), codec, case)
    onset = case.get("at", [ONSET])[0]
    for rank, end in enumerate(ends):
        named = [each for each in range(ranks) if f"h{each} (rank {each}) is faulty" in end["error"]]
        assert named == ([rank] if rank in case["on"] else case["on"]), end["error"]
        assert onset <= end["step"] <= onset + 4
        # One faulty update would move the weights by more than 1, and a healthy one by about 0.02.
        tolerance = 1e-3 if codec == "none" else 0.1
        torch.testing.assert_close(end["weights"], plain_pytorch(onset, [8] * ranks), rtol=0, atol=tolerance)


@pytest.mark.parametrize(
    ("codec", "sizes", "factors"),
    [
        ("none", [1, 64], {}),
        ("none", [8, 8], dict.fromkeys(range(8, 16), math.nan) | {0: 60.0}),
        ("none", [8, 8, 8], {8: 60.0, 12: math.nan}),
        (HIDDEN, [8, 8], dict.fromkeys(range(8, 16), math.nan) | {20: 60.0}),
        (LOCAL, [1, 64, 64], dict.fromkeys(range(8, 16), math.nan)),
    ],
)
def test_bad_batches_and_small_shares_do_not_incriminate_a_host(
    pool: Pool, tmp_path: Path, codec: str, sizes: list[int], factors: dict[int, float]
) -> None:
    ends = pool.run(train, len(sizes), str(tmp_path), codec, {"on": [0], "factors": factors, "sizes": sizes})
    assert [(end["error"], end["step"]) for end in ends] == [("", STEPS)] * len(sizes)
    assert all(torch.equal(end["weights"], ends[0]["weights"]) for end in ends)
    if codec == "none":
        torch.testing.assert_close(ends[0]["weights"], plain_pytorch(STEPS, sizes, factors), rtol=0, atol=1e-4)
    assert (ends[0]["passes"] > STEPS) == bool(factors), "only a suspect batch is repeated"


def overfit(context: Context, folder: str, codec: str, steps: int, case: dict[str, Any]) -> dict[str, Any]:
    """Fit 32 samples with much dropout for `steps` steps. Rank 1 then gets the `fault`."""
    torch.manual_seed(0)
    layers = [nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.3), nn.Linear(64, 64), nn.ReLU(), nn.Dropout(0.3)]
    model = nn.Sequential(*layers, nn.Linear(64, 2))
    inputs = torch.randn(32, 16)
    torch.manual_seed(1 + context.rank)
    session = open_rank(context, Path(folder))
    losses = []
    aborted = 0
    error = ""

    def loss_fn(module: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        if case.get("has_unequal_masks"):
            torch.rand(context.rank)
        logits = module(batch["x"])
        if context.rank == 1 and kit.step_number >= steps:
            logits.register_hook(FAULTS[case["fault"]])
        return nn.functional.cross_entropy(logits, batch["labels"]) + case.get("offset", 0.0)

    settings = config(sync={"codec": codec, "islands": "off"}, run={"steps": steps + 20}, step={"max_aborts": 12})
    info = None if case.get("is_script") else DataInfo("points", "custom", "0", "not stated", 100, 0)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    with contextlib.closing(make_hosts(session)) as membership:
        kit = Kit(dataclasses.replace(session, membership=membership), model, optimizer, settings, data=info)
        try:
            with kit:
                for step in range(steps + 20):
                    x = inputs[torch.randperm(32)[:8]]
                    losses.append(kit.step(loss_fn, {"x": x, "labels": (x[:, 0] * x[:, 1] > 0).long()}))
                    aborted += step < steps and kit.loop.state.skipped_in_a_row > 0
        except StepError as caught:
            error = str(caught)
    loss = statistics.median(losses[-100:]) - case.get("offset", 0.0)
    return {"aborted": aborted, "error": error, "step": kit.step_number, "loss": loss}


@pytest.mark.parametrize(
    "steps", [pytest.param(400, marks=pytest.mark.long), pytest.param(5000, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(
    ("codec", "case"),
    [
        ("none", {"fault": "nan", "offset": 5.0}),
        ("none", {"fault": "noise", "has_unequal_masks": True}),
        ("none", {"fault": "noise", "is_script": True}),
        (HIDDEN, {"fault": "noise"}),
        pytest.param(LOCAL, {"fault": "nan"}, marks=pytest.mark.slow),
    ],
    ids=["loss with a floor", "unequal devices", "own loop", "hidden", "local"],
)
def test_dropout_aborts_no_step_of_a_model_that_fits_its_data(
    pool: Pool, tmp_path: Path, codec: str, case: dict[str, Any], steps: int
) -> None:
    for end in pool.run(overfit, 2, str(tmp_path), codec, steps, case, deadline_s=280):
        assert end["loss"] < 1e-2 and end["aborted"] == 0, end
        assert end["step"] >= steps and "h1 (rank 1) is faulty" in end["error"], end


def test_ranks_whose_norms_round_differently_agree_on_an_audit(pool: Pool, tmp_path: Path) -> None:
    norms = [(1.0, 1.0)] * STEPS
    norms[2], norms[12], norms[22] = (2.0, 2.000001), (2.000001, 2.0), (2.099999, 2.100001)
    for end in pool.run(train, 2, str(tmp_path), "none", {"mean_norms": norms}):
        assert (end["error"], end["step"]) == ("", STEPS)
        torch.testing.assert_close(end["weights"], plain_pytorch(STEPS, [8, 8]), rtol=0, atol=1e-4)


def test_run_that_diverges_on_all_hosts_blames_the_learning_rate(pool: Pool, tmp_path: Path) -> None:
    for end in pool.run(train, 2, str(tmp_path), "none", {"fault": "nan", "on": [0, 1]}):
        assert "Lower optimizer.lr" in end["error"] and "faulty" not in end["error"]


def test_workers_of_one_host_do_not_vouch_for_each_other() -> None:
    reports = [NormReport("a", 1.0, 10), *[NormReport("b", 100.0, 10)] * 4]
    assert list(find_suspects(reports)) == [1, 2, 3, 4]


def test_host_with_vanishing_gradients_does_not_incriminate_the_other() -> None:
    assert not find_suspects([NormReport("a", 1.0, 10, 1.2, 10), NormReport("b", 1e-6, 10)])
    assert not find_suspects([NormReport("a", 1.0, 10), NormReport("b", 0.0, 10)])


def test_jump_is_suspect_although_the_other_hosts_gradient_is_zero() -> None:
    assert list(find_suspects([NormReport("a", 1.0, 10, 1e-6, 10), NormReport("b", 0.0, 10)])) == [0]
