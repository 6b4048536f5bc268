"""`trainingkit report A B` compares runs by loss, time and bytes. The expected figures are calculated by hand."""

from pathlib import Path

import pytest
from report_runs import T0, end, evaluation, event, make_run, start, step

from ranks.cli import run_cli
from trainingkit.cli.report import report
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.job_progress import JobProgress
from trainingkit.launch.json_files import write_report
from trainingkit.report.comparison import RunComparison


def trained(folder, losses, *, step_s=1.0, wire_bytes=1000, local_ranks=2, more=(), **fields):
    """Write a finished run of two ranks and 20 steps. `losses` are those of validation after 0, 10 and 20 steps."""
    steps = [step(n, 5 - n / 10, time_s=T0 + n * step_s, step_s=step_s, wire_bytes=wire_bytes) for n in range(1, 21)]
    records = {rank: [start(rank, 2, **{"disks": 2, **fields}), *steps] for rank in range(local_ranks)}
    records[0] += [evaluation(10 * n, loss, metrics={"loss": loss}) for n, loss in enumerate(losses)]
    records[0] += more
    run = make_run(folder, records)
    end(run, 2, at=20)
    return run


@pytest.fixture
def pair(tmp_path):
    plain = trained(tmp_path / "plain", [6.0, 4.0, 2.0], step_s=4.0, wire_bytes=8000, sync={"name": "none"})
    # The other host's records have not arrived, which must not halve the bytes.
    int4 = trained(tmp_path / "int4", [6.0, 4.5, 3.0], local_ranks=1, sync={"name": "all|int4", "mesh": "shard 2"})
    return [plain, int4]


def test_tables_have_the_totals_and_the_costs_of_the_same_loss(pair):
    totals, same_loss = RunComparison(pair).tables(price_per_hour=90)
    assert totals.rows == (
        ("plain", "finished", "none", "2 workers on 2 hosts", "20", "1 min 20 s", "320 kB", "2.0000", "2.00"),
        ("int4", "finished", "all|int4", "2 workers on 2 hosts, shard 2", "20", "20 s", "40 kB", "3.0000", "0.50"),
    )
    assert same_loss.title == "Until the same validation loss, 3.0000"
    assert same_loss.rows == (
        ("plain", "15", "1 min 00 s", "240 kB"),
        ("int4", "20 (1.33x)", "20 s (0.333x)", "40 kB (0.167x)"),
    )


def test_plots_show_the_loss_against_steps_seconds_and_bytes(pair):
    comparison = RunComparison(pair)
    xs = {plot.name: [trace["x"] for trace in plot.data] for plot in comparison.plots()}
    assert xs == {
        "loss-steps": [[0, 10, 20], [0, 10, 20]],
        "loss-seconds": [[0, 40, 80], [0, 10, 20]],
        "loss-bytes": [[0, 160_000, 320_000], [0, 20_000, 40_000]],
    }
    assert all([trace["y"] for trace in plot.data] == [[6, 4, 2], [6, 4.5, 3]] for plot in comparison.plots())
    assert comparison.warnings() == []


def test_all_runs_use_the_training_loss_if_one_lacks_evaluations(tmp_path, pair):
    comparison = RunComparison([pair[0], trained(tmp_path / "other", [], data={"sha256": "ab"})])
    assert comparison.measure == "training loss"
    assert [curve.losses[9] for curve in comparison.curves] == pytest.approx([4.0, 4.0])
    assert comparison.warnings() == ["The runs have different data, so their losses may not be comparable."]


def test_runs_in_distant_folders_keep_their_short_names(tmp_path, pair):
    comparison = RunComparison([pair[0], trained(tmp_path / "cache/buckets/remote", [])])
    assert [run.name for run in comparison.runs] == ["plain", "remote"]


def test_codec_is_the_last_level_that_auto_has_chosen(tmp_path, pair):
    run = trained(tmp_path / "auto", [], more=[event(5, "rung")], sync={"name": "auto: none"})
    for number, level in ((0, {"codec": "none"}), (5, {"codec": "all|int2", "every": 4})):
        decisions.record(run.decisions, step=number, choice="rung", value=level, reason="")
    assert RunComparison([run, pair[0]]).tables()[0].rows[0][2] == "auto, at last all|int2 every 4 steps"


def test_runs_without_steps_losses_or_traffic_are_listed(tmp_path):
    empty = make_run(tmp_path / "a/run", {})
    diverged = make_run(tmp_path / "b/run", {0: [start(), step(1, None)]})
    job = make_run(tmp_path / "<b>job", {0: [start(), step(1), step(2)]}, recipe=None)
    write_report(job.job, JobProgress(2))
    comparison = RunComparison([empty, diverged, job])
    (totals,) = comparison.tables()
    assert [(row[0], row[6], row[7]) for row in totals.rows] == [
        ("a/run", "-", "-"),
        ("b/run", "4 kB", "-"),
        ("<b>job", "-", "2.0000"),
    ]
    assert [warning.split()[0] for warning in comparison.warnings()] == ["a/run", "b/run"]
    assert "<b>job" not in comparison.render()
    assert "<h1>run and c</h1>" in RunComparison([empty, make_run(tmp_path / "c", {})]).render()


def test_command_prints_the_tables_and_writes_the_page(tmp_path, pair):
    for _ in range(2):  # The second page replaces the first.
        ended = run_cli(["report", "plain", "int4"], cwd=tmp_path)
        assert (ended.code, ended.stderr) == (0, "")
        assert "40 kB (0.167x)" in ended.stdout and ended.stdout.endswith("The page is comparison.html\n")
    assert "<td>40 kB (0.167x)</td>" in (tmp_path / "comparison.html").read_text(encoding="utf-8")


def test_a_run_is_not_compared_with_itself(tmp_path, pair):
    with pytest.raises(ConfigError) as caught:
        report(pair[0].root, Path(pair[0].root, "../plain"), output=tmp_path / "page.html")
    assert caught.value.field == "RUN" and not (tmp_path / "page.html").exists()
