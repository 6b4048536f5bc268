"""Each feature of the software stack takes effect, as an argument, an option and a column."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from ranks.cli import run_cli
from support.planner_rows import GPT, write
from trainingkit.core.errors import ConfigError
from trainingkit.planner import Stack, plan
from trainingkit_lab.plan_score import score_file

FSDP2 = {**GPT, "gpu": "H100", "precision": "fp8", "zero_or_fsdp": "fsdp2"}
FASTER_AND_SLOWER = [
    *((name, True, False) for name in ("sequence_parallel", "tp_overlap", "fused_loss", "compile")),
    ("fp8_scaling", "delayed", "tensorwise"),
    ("fp8_scaling", "tensorwise", "blockwise"),
    ("fp8_scaling", "blockwise", "rowwise"),
]


def predicted_s(folder: Path, *rows: dict[str, Any], stack: Stack | None = None) -> list[float]:
    """Write the rows to a CSV file of runs, and return the planner's predicted seconds for each."""
    return [run.predicted_s for run in score_file(write(folder / "runs.csv", *rows), stack=stack).predictions]


@pytest.mark.parametrize(("name", "faster", "slower"), FASTER_AND_SLOWER)
def test_software_stack_features_change_the_predicted_step_time(
    tmp_path: Path, name: str, faster: Any, slower: Any
) -> None:
    fast, slow = (
        plan("llama3.2-3b", "h100:1x2", global_batch=1, precision="fp8", fix="tp=2", stack=Stack(**{name: value})).best
        for value in (faster, slower)
    )
    assert fast.step_s < slow.step_s
    if name in ("fused_loss", "compile", "sequence_parallel"):
        assert fast.memory.total < slow.memory.total
    rows = ({**FSDP2, name: faster}, {**FSDP2, name: slower}, FSDP2)
    fast_s, slow_s, unstated_s = predicted_s(tmp_path, *rows, stack=Stack(**{name: slower}))
    assert fast_s < slow_s == unstated_s


@pytest.mark.parametrize("column", ["sequence_parallel", "tp_overlap", "flash", "compile", "fused_loss"])
def test_software_feature_columns_affect_predictions_on_gpus_without_fp8(tmp_path: Path, column: str) -> None:
    with_s, without_s = predicted_s(tmp_path, {**GPT, column: "yes"}, {**GPT, column: "no"})
    assert with_s < without_s


def test_explicit_feature_column_overrides_free_text_notes(tmp_path: Path) -> None:
    noted = {**FSDP2, "notes": "float8 rowwise + AsyncTP"}
    stated = {**FSDP2, "tp_overlap": "yes", "fp8_scaling": "Row-wise"}
    overridden = {**noted, "tp_overlap": "no", "fp8_scaling": "tensorwise"}
    noted_s, stated_s, overridden_s, default_s = predicted_s(tmp_path, noted, stated, overridden, FSDP2)
    assert noted_s == stated_s != overridden_s == default_s


@pytest.mark.parametrize(
    "cells", [{"fused_loss": "maybe"}, {"fp8_scaling": "fast"}, {"tp_overlap": True, "sequence_parallel": False}]
)
def test_invalid_features_are_refused(tmp_path: Path, cells: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"invalid value|needs sequence parallelism"):
        Stack(**cells)
    (excluded,) = score_file(write(tmp_path / "runs.csv", {**GPT, "fused_loss": "n/a"}, {**GPT, **cells})).excluded
    assert all(column in excluded.why for column in cells)


def test_fp8_scaling_needs_fp8() -> None:
    with pytest.raises(ConfigError, match="applies only to fp8"):
        plan("gpt2", "h100:1x1", stack=Stack(fp8_scaling="rowwise"))


def test_software_stack_options_are_written_to_the_plan_file(tmp_path: Path) -> None:
    words = "plan --model gpt2 --cluster h100:1x1 --no-sequence-parallel --fused-loss -o plan.toml"
    done = run_cli(words.split(), cwd=tmp_path, deadline_s=60)
    assert done.code == 0, done.stderr
    table = tomllib.loads((tmp_path / "plan.toml").read_text())
    assert table["stack"] == {"sequence_parallel": False, "tp_overlap": False, "fused_loss": True, "compile": True}
    assert (table["format"], table["predicted"]["memory_verdict"]) == (1, "fits")
