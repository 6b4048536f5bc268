"""The report's summary sentences for successful, failed and nearly empty runs."""

from __future__ import annotations

from pathlib import Path

import pytest
import report_runs as runs

from trainingkit.core.records import Record
from trainingkit.report import read_run, sentences, steptable, summary
from trainingkit.report.cards import headline_cards


def describe_loss(run) -> str:
    data = read_run(run)
    table = steptable.build(data.ranks)
    total_s = float(table.elapsed_s[-1]) if len(table) else 0.0
    return sentences.loss_sentence(summary.loss_change(data, table), len(table), total_s)


def with_evals(folder: Path, first: float | None, last: float | None, *middle: float) -> str:
    """Return the report's loss sentence for a run with these evaluation losses."""
    evals: list[Record] = [runs.evaluation(n, loss) for n, loss in [*enumerate([first, *middle]), (10, last)]]
    return describe_loss(runs.make_run(folder, {0: [runs.start(), *[runs.step(n) for n in range(1, 11)], *evals]}))


def test_improved_validation_is_reported_with_values_steps_and_time(tmp_path):
    assert with_evals(tmp_path, 5.0, 2.0) == "Validation bits per byte fell from 7.21 to 2.89 in 10 steps (6 s)."


def test_validation_loss_from_an_earlier_step_names_that_step(tmp_path):
    records = [runs.start(), *map(runs.step, range(1, 11)), runs.evaluation(0, 5.0), runs.evaluation(6, 2.0)]
    assert describe_loss(runs.make_run(tmp_path, {0: records})).endswith("It was last measured at step 6.")


def test_rising_or_flat_validation_is_reported(tmp_path):
    rose = with_evals(tmp_path / "a", 2.0, 5.0, 1.0)
    assert rose.startswith("Validation bits per byte rose from 2.89 to 7.21 in 10 steps")
    assert rose.endswith("Its best was 1.44, at step 1.")
    assert "stayed flat, from 2.89 to 2.89, in 10 steps" in with_evals(tmp_path / "b", 2.0, 2.001)


def test_nan_loss_is_reported_as_divergence(tmp_path):
    broken = with_evals(tmp_path / "a", 2.0, None)
    assert "is NaN or Inf at the end: training diverged" in broken
    assert broken.endswith("Its best was 2.89, at step 0.")
    assert "was NaN or Inf at first and is 2.89" in with_evals(tmp_path / "b", None, 2.0)
    assert "is NaN or Inf at the end" in with_evals(tmp_path / "c", None, None)


def test_summary_falls_back_to_training_loss_without_evaluations(tmp_path):
    falling: list[Record] = [runs.step(n, 4.0 - n / 20) for n in range(1, 41)]
    text = describe_loss(runs.make_run(tmp_path, {0: [runs.start(), *falling]}))
    assert text.startswith("Training loss fell from 3.92 to 2.02 in 40 steps (24 s).")
    assert text.endswith("No evaluation on held-out data is recorded.")


def test_loss_summary_ignores_a_single_aborted_final_step(tmp_path):
    rows: list[Record] = [runs.step(n, 4.0 - n / 20) for n in range(1, 41)]
    rows[-1] = runs.step(40, None, committed=False)
    assert describe_loss(runs.make_run(tmp_path / "a", {0: rows})).startswith("Training loss fell from 3.92 to 2.05")
    rows[-3:] = [runs.step(n, None) for n in (38, 39, 40)]
    assert describe_loss(runs.make_run(tmp_path / "b", {0: rows})).startswith("Training loss is NaN or Inf at the end")


def test_summary_reports_no_trend_after_a_single_evaluation(tmp_path):
    rows: list[Record] = [runs.start(), runs.step(1, 3.0), runs.step(2, 1.0), runs.evaluation(2, 1.0)]
    assert describe_loss(runs.make_run(tmp_path, {0: rows})).endswith("was evaluated only once, so it shows no change.")


def test_run_without_steps_reports_no_loss(tmp_path):
    assert describe_loss(runs.make_run(tmp_path, {})) == "No step was recorded, so there is no loss."


def test_phase_shares_sum_to_the_step_time(tmp_path):
    data = read_run(runs.make_run(tmp_path, {0: [runs.start(), runs.step(1), runs.step(2)]}))
    shares = summary.time_shares(data, steptable.build(data.ranks))
    assert shares is not None
    assert sum(shares.shares.values()) == pytest.approx(1.0)
    assert sentences.time_sentence(shares) == "Of each step's 600 ms: backward 50 %, forward 33 % and stall 17 %."
    assert sentences.between_steps_sentence(shares) == ""


def test_time_between_steps_counts_only_evaluations_in_that_interval(tmp_path):
    ends: list[Record] = [runs.evaluation(0, 3.0), runs.evaluation(2, 1.0, seconds=5.0)]
    rows: list[Record] = [runs.step(1), runs.step(2, time_s=runs.T0 + 2.6), *ends]
    assert describe_time_between_steps(tmp_path / "a", rows) == "Between steps: 1.4 s (54 % of 2.6 s)."
    rows.append(runs.evaluation(1, 2.0))
    assert (
        describe_time_between_steps(tmp_path / "b", rows)
        == "Between steps: 1.4 s (54 % of 2.6 s), 500 ms of it evaluation."
    )
    rows[1] = runs.step(2, attempt=2, time_s=runs.T0 + 2.6)
    assert describe_time_between_steps(tmp_path / "c", rows) == "", "the time between attempts is no training"


def describe_time_between_steps(folder: Path, rows: list[Record]) -> str:
    data = read_run(runs.make_run(folder, {0: rows}))
    shares = summary.time_shares(data, steptable.build(data.ranks))
    assert shares is not None
    return sentences.between_steps_sentence(shares)


def test_snapshot_wait_time_is_reported_when_recorded(tmp_path):
    told = [runs.event(n, "snapshot", detail={"waited_s": 0.25 * n}) for n in (1, 2)]
    rows: list[Record] = [runs.step(1), runs.step(2), *told, runs.event(2, "snapshot", "The disk is full.")]
    data = read_run(runs.make_run(tmp_path, {0: rows}))
    cards = headline_cards(data, steptable.build(data.ranks), summary.compare(data))
    assert cards[1].sentences[-1] == "Training waited 750 ms in total for 2 snapshots to disk."
    assert sentences.snapshots_sentence(summary.SnapshotCost(0, 0.0)) == ""


def test_unattributed_time_is_reported_as_other(tmp_path):
    rows: list[Record] = [runs.step(1, phases={"forward": 0.3})]
    table = steptable.build(read_run(runs.make_run(tmp_path, {0: rows})).ranks)
    assert table.phases["other"].tolist() == pytest.approx([0.3])


def compare_ranks(folder: Path, *own_s: float, step_s: float = 1.0) -> summary.Comparison:
    """Return the report's comparison of ranks that compute for `own_s` seconds and stall for the rest of a step."""
    rows: dict[int, list[Record]] = {}
    for rank, own in enumerate(own_s):
        phases = {"forward": own, "stall": step_s - own}
        steps: list[Record] = [runs.step(n, step_s=step_s, phases=phases) for n in range(1, 4)]
        rows[rank] = [runs.start(rank, len(own_s)), *steps]
    return summary.compare(read_run(runs.make_run(folder, rows)))


def test_two_rank_summary_compares_the_slower_rank_with_the_faster_rank(tmp_path):
    text = sentences.rank_sentence(compare_ranks(tmp_path, 0.5, 0.9))
    expected = "Rank 1 on host-b was slowest: its own work took 1.80x rank 0's, which waited 500 ms per step"
    assert text == f"{expected} for it and the network."


def test_slowest_rank_is_compared_with_the_median_of_the_other_ranks(tmp_path):
    comparison = compare_ranks(tmp_path, 0.5, 0.5, 0.8, 0.4)
    assert comparison.slowest is not None and comparison.slowest.rank == 2
    assert "its own work took 1.60x the median of the others, and they waited" in sentences.rank_sentence(comparison)


def test_ranks_within_three_percent_are_reported_as_balanced(tmp_path):
    assert sentences.rank_sentence(compare_ranks(tmp_path / "a", 0.50, 0.51)) == (
        "The 2 ranks were balanced: their own work differed by 2 %."
    )
    tie = compare_ranks(tmp_path / "b", 0.5, 0.5, 0.5)
    assert tie.slowest is None and sentences.rank_headline(tie) == "balanced"


def test_rank_comparison_handles_one_or_no_rank(tmp_path):
    assert sentences.rank_sentence(compare_ranks(tmp_path / "a", 0.5)).startswith("One process did all the work")
    assert sentences.rank_sentence(compare_ranks(tmp_path / "c", 0.5), world_size=2).startswith("Only 1 of 2 ranks has")
    assert sentences.rank_sentence(compare_ranks(tmp_path / "b")) == "No rank recorded a step."


def test_rank_from_an_earlier_attempt_is_excluded_and_named(tmp_path):
    rows: dict[int, list[Record]] = {r: [runs.start(r, 2), runs.step(1)] for r in range(2)}
    rows[0] += [runs.start(0, 1, attempt=2), runs.step(2, attempt=2)]
    comparison = summary.compare(read_run(runs.make_run(tmp_path, rows)))
    assert [r.rank for r in comparison.ranks] == [0] and comparison.left_out == (1,)


def test_summary_reports_early_stop_attempts_and_planned_steps():
    assert sentences.attempts_sentence(3, "No gain.") == "It stopped early: No gain. It was started 3 times."
    assert sentences.attempts_sentence(1) == ""
    text = sentences.run_sentence({"name": "llama", "parameters": 6.3e6}, {"name": "text"}, 1, 90, 1600)
    assert text == "llama, 6.3 M parameters on text; 1 worker, 90 steps of 1 600 planned."
    assert sentences.run_sentence({}, {}, 2, 0, None) == "model not recorded; 2 workers, 0 steps."


def test_bytes_sent_are_compared_with_plain_ddp():
    assert sentences.bytes_sentence(4e6, {}) == "On average a rank sent 4 MB per step."
    squeezed = sentences.bytes_sentence(4e6, {"fp32_bytes": 32e6, "bf16_bytes": 16e6})
    assert squeezed.endswith("Plain DDP would send 16 MB with a bf16 wire (4.0x) and 32 MB with a fp32 wire (8.0x).")
    assert sentences.bytes_sentence(32e6, {"fp32_bytes": 32e6}).endswith("sent 32 MB per step.")
