"""The sizing rule gives valid models and recipes at every scale."""

from __future__ import annotations

import itertools
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from transformers import AutoConfig, AutoModelForCausalLM

from trainingkit.config import sizing
from trainingkit.core.section import choose
from trainingkit.optim import OPTIMIZERS, SCHEDULES

SIZES = st.floats(6, 11).map(lambda exponent: round(10**exponent))


def config_for_size(size: int) -> dict[str, Any]:
    return sizing.model_config(size, sizing.vocab_size_for(size))


@pytest.mark.parametrize("size", [10**6, 30 * 10**6, 3 * 10**9])
def test_parameter_count_matches_transformers(size: int) -> None:
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config_for_size(size)))
    assert sizing.parameter_count(config_for_size(size)) == sum(each.numel() for each in model.parameters())


@given(SIZES)
def test_model_has_the_requested_size_and_usual_proportions(size: int) -> None:
    config = config_for_size(size)
    width = config["hidden_size"]
    assert sizing.parameter_count(config) == pytest.approx(size, rel=0.03)
    assert config["num_attention_heads"] * config["head_dim"] == width
    assert 2 <= config["intermediate_size"] / width <= 4 and 20 <= width / config["num_hidden_layers"] <= 160
    assert config["vocab_size"] * width < 0.4 * size


def test_small_corpus_limits_the_vocabulary_and_the_budget() -> None:
    assert (
        sizing.vocab_size_for(10**9, 1000) == 512 < sizing.vocab_size_for(10**9, 10**6) < sizing.vocab_size_for(10**9)
    )
    assert (sizing.token_budget(10**6, 10**9), sizing.token_budget(10**6, 10**5)) == (20 * 10**6, 4 * 10**5)


@given(SIZES, st.floats(3, 14))
def test_plan_is_valid_and_within_one_step_of_its_budget(size: int, exponent: float) -> None:
    plan = sizing.plan_training(config_for_size(size), size, tokens := round(10**exponent))
    assert abs(plan.tokens - tokens) < plan.global_batch * plan.seq_len and plan.global_batch % 8 == 0
    assert plan.global_batch <= 1 << 20
    choose(OPTIMIZERS, plan.tables()["optimizer"], field="optimizer")
    assert choose(SCHEDULES, plan.tables()["schedule"], field="schedule").factor(plan.steps - 1, plan.steps) > 0


def test_larger_runs_have_larger_batches_and_lower_rates() -> None:
    plans = [sizing.plan_training(config_for_size(10**power), 10**power, 20 * 10**power) for power in range(6, 11)]
    for small, large in itertools.pairwise(plans):
        assert small.tokens / small.steps < large.tokens / large.steps
        assert all(small.tables()["optimizer"][key] > large.tables()["optimizer"][key] for key in ("lr", "muon_lr"))


@pytest.mark.parametrize(
    ("width", "is_decoder", "published"),
    [
        pytest.param(768, True, 6e-4, id="GPT-3 125M"),
        pytest.param(2048, True, 2e-4, id="GPT-3 1.3B"),
        pytest.param(12288, True, 6e-5, id="GPT-3 175B"),
        pytest.param(4096, True, 3e-4, id="Llama 7B"),
        pytest.param(8192, True, 1.5e-4, id="Llama 65B"),
        pytest.param(1024, False, 1e-4, id="BERT-large"),
    ],
)
def test_rate_for_adamw_alone_is_near_the_published_one(width: int, is_decoder: bool, published: float) -> None:
    assert published / 2 < sizing.adamw_settings(width, is_decoder=is_decoder)["lr"] < 2 * published


def test_extending_a_run_keeps_the_rates_before_its_decay() -> None:
    plan = sizing.plan_training(config_for_size(10**6), 10**6, 10**6)
    schedule = choose(SCHEDULES, plan.tables()["schedule"], field="schedule")
    for step in range(plan.steps // 2):
        assert schedule.factor(step, plan.steps) == schedule.factor(step, 3 * plan.steps)


@pytest.mark.parametrize(
    "config",
    [
        {"n_embd": 48, "n_positions": 32},
        {"d_model": 48, "max_seq_len": 32},
        {"text_config": {"hidden_size": 48, "max_position_embeddings": 32}},
    ],
)
def test_plan_reads_the_width_and_context_of_other_architectures(config: dict[str, Any]) -> None:
    plan = sizing.plan_training(config, 10**6, 10**6)
    assert (plan.width, plan.seq_len) == (48, 32)


def test_given_batch_and_sequence_length_determine_the_steps() -> None:
    assert sizing.plan_training({}, 10**6, 30_000, seq_len=100, global_batch=3).steps == 100
