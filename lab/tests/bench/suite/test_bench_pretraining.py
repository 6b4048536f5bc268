"""The case "pretrain" of `bench efficiency`, with contenders whose losses and times follow known formulas."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import transformers

from trainingkit.config import sizing
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.suite.efficiency import BENCHMARK, EfficiencySettings
from trainingkit_lab.bench.suite.efficiency.plain_gpt import Gpt, matching_shape
from trainingkit_lab.bench.suite.efficiency.pretraining import Launch, Outcome, split_gap
from trainingkit_lab.bench.suite.efficiency.render import markdown

TOKEN_WORTH = {"gpt": 1.0, "one-host": 3.0, "two-hosts": 2.7, "plain": 3.0, "powersgd": 0.3, "local-sgd": 2.5}


def simulate_launch(launch: Launch) -> Outcome:
    """Return a synthetic outcome. The best learning rate is 0.008, the best batch 8, and compiling saves 20%."""
    worth, token_s = TOKEN_WORTH[launch.method], 1e-4 if launch.method in ("gpt", "one-host") else 5e-5
    if launch.method == "gpt":
        worth /= 1 + math.log(launch.lr / 0.008) ** 2 + math.log(launch.batch / 8) ** 2
    sent = {"plain": 1.0, "powersgd": launch.rank / 100, "local-sgd": 0.5 / launch.period}.get(launch.method, 0.0)
    step_s = 1000 * token_s * (0.8 if launch.compiled else 1.0)
    step_s += sent * 32 / float(launch.link.removesuffix("mbit") or "inf")
    steps = launch.max_steps or launch.tokens // 1000
    loss, is_ours = 12 * (worth * 1000 * steps) ** -0.1, launch.seed > 0 and "host" in launch.method
    clock_s = [step * step_s for step in range(steps + 1)]
    return Outcome.from_clock(clock_s, loss, 1000, total_s=clock_s[-1], sent_share=sent, times_our_code=is_ours)


def run_benchmark(
    path: Path | None, outcome: Callable[[Launch], Outcome] = simulate_launch, **more: Any
) -> tuple[Result, list[Launch]]:
    """Run the benchmark with `outcome` in place of training. Return the result and the requested launches."""
    with patch("trainingkit_lab.bench.suite.efficiency.whole_runs.WholeRuns") as runs:
        runs.return_value.work = {"parameters": 10**6, "data": "digest", "bytes_per_token": 3.0}
        runs.return_value.run.side_effect = outcome
        result = BENCHMARK.run(EfficiencySettings(cases=("pretrain",), json_=path, **more))
    return result, [call.args[0] for call in runs.return_value.run.call_args_list]


def test_speedups_are_measured_at_the_loss_of_the_tuned_baseline() -> None:
    result, launches = run_benchmark(None)
    timed = {(each.lr, each.batch, each.compiled) for each in launches if each.method == "gpt" and each.seed > 1}
    assert timed == {(0.008, 8, True)} and not result.notes
    gpt, hosts, powersgd, _ = result.rows
    assert 0.85 * 2.4 < gpt["factor"] <= 2.4 and 0.6 < gpt["tokens_saved"] <= 2 / 3 and gpt["seeds"] == 3
    assert 0.85 * 1.8 < hosts["factor"] <= 1.8 and hosts["waits"] == pytest.approx(0.9, abs=1e-3)
    assert gpt["other_bits_per_byte"] == pytest.approx(12 * gpt["other_tokens"] ** -0.1 / math.log(2) / 3)
    assert not powersgd["other_reached"] and f"over {powersgd['factor']:.2f}" in markdown(result, 0)[0]
    assert sum(each.method == "powersgd" and each.seed > 0 for each in launches) == 3


def test_source_change_invalidates_only_cached_trainingkit_timings(tmp_path: Path) -> None:
    path, options = tmp_path / "result.json", {"parts": ("one-host",), "seeds": 1}
    assert {each.seed for each in run_benchmark(path, parts=("tune-gpt",))[1]} == {0}
    first, _ = run_benchmark(path, **options)
    assert run_benchmark(path, **options)[1] == [] and run_benchmark(path, no_run=True)[0].rows == first.rows
    with patch("trainingkit_lab.bench.store.source_digest", return_value="edited"):
        assert {(each.method, each.seed) for each in run_benchmark(path, **options)[1]} == {("one-host", 1)}


def test_keep_one_host_repeats_only_the_launches_of_two_hosts(tmp_path: Path) -> None:
    path = tmp_path / "result.json"
    options = {"parts": ("two-hosts",), "seeds": 1}
    run_benchmark(path, **options)
    with patch("trainingkit_lab.bench.store.source_digest", return_value="edited"):
        result, launches = run_benchmark(path, keep_one_host=True, **options)
    assert {each.method for each in launches} == {"two-hosts"}
    assert {each.source == "edited" for each in result.origins} == {False, True}


def test_two_hosts_train_at_the_given_rate() -> None:
    result, launches = run_benchmark(None, parts=("two-hosts",), seeds=1, rate="25mbit")
    assert {each.link for each in launches if each.method == "two-hosts"} == {"25mbit"}
    (row,) = result.rows
    assert row["link"] == "25mbit"
    assert row["waits"] == pytest.approx(1.28 / 1.33)  # 32 Mbit take 1.28 s, after 0.05 s of computation.


def test_the_gap_to_twice_the_speed_is_split_by_cause() -> None:
    one_host = Outcome(loss=1.0, tokens=1000, step_s=1.0, total_s=110.0, train_s=100.0, update_s=10.0)
    # Each host computes 600 tokens in 54 s, and repeats all 12 s of updates. It also waits for 7 s and encodes for 1 s.
    two_hosts = Outcome(loss=1.0, tokens=1200, step_s=1.0, total_s=94.0, train_s=74.0, update_s=12.0, wait_s=7.0)
    expected = {"gap_startup_s": 15, "gap_tokens_s": 10, "gap_waiting_s": 7, "gap_updates_s": 6, "gap_other_s": 1}
    assert split_gap(two_hosts, one_host) == pytest.approx(expected)


def test_a_diverged_recipe_passes_no_check() -> None:
    def diverge_on_one_host(launch: Launch) -> Outcome:
        return simulate_launch(launch).model_copy(update={"loss": None} if launch.method == "one-host" else {})

    result, _ = run_benchmark(None, diverge_on_one_host, seeds=1)
    assert not result.checks and not BENCHMARK.passed(result) and "misses the target" in markdown(result, 0)[0]


def test_baseline_parameter_count_matches_the_recipe_model() -> None:
    config = sizing.model_config(10**6, 2048)
    model = Gpt(**matching_shape(config, size := sizing.parameter_count(config), 128))
    assert sum(each.numel() for each in model.parameters()) == pytest.approx(size, rel=0.01)


def test_the_baseline_computes_the_loss_of_gpt2() -> None:
    model, tokens = Gpt(32, 8, layers=2, width=16, heads=2, mlp_width=64), torch.randint(32, (3, 8))
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 16, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, activation_function="gelu", initializer_range=0.5)
    oracle: Any = transformers.GPT2LMHeadModel(config).eval()
    model.embedding.weight, model.positions = oracle.transformer.wte.weight, oracle.transformer.wpe.weight
    names = {"qkv": "attn.c_attn", "attention_out": "attn.c_proj", "mlp_in": "mlp.c_fc", "mlp_out": "mlp.c_proj"}
    for own, other in zip(model.blocks, oracle.transformer.h, strict=True):
        for name, counterpart in names.items():
            own.get_parameter(f"{name}.weight").data = other.get_parameter(f"{counterpart}.weight").data.T
    torch.testing.assert_close(model(tokens), oracle(tokens, labels=tokens).loss)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_all_contenders_launch_on_emulated_hosts(can_lab: None) -> None:
    result = BENCHMARK.run(EfficiencySettings(cases=("pretrain",), scale="tiny", seeds=1))
    assert len(result.rows) == 4 and all(row["bits_per_byte"] and row["other_bits_per_byte"] for row in result.rows)
