"""`trainingkit plan` and `plan score` as processes: table, JSON, page, plan.toml, exit codes, no PyTorch."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from ranks.cli import run_cli
from support.planner_rows import GPT, write


def test_plan_command_writes_a_table_report_and_plan_file(tmp_path: Path) -> None:
    words = "plan --model gpt3-175b --cluster a100-80g:16x8 --target-tokens 300bn --top 3 --page p.html -o plan.toml"
    done = run_cli([*words.split(), "--objective", "Time", "--explain", "--any-trainer"], cwd=tmp_path, deadline_s=300)
    assert done.code == 0, done.stderr
    assert "gpt3-175b (175 B parameters) on 16 x 8 a100-80g" in done.stdout
    assert "Layouts that differ from the best in one setting" in done.stdout
    assert "300 B tokens take at least" in done.stdout
    table = tomllib.loads((tmp_path / "plan.toml").read_text())
    layout = table["layout"]
    assert layout["tp"] * layout["pp"] * layout["dp"] * layout["cp"] == 128
    assert sum(sum(line) for line in layout["layers"]) == 96
    assert (layout["shard"], table["stack"]["tp_overlap"]) == (1, True)  # as in Megatron-Core
    page = (tmp_path / "p.html").read_text()
    assert "Pipeline schedule" in page
    assert "Memory by stage" in page
    assert "src=" not in page.split("<script")[0]


def test_screen_and_page_name_the_whole_layout_and_say_whether_it_fits(tmp_path: Path) -> None:
    words = "plan --model llama3.2-1b --cluster h100:1x8 --seq 65536 --fix tp=2,cp=2,pp=2 --top 1 --page p.html"
    done = run_cli(words.split(), cwd=tmp_path, deadline_s=60)
    assert done.code == 0, done.stderr
    page = (tmp_path / "p.html").read_text()
    assert "Does it fit? Yes. " in done.stdout
    assert re.search(r"Does it fit\?</h2>\s*<p class=.big.>Yes<", page)
    for text in (done.stdout, page):
        assert "8 devices = 2 pipeline x 2 context x 2 tensor" in text
    assert 'aria-label="Warnings"' not in page


def test_requested_codec_is_included_in_plans(tmp_path: Path) -> None:
    words = ["plan", "--model", "gpt2", "--cluster", "rtx4090:4x1", "--codecs", "none;all|int4(block=64)"]
    done = run_cli([*words, "--fix", "shard=0", "--top", "4"], cwd=tmp_path, deadline_s=60)
    assert done.code == 0, done.stderr
    assert "all|int4(block=64)" in done.stdout


@pytest.mark.long
def test_plan_prints_json_and_flags_an_impossible_target(tmp_path: Path) -> None:
    words = "plan --model gpt3-175b --cluster a100-80g:128x8 --target-tokens 300B --top 2 --json"
    done = run_cli(words.split(), cwd=tmp_path, deadline_s=60)
    found = json.loads(done.stdout)
    assert len(found["plans"]) == 2
    text = " ".join(found["limits"])
    assert "39.5 B tokens in 36 hours" in text
    assert "300 B tokens take at least 11.4 days" in text
    assert found["target"]["days"][0] > 11.4


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("--model lama3-8b --cluster h100:1x8", "Did you mean 'llama3-8b'?"),
        ("--model llama3-8b --cluster h101:1x8", "Did you mean 'h100'?"),
        ("--model llama3-405b --cluster h100:1x1", "No plan fits"),
        ("--model llama3-8b --cluster nowhere.toml", "trainingkit probe"),
        ("--model gpt2 --cluster h100:1x8 --target-tokens many", "--target-tokens"),
        ("--model gpt2 --cluster h100:1x8 --every often", "--every 1,8"),
        ("--model gpt2 --cluster h100:1x8 --codecs int99", "int99"),
        ("--model gpt2 --cluster h100:1x8 --fix tp=5", "--fix tp=4"),
        ("--model gpt2 --cluster h100:1x8 --fix shard=1", "--any-trainer"),
        ("--model gpt2 --cluster h100:1x8 -o none/plan.toml", "Create the folder"),
        ("--model gpt2", "`--cluster` is required"),
        ("--calibrate nowhere", "not a run folder"),
        ("--model gpt2 --cluster h100:2x1 --link 0mbit", "--link"),
        ("--model resnet-50 --cluster h100:2x1 --lora 8", "needs a transformer"),
        ("--model gpt2 --cluster h100:2x1 --set lora.rank=8", "only to a recipe"),
        ("score nowhere.csv", "cannot be read"),
    ],
)
def test_bad_input_exits_with_code_2(tmp_path: Path, words: str, text: str) -> None:
    done = run_cli(["plan", *words.split()], cwd=tmp_path, deadline_s=60)
    assert done.code == 2
    assert text in done.stderr


def test_score_prints_sources_and_writes_json(tmp_path: Path) -> None:
    write(tmp_path / "runs.csv", GPT, {**GPT, "id": "A2", "gpu": "TPUv4"})
    done = run_cli(["plan", "score", "runs.csv", "--json", "score.json", "--rows"], cwd=tmp_path, deadline_s=60)
    assert done.code == 0, done.stderr
    assert "Somebody (2021)" in done.stdout
    assert "device not in the catalogue: TPUv4" in done.stdout
    found = json.loads((tmp_path / "score.json").read_text())
    assert set(found["checks"]) >= {"mape_stock", "mape_factor", "mape_loso", "mem_mape", "oom_called_fit"}
    assert [row["id"] for row in found["rows"]] == ["A1"]
    assert found["checks"]["mem_mape"] is None


def test_the_planner_never_loads_torch() -> None:
    code = "import sys, trainingkit as tk; tk.plan('gpt2', 'h100:1x8'); assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["-u"]], ids=["buffered", "unbuffered"])
def test_a_closed_pipe_is_silent_and_the_plan_is_still_written(tmp_path: Path, flags: list[str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    words = "-m trainingkit plan --model gpt2 --cluster h100:1x1 -o plan.toml"
    with open(writer, "wb") as pipe:
        command = [sys.executable, *flags, *words.split()]
        done = subprocess.run(command, cwd=tmp_path, stdout=pipe, stderr=subprocess.PIPE, text=True, check=False)
    assert (done.returncode, done.stderr) == (141, "")
    assert (tmp_path / "plan.toml").is_file()
