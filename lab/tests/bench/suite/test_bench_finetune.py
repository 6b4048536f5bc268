"""`trainingkit bench finetune`: its data, its arithmetic, and a real comparison with TRL on a tiny model."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.finetune import FinetuneSettings, Launch, Measurements, summarize
from trainingkit_lab.bench.suite.finetune.overhead import python_seconds
from trainingkit_lab.bench.suite.finetune.workload import CHARACTERS_PER_TOKEN, Batches, write_default_chats

FACTS = {"model": "m", "data": "d", "steps": 6, "samples_per_step": 4, "tokens": 1, "labeled_tokens": 1}
FACTS |= {"device": "cpu", "compute": "fp32", "threads": 1}
STEP_S = [1.0, 4.0, 2.0, 1.0, 2.0]
OURS = Launch("lora", "trainingkit", "command", 10.0, STEP_S, 1.0, 30.0, [2.0] * 6, 900, 0, 500, 40.0, 8.0)


def rival(name: str, slower: float, **changes: object) -> Launch:
    """Return a competitor's launch, whose steps take `slower` times as long as TrainingKit's."""
    return replace(OURS, contender=name, step_s=[slower * each for each in STEP_S], **changes)


def test_speedup_is_computed_per_step_against_the_fastest_trl_variant() -> None:
    rivals = [
        rival("trl-default", 5.0, host_bytes=500, startup_s=20.0),
        rival("trl-unpadded", 3.0, host_bytes=800, startup_s=12.5),
        rival("trl-padding-free", 2.5, host_bytes=1000, startup_s=8.0, losses=[2.0] * 5 + [2.2]),
    ]
    result = summarize(FinetuneSettings(), Measurements([*rivals, OURS, replace(OURS, case="full")], FACTS))
    found = {check.name: (check.value, check.low, check.high, check.holds) for check in result.checks}
    assert found == {
        "vs_trl_best[lora]": pytest.approx((2.5, 2.5, 2.5, True)),
        "vs_trl_default[lora]": pytest.approx((5, 5, 5, True)),
        "startup_vs_trl[lora]": pytest.approx((0.8, 0.5, 1.25, False)),
        "memory_vs_trl_best[lora]": pytest.approx((0.9, 0.9, 0.9, True)),
        "loss_gap[lora]": pytest.approx((0.1, 0, 0.1, False)),
    }
    assert (result.rows[0]["tokens_per_s"], result.rows[0]["share_of_matmul_peak"]) == (50, 0.5)


def test_speedup_over_trl_defaults_includes_slow_outlier_steps() -> None:
    result = summarize(
        FinetuneSettings(), Measurements([replace(OURS, step_s=[*STEP_S[:-1], 12.0]), rival("trl-default", 3.0)], FACTS)
    )
    assert (result.checks[0].name, result.checks[0].value) == ("vs_trl_default[lora]", pytest.approx(1.5))


def test_python_time_is_measured_and_reported(tmp_path: Path) -> None:
    seconds = python_seconds(tiny_chat_model(tmp_path), torch.device("cpu"), "fp32")
    assert seconds.keys() == {"fused", "unfused"} and min(seconds.values()) > 0
    launch = replace(OURS, python_s={"fused": 0.04, "unfused": 0.09})
    notes = summarize(FinetuneSettings(), Measurements([launch], FACTS)).notes
    assert "Python time per LoRA micro-batch: 40 ms, or 90 ms without fused layers." in notes


def test_default_chats_are_distinct_and_as_long_as_real_ones(tmp_path: Path) -> None:
    write_default_chats(tmp_path / "chats.jsonl")
    lines = (tmp_path / "chats.jsonl").read_text().splitlines()
    lengths = np.array([len(json.loads(line)["messages"][1]["content"]) for line in lines]) / CHARACTERS_PER_TOKEN
    assert len(set(lines)) > 980
    assert (lengths.mean(), np.median(lengths), lengths.max()) == pytest.approx((149, 106, 594), rel=0.1)
    assert abs(np.corrcoef(lengths, np.arange(len(lines)))[0, 1]) < 0.15


def test_useful_flops_match_the_count_of_pytorch(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    folder, ids = tiny_chat_model(tmp_path), list(range(3, 43))
    model = AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager")
    with FlopCounterMode(display=False) as counter:
        model(torch.tensor([ids]), logits_to_keep=10).logits.sum().backward()
    counts = {str(operator): flops for operator, flops in counter.get_flop_counts()["Global"].items()}
    batches = Batches([[{"input_ids": ids, "labels": [-100] * 30 + ids[30:]}]])
    causal_half = counts["aten.bmm"] / 2
    assert batches.useful_flops(folder, lora=False) == [pytest.approx(counts["aten.mm"] + causal_half, rel=1e-3)]


def test_missing_trl_gives_an_install_hint(tmp_path: Path) -> None:
    code = "import sys; sys.modules['trl'] = None; from trainingkit.cli import main; main()"
    done = run_cli(["bench", "finetune"], cwd=tmp_path, command=(sys.executable, "-c", code))
    assert (done.code, "pip install trl" in done.stderr) == (2, True), done.stderr


@pytest.mark.parametrize("option", [("--cases", "qlora"), ("--contenders", "unsloth"), ("--steps", "1")])
def test_bad_options_are_refused(tmp_path: Path, option: tuple[str, str]) -> None:
    done = run_cli(["bench", "finetune", *option], cwd=tmp_path)
    assert (done.code, option[0].lstrip("-") in done.stderr) == (2, True), done.stderr


@pytest.mark.long
@pytest.mark.timeout(900)
def test_trainingkit_and_trl_losses_match_and_results_merge_into_one_file(tmp_path: Path) -> None:
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 40)
    command = ["bench", "finetune", "--model", str(model), "--data", str(data), "--cases", "full", "--threads", "1"]
    for name in ("trl-unpadded", "trainingkit"):
        done = run_cli([*command, "--contenders", name, "--json", "result.json"], cwd=tmp_path, deadline_s=400)
        assert "Result: result.json" in done.stdout, done.stderr
    result = read(tmp_path / "result.json")
    theirs, ours = result.facts["launches"]
    assert ours["losses"] == pytest.approx(theirs["losses"], rel=1e-4 if result.facts["compute"] == "fp32" else 2e-2)
    assert len(set(ours["losses"])) == 6
    for launch in (ours, theirs):
        assert 0 < launch["startup_s"] < launch["total_s"] - sum(launch["step_s"])
        assert launch["host_bytes"] > 100e6
    assert all(check.low is not None for check in result.checks)
    assert "vs_trl_best[full]" in done.stdout
