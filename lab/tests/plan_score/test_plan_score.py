"""Scoring the planner: missing cells, label leakage, noise floor, regret and input formats."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from support.planner_rows import GPT, write
from trainingkit.core.errors import DataError
from trainingkit_lab.plan_score import score_file
from trainingkit_lab.plan_score.configurations import infer_model, list_configurations
from trainingkit_lab.plan_score.rows import Row, normalize_cells, read_rows
from trainingkit_lab.plan_score.scoring import (
    RegressionSample,
    fit_corrections,
    leave_one_out,
    mean_regret,
    noise_floor,
    sweeps,
)


def test_complete_row_has_one_configuration_and_an_accurate_prediction(tmp_path: Path) -> None:
    score = score_file(write(tmp_path / "a.csv", GPT))
    ways = list_configurations(Row(GPT))
    assert not isinstance(ways, str)
    assert len(ways) == 1
    assert score.checks["mape_stock"] < 0.15
    assert score.checks["mape_factor"] == pytest.approx(0.0)


def test_missing_cells_expand_to_configurations_with_weights_summing_to_one() -> None:
    open_row = {**GPT, "recompute": "", "inter_node_gbps": "", "micro_batch": ""}
    ways = list_configurations(Row(open_row))
    assert not isinstance(ways, str)
    assert len(ways) > 4
    assert math.fsum(way.weight for way in ways) == pytest.approx(1.0)
    assert {way.layout.recompute for way in ways} <= {"none", "full"}


@pytest.mark.parametrize("column", ["step_time_s", "tokens_per_s_per_gpu", "peak_mem_gib", "mfu_pct", "outcome"])
def test_measured_values_do_not_affect_the_configurations(column: str) -> None:
    open_row = {**GPT, "recompute": "", "virtual_pp": "", "micro_batch": ""}
    assert list_configurations(Row(open_row)) == list_configurations(Row({**open_row, column: "3"}))


def test_unsupported_rows_are_excluded_with_a_reason(tmp_path: Path) -> None:
    bad = {**GPT, "id": "B1", "zero_or_fsdp": "zero3+cpu offload"}
    tpu = {**GPT, "id": "B2", "gpu": "TPUv4"}
    fast = {**GPT, "id": "B3", "tflops_6nd": "400"}
    score = score_file(write(tmp_path / "a.csv", GPT, bad, tpu, fast))
    reasons = {one.name: one.why for one in score.excluded}
    assert reasons["B1"] == "CPU offloading is not modelled"
    assert "TPUv4" in reasons["B2"]
    assert "data sheet" in reasons["B3"]
    assert score.facts["excluded_share"] == pytest.approx(0.75)


def test_gating_and_experts_are_inferred_from_the_published_size() -> None:
    llama = Row({**GPT, "hidden": "4096", "layers": "32", "ffn_hidden": "14336", "heads": "32", "kv_heads": "8",
                 "vocab": "128256", "params_b": "8.03"})  # fmt: skip
    model = infer_model(llama)
    assert getattr(model, "gated", None) is True
    mixtral = Row({**llama.cells, "vocab": "32000", "params_b": "46.7", "params_active_b": "12.9"})
    model = infer_model(mixtral)
    assert (getattr(model, "experts", 0), getattr(model, "experts_per_token", 0)) == (8, 2)


def test_out_of_memory_run_is_not_predicted_to_fit(tmp_path: Path) -> None:
    small = {**GPT, "id": "C1", "tp": "1", "dp": "256", "outcome": "OOM", "step_time_s": ""}
    score = score_file(write(tmp_path / "a.csv", GPT, small))
    assert score.checks["oom_called_fit"] == 0.0
    assert score.checks["fit_refused"] == 0.0


def test_noise_floor_is_the_spread_of_repeated_runs() -> None:
    rows = [(Row(GPT), 10.0), (Row(GPT), 12.0), (Row({**GPT, "tp": "4"}), 5.0)]
    rows.append((Row({**GPT, "tp_overlap": "yes"}), 8.0))
    floor, widest, count = noise_floor(rows)
    assert (floor, widest, count) == (pytest.approx((1 / 10 + 1 / 12) / 2), pytest.approx(1.2), 2)


def test_regret_matches_hand_computed_values() -> None:
    source = {**GPT, "source": "BigScience BLOOM sweep"}
    times = {"1": (10.0, 9.0), "2": (8.0, 9.5), "4": (12.0, 12.0), "8": (20.0, 30.0)}
    items = [(Row({**source, "micro_batch": m}), measured, guess) for m, (measured, guess) in times.items()]
    found = sweeps(items)
    assert mean_regret(found, "top1") == pytest.approx(10 / 8 - 1)
    assert mean_regret(found, "top3") == 0.0


def test_leave_one_out_corrections_ignore_the_held_out_source() -> None:
    traits = {"one": 1.0}
    samples = [
        RegressionSample("a", 0.4, traits),
        RegressionSample("b", 0.2, traits),
        RegressionSample("c", 0.3, traits),
    ]
    shifts = leave_one_out(samples)
    changed = leave_one_out([RegressionSample("a", 9.0, traits), *samples[1:]])
    assert shifts[0] == changed[0]
    assert shifts[1] != changed[1]
    assert fit_corrections(samples, ridge=0.0)["one"] == pytest.approx(0.3)


def test_unusable_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="No row can be predicted"):
        score_file(write(tmp_path / "a.csv", {**GPT, "gpu": "TPUv4"}))
    with pytest.raises(DataError, match="cannot be read"):
        read_rows(tmp_path / "none.csv")
    with pytest.raises(DataError, match="no step_time_s"):
        read_rows(write(tmp_path / "b.csv", {k: v for k, v in GPT.items() if k != "step_time_s"}))
    (tmp_path / "c.csv").write_text(",".join(GPT) + "\n")
    with pytest.raises(DataError, match="no rows"):
        read_rows(tmp_path / "c.csv")


SPELLED = [
    *(
        ("vocab", "51,200"),
        ("vocab", "51'200"),
        ("step_time_s", "14,45 s"),
        ("seq_len", "2048 tokens"),
        ("params_b", "39.1B"),
        ("kv_heads", "64 (all)"),
        ("step_time_s", "14.45 s"),
    ),
    *(
        ("inter_node_gbps", "1.6 Tbit/s"),
        ("precision", "float16"),
        ("recompute", "FULL"),
        ("gpu", "NVIDIA A100-SXM4-80GB"),
    ),
]


@pytest.mark.parametrize(("column", "text"), SPELLED)
def test_cell_spelling_does_not_change_the_prediction(tmp_path: Path, column: str, text: str) -> None:
    clean, other = (score_file(write(tmp_path / "a.csv", row)) for row in (GPT, {**GPT, column: text}))
    assert other.predictions[0].predicted_s == pytest.approx(clean.predictions[0].predicted_s, rel=1e-6)


@pytest.mark.parametrize("words", [("zero2", "ZeRO-2", "ZeRO stage 2", "2"), ("fsdp", "FSDP"), ("zero3", "stage-3")])
def test_sharding_is_read_in_any_spelling(words: tuple[str, ...]) -> None:
    rows = [Row(normalize_cells({**GPT, "pp": "1", "zero_or_fsdp": word}, ".")) for word in words]
    assert len({row.text("zero_or_fsdp") for row in rows}) == 1


def test_dots_are_thousands_separators_with_decimal_commas() -> None:
    cells = normalize_cells({"n_gpus": "1.024", "step_time_s": "14,45", "peak_mem_gib": "60.5"}, ",")
    assert [float(cells[column]) for column in ("n_gpus", "step_time_s", "peak_mem_gib")] == [1024, 14.45, 60.5]


@pytest.mark.parametrize(("column", "text"), [("vocab", "many"), ("micro_batch", "1.5"), ("peak_mem_gib", "full")])
def test_a_cell_that_cannot_be_read_excludes_its_row(tmp_path: Path, column: str, text: str) -> None:
    score = score_file(write(tmp_path / "a.csv", GPT, {**GPT, "id": "B2", column: text}))
    assert [(one.name, column in one.why) for one in score.excluded] == [("B2", True)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("separator", [";", "\t"])
def test_spreadsheet_exports_are_read(tmp_path: Path, separator: str, encoding: str) -> None:
    lines = ("Our runs", separator.join(GPT).upper(), separator.join(GPT.values()).replace(".", ","))
    (tmp_path / "b.csv").write_text("\r\n".join(lines), encoding=encoding)
    assert [row.number("step_time_s") for row in read_rows(tmp_path / "b.csv")] == [14.45]


HEADERS = [
    {"n_gpus": "GPUs", "step_time_s": "Step time", "seq_len": "Sequence length"},
    {"n_gpus": "Number of GPUs", "step_time_s": "Iteration time (ms)", "global_batch": "Batch size"},
    {"gpu": "GPU type", "step_time_s": "step_time_ms", "micro_batch": "MBS", "peak_mem_gib": "Peak memory [MiB]"},
]


@pytest.mark.parametrize("names", HEADERS, ids=lambda names: names["step_time_s"])
def test_headers_accept_common_spellings(tmp_path: Path, names: dict[str, str]) -> None:
    scale = 1000 if "ms" in names["step_time_s"] else 1
    row = {**GPT, "peak_mem_gib": "40960" if "peak_mem_gib" in names else "40"}
    row["step_time_s"] = f"{float(GPT['step_time_s']) * scale:g}"
    read = read_rows(write(tmp_path / "a.csv", {names.get(column, column): text for column, text in row.items()}))[0]
    for column in (*names, "peak_mem_gib"):
        wanted = 40.0 if column == "peak_mem_gib" else Row(GPT).number(column)
        assert read.number(column) == pytest.approx(wanted) if wanted else read.text(column) == GPT[column]
