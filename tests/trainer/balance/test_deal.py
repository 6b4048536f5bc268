"""Assignment of a global batch to ranks and micro-batches, and the settings that control it."""

from __future__ import annotations

import itertools
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from support.balance_runs import Sentences
from trainingkit.config.changed_settings import resumed_recipe
from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import load_recipe, read_recipe, resolved_text, save_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit, deal, deal_seconds, too_long
from trainingkit.trainer.balance.dealer import SPEEDS_KEY, TOKENS_KEY, Dealer
from trainingkit.trainer.setup.global_batch import ModelCosts


@given(
    st.lists(st.floats(0.01, 100), min_size=1, max_size=6),
    st.lists(st.builds(Speed, st.floats(0.1, 10)), min_size=1, max_size=3),
    st.sets(st.integers(0, 2)),
)
def test_assignment_covers_each_sample_once_and_is_near_optimal(costs, speeds, required) -> None:
    required = {rank for rank in required if rank < len(speeds)}
    shares = deal(costs, speeds, required)
    assert sorted(itertools.chain(*shares)) == list(range(len(costs)))
    assert len(required) > len(costs) or all(shares[rank] for rank in required)
    best_s = min(
        max(speed.sample_s * np.dot(costs, np.equal(owners, rank)) for rank, speed in enumerate(speeds))
        for owners in itertools.product(range(len(speeds)), repeat=len(costs))
    )
    assert deal_seconds(deal(costs, speeds), costs, speeds) <= 1.4 * best_s


@pytest.mark.parametrize(("samples", "rates"), [(16, [1, 1]), (16, [1, 3]), (16, [1, 1, 1, 1]), (64, [1, 2] * 4)])
def test_slowest_rank_is_within_two_percent_of_the_mean(samples: int, rates: list[int]) -> None:
    speeds, ratios = [Speed(rate) for rate in rates], []
    for costs in np.random.default_rng(0).lognormal(0, 0.5, (40, samples)).tolist():
        ratios.append(deal_seconds(deal(costs, speeds), costs, speeds) / sum(costs) * sum(1 / r for r in rates))
    assert np.mean(ratios) < 1.02


def test_samples_are_assigned_by_speed_and_skip_a_very_slow_rank() -> None:
    speeds = [Speed(1.0), Speed(3.0), Speed(50.0)]
    assert [len(share) for share in deal([1.0] * 16, speeds)] == [12, 4, 0]
    assert len(deal([1.0] * 16, speeds, required={2})[2]) == 1


def test_sample_cost_accounts_for_frozen_weights_trainable_weights_and_the_head() -> None:
    model = nn.Sequential(nn.Embedding(50, 4), nn.Linear(4, 8), nn.Linear(8, 4), nn.Linear(4, 50, bias=False))
    model[1].requires_grad_(False)
    assert CostModel.of_model(model, head_skips_unlabeled=True).cost(10, 3) == 10 * (4 * 32 + 6 * 32) + 3 * 6 * 200
    assert CostModel.of_model(model, head_skips_unlabeled=False).cost(10, 3) == 10 * (4 * 32 + 6 * 32 + 6 * 200)
    assert CostModel(token=2, label=5, attention=0.5, prefix=4).cost(10, 3) == 2 * 6 + 5 * 3 + 50


@given(st.lists(st.integers(1, 5), min_size=1, max_size=20), st.integers(1, 30), st.integers(1, 9), st.integers(1, 4))
def test_micro_batches_keep_their_limits(lengths: list[int], tokens: int, samples: int, fewest: int) -> None:
    groups = MicroBatchLimit(tokens, samples, fewest).group(lengths)
    assert sorted(itertools.chain(*groups)) == list(range(len(lengths)))
    assert len(groups) >= min(fewest, len(lengths))
    for group in groups:
        assert len(group) == 1 or (len(group) <= samples and len(group) * max(lengths[n] for n in group) <= tokens)


@pytest.mark.parametrize(
    ("settings", "samples"),
    [
        ("", 16),
        ("batch.size=2", 6),
        ("batch.size=2 step.accumulate=4", 24),
        ("step.accumulate=4", 48),
        ("batch.global=16 step.accumulate=4", 16),
        ("batch.global=1k batch.size=2", 1000),
        ("data.per_host=true", 15),
        ("parallel.shard=3", 16),
        ("parallel.pipeline=2 parallel.micro_batches=3", 16),
        ("parallel.pipeline=2 parallel.micro_batches=3 batch.packing=off", 16),
    ],
)
def test_finetune_on_three_ranks_has_the_expected_samples_per_step(settings: str, samples: int, tmp_path: Path) -> None:
    assert read_recipe("finetune", [f"data.path={tmp_path}", *settings.split()]).samples_per_step(3) == samples


def test_global_batch_setting_is_stored_and_validated(tmp_path: Path) -> None:
    recipe = load_recipe("default", ["batch.global=12", "step.accumulate=2"])
    assert "size" not in tomllib.loads(resolved_text(recipe))["batch"]
    assert any("does not add samples" in notice for notice in check_compatibility(recipe, world_size=1))
    (run := RunFolder(tmp_path / "run")).create()
    save_recipe(run, recipe)
    resumed, (change,) = resumed_recipe(run, ["workers=3"])
    assert resumed.samples_per_step(3) == 12 and not resumed.batch.has_size and "dealt" in change.reason
    for value in (0, 10**9, "many"):
        with pytest.raises(ConfigError, match=r"batch\.global"):
            load_recipe("default", [f"batch.global={value}"])


def test_hosts_with_different_memory_settings_predict_the_same_times() -> None:
    model = nn.Sequential(nn.Embedding(LARGE_VOCABULARY, 2), nn.Linear(2, 2), nn.Linear(2, LARGE_VOCABULARY))
    recipes = [
        read_recipe("finetune", ["model.path=model", f"memory.chunked_loss={each}"]) for each in ("auto", "on", "off")
    ]
    (time,) = {ModelCosts.of_model(model, recipe).time for recipe in recipes}
    assert time.label > 0


def test_workload_estimate_includes_accumulation_and_exchange_overlap_overhead() -> None:
    model = nn.Sequential(nn.Embedding(50, 4), nn.Linear(4, 8, bias=False), nn.Linear(8, 50, bias=False))
    corpus: Any = SimpleNamespace(train=Sentences(), info=SimpleNamespace(task="language"))
    plain, hidden = (
        ModelCosts.of_model(model, recipe).workload(recipe, corpus)
        for recipe in (load_recipe("default", each) for each in ([], ["step.accumulate=3", "sync.codec=hidden"]))
    )
    assert plain is not None and hidden is not None and (plain.operations, plain.parameters) == (3, 632)
    # Only 64 evenly spaced samples of the 100 are measured. They average 7.44 tokens, and all of them 6.95.
    tokens = [len(Sentences().sample(100 * number // 64)["input_ids"]) for number in range(64)]
    assert plain.flops == pytest.approx(6 * 432 * np.mean(tokens))
    assert (hidden.flops, hidden.operations, hidden.parameters) == pytest.approx((3 * plain.flops, 9, 2 * 632))


def test_reduced_micro_batch_size_survives_a_membership_change() -> None:
    before, after = (Dealer("off", rank=0, ranks=ranks) for ranks in (1, 2))
    before.load({SPEEDS_KEY: [[1.0, 0.0]], TOKENS_KEY: 100})
    after.take_over(before)
    assert after.state_dict()[TOKENS_KEY] == 100


@given(st.lists(st.integers(1, 500), min_size=1, max_size=12), st.lists(st.integers(0, 600), min_size=2, max_size=4))
def test_long_samples_go_to_ranks_that_can_hold_them(lengths, longest) -> None:
    speeds = [Speed(1.0 + each) for each in longest]  # The smallest rank is the fastest.
    shares = deal(lengths, speeds, excluded=too_long(lengths, longest))
    assert sorted(itertools.chain(*shares)) == list(range(len(lengths)))
    for share, limit in zip(shares, longest, strict=True):
        assert limit == max(longest) or all(lengths[sample] <= limit for sample in share)


def test_packed_micro_batches_do_not_count_their_padding() -> None:
    assert MicroBatchLimit(fitting=100).group([70, 10, 10, 10]) == [[1, 2, 3], [0]]
    assert MicroBatchLimit(fitting=100, padding_cost=0.0).group([70, 10, 10, 10]) == [[0, 1, 2, 3]]
