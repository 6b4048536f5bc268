"""`bench papers` tunes its baseline fairly, compares equal models, and derives the steps that TrainingKit needs."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers

from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.suite.papers import PapersSettings, plain_loop, step_share, summarize
from trainingkit_lab.bench.suite.papers.runs import Runs, search_rate
from trainingkit_lab.bench.suite.papers.workloads import DENSE, WORKLOADS, Workload
from trainingkit_lab.bench.suite.rates import final_metrics


@pytest.mark.parametrize("best", [1 / 64, 0.5, 1, 2, 32])
def test_best_rate_is_never_at_the_edge_of_the_grid(best: float) -> None:
    errors = search_rate(
        lambda rate: math.inf if rate > 4 * best else abs(math.log(rate / best)), start=min(1, 4 * best)
    )
    assert min(errors) < best < max(errors)
    assert errors[best] == 0


@pytest.mark.parametrize(("target", "share"), [(1.9, None), (2.0, 1.0), (3.0, 0.5), (4.0, 0.125**0.5), (6.0, 0.25)])
def test_step_share_interpolates_but_does_not_extrapolate(target: float, share: float | None) -> None:
    assert step_share({1.0: 2.0, 0.5: 3.0, 0.25: 5.0}, target) == pytest.approx(share)


def test_one_bad_seed_fails_the_checks_of_a_mixture() -> None:
    row = {"workload": "qwen3-moe", "plain": [3.0, 3.0], "plain_dense": [3.1, 3.1]}
    row |= {"loss": [2.0, 2.95], "dense": [2.9, 2.9], "least_load": [0.9, 0.2]}
    result = summarize(PapersSettings(part="experts"), [row])
    assert [check.holds for check in result.checks] == [True, False, False]


def active_parameters(workload: Workload) -> float:
    """Count the parameters that one token uses, without the routers."""
    config = transformers.AutoConfig.for_model(**workload.config)
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(config)
    return sum(
        parameter.numel() * (config.num_experts_per_tok / 8 if ".experts." in name else 1)
        for name, parameter in model.named_parameters()
        if ".gate." not in name
    )


@pytest.mark.long
@pytest.mark.parametrize("name", DENSE)
def test_dense_model_has_the_active_size_of_its_mixture(name: str) -> None:
    assert active_parameters(DENSE[name]) == active_parameters(WORKLOADS[name])


@pytest.mark.long
@pytest.mark.parametrize("name", ["gpt", "bert", "qwen3-moe"])
def test_both_sides_measure_the_same_loss(name: str, tmp_path: Path) -> None:
    """Without updates, both sides evaluate the initial model of the seed, whose wide weights make each token count."""
    (tmp_path / "definitions.txt").write_text("".join(f"line {n} of {n**2 % 997}\n" for n in range(3000)))
    workload = WORKLOADS[name]
    workload = replace(workload, steps=1, config={**workload.config, "initializer_range": 0.3})
    frozen = {"optimizer.lr": 1e-12, "optimizer.muon_lr": 1e-12, "precision.compute": "fp32"}
    as_plain = {"data.document_attention": False}  # The plain loop attends across the ends of documents.
    recipe = Runs(Context(), tmp_path, tmp_path).recipe(workload, seed=0, changes=frozen | as_plain)
    plain = plain_loop.train(recipe, workload.published, rate=0.0)
    assert final_metrics(recipe)["loss"] == pytest.approx(plain["loss"], rel=1e-4)
