"""The headline benchmark's rivals compute what they claim to, and all its parts run on a tiny case."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from trainingkit_lab.bench.contenders import BuildContext, local_sgd, powersgd
from trainingkit_lab.bench.suite.headline import BENCHMARK, HeadlineSettings
from trainingkit_lab.bench.suite.headline.cases import PLANS, SLOW, Case, Plan, Trial
from trainingkit_lab.bench.suite.headline.render import rows_of

LR = 0.1


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(32, 48, bias=False), nn.Tanh(), nn.Linear(48, 32, bias=False))


def compute_loss(model, rank, step):
    inputs = torch.randn(4, 32, generator=torch.Generator().manual_seed(10 * step + rank))
    return (model(inputs) - inputs).square().mean()


def train_contender(context, build, settings, steps, zero_output=False):
    """Train one rank, and return the flattened weights and the bytes sent in each step."""
    model = build_model()
    if zero_output:
        nn.init.zeros_(model[2].weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    contender, sent = build(model, BuildContext(context.group, "none", 60.0, optimizer), **settings), []
    for step in range(steps):
        optimizer.zero_grad()
        compute_loss(contender.module, context.rank, step).backward()
        optimizer.step()
        sent.append(contender.finish())
    return parameters_to_vector(model.parameters()).detach(), sent


def train_local_sgd_reference(period, rounds, momentum):
    """Simulate local SGD on two replicas with outer Nesterov momentum, and return the flattened weights."""
    model, velocity = build_model(), 0.0
    for first in range(0, period * rounds, period):
        start, replicas = parameters_to_vector(model.parameters()).detach(), [copy.deepcopy(model) for _ in range(2)]
        for rank, replica in enumerate(replicas):
            optimizer = torch.optim.SGD(replica.parameters(), lr=LR)
            for step in range(first, first + period):
                optimizer.zero_grad()
                compute_loss(replica, rank, step).backward()
                optimizer.step()
        change = start - sum(parameters_to_vector(replica.parameters()).detach() for replica in replicas) / 2
        velocity = momentum * velocity + change
        nn.utils.vector_to_parameters(start - change - momentum * velocity, model.parameters())
    return parameters_to_vector(model.parameters()).detach()


def relative_error(found, expected):
    """Return the error of the weights, relative to their expected change since initialization."""
    return float(
        (found - expected).norm() / (expected - parameters_to_vector(build_model().parameters()).detach()).norm()
    )


@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_local_sgd_averages_the_changes_with_nesterov_momentum(pool, momentum):
    (first, sent), (second, _) = pool.run(train_contender, 2, local_sgd, {"period": 3, "outer_momentum": momentum}, 6)
    assert torch.equal(first, second)
    assert relative_error(first, train_local_sgd_reference(3, 2, momentum)) < 0.01
    assert sent == [0, 0, 2 * first.numel()] * 2


def test_powersgd_compresses_from_the_first_step_and_survives_the_reordered_bucket(pool):
    """The mean gradient of eight samples has rank 8, so this approximation is exact."""
    (first, sent), (second, _) = pool.run(train_contender, 2, powersgd, {"from_first_step": True, "rank": 8}, 4)
    assert torch.equal(first, second)
    assert relative_error(first, train_local_sgd_reference(1, 4, 0.0)) < 0.01
    assert sent == [4 * 2 * 8 * (32 + 48)] * 4


def test_powersgd_trains_a_matrix_whose_first_gradient_is_zero_as_in_lora(pool):
    (weights, _), _ = pool.run(train_contender, 2, powersgd, {"from_first_step": True, "rank": 1}, 4, True)
    first_matrix = build_model()[0].weight.detach().flatten()
    assert weights.isfinite().all()
    assert not torch.equal(weights[: len(first_matrix)], first_matrix)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_headline_benchmark_runs_end_to_end_on_a_tiny_model(tmp_path, monkeypatch):
    model = {"kind": "llama", "layers": 1, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
    workload = {"model": model, "data": {"kind": "stdlib", "seq_len": 32}}
    about = {"name": "tiny", "title": "tiny", "recipe": "wan-10mbit", "ngram_samples": 8}
    case = Case(**about, hosts=2, workload=workload, target=4.5, eval_samples=8, evaluations=2)
    ddp = Trial(method="ddp", steps=16, batch=2, optimizer={"kind": "adamw", "lr": 0.01})
    rivals = [ddp.with_settings(method="local-sgd", every=4), ddp.with_settings(method="powersgd", rank=2)]
    ours = [
        ddp.with_settings(method="ours", codec="every(4)|all|int4"),
        ddp.with_settings(method="compressed", codec="all|int4+embeddings"),
    ]
    plan = Plan(case, [ddp, ddp.with_settings(method="one-host", batch=4), *rivals, *ours])
    monkeypatch.setitem(PLANS, "tiny", plan)
    settings = HeadlineSettings(part=("tune", "times", "clock", "free", "auto"), links=(SLOW,), cache=tmp_path)

    result = BENCHMARK.run(settings.model_copy(update={"cases": ("tiny",)}))

    times = rows_of(result, "time", link=SLOW, auto=False)
    assert {row["method"] for row in times} == {trial.method for trial in plan.chosen}
    assert all(row["reached"] and row["seconds"] > row["start_s"] > 0 for row in times)
    clocked = [row for row in times if row["source"] == "clock"]
    assert len(clocked) == 2
    for row in clocked:  # A run on the shaped link follows the curve that was trained over loopback.
        (curve,) = rows_of(result, "trial", method=row["method"])
        assert row["steps_taken"] == curve["steps_to_target"]
        assert min(abs(row["loss"] - loss) for _, loss in curve["losses"]) < 0.01
    sent = {row["method"]: row["sent_bytes"] for row in times}
    assert sent["ddp"] == 4 * sent["local-sgd"] > 1.5 * sent["compressed"] > 0  # Small matrices stay in bf16.
    assert {"vs_best_stock@tiny", "vs_one_host@tiny", "of_free_network@tiny"} <= {check.name for check in result.checks}
    assert "Not measured: auto_vs_recipe@tiny,100mbit." in result.notes
