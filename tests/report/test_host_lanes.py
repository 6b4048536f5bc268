"""The report's opening plot has a lane for each host, which shows the steps that it trained."""

from __future__ import annotations

from pathlib import Path

import pytest
import report_runs as runs

from trainingkit.core.records import Record
from trainingkit.core.runfolder import RunFolder
from trainingkit.report import RunData, read_run, render, steptable
from trainingkit.report.figures import loss_against_step, tokens_per_second
from trainingkit.report.host_lanes import host_lanes
from trainingkit.report.tables import attempts_table

RELEASED = Path(__file__).parents[1] / "released"


def run_with_attempts(folder: Path, attempts: list[tuple[int, list[tuple[str, int, int]]]], *more: Record) -> RunData:
    """Write a run of 30 steps. An attempt is its start step and each worker's (host, local rank, process ID)."""
    rows: dict[int, list[Record]] = {0: []}
    for attempt, (start_step, workers) in enumerate(attempts, 1):
        for rank, (host, local_rank, pid) in enumerate(workers):
            fields = {"host": host, "pid": pid, "machine": {"local_rank": local_rank}}
            start = runs.start(rank, len(workers), attempt=attempt, start_step=start_step, **fields)
            rows.setdefault(rank, []).append(start)
    rows[0] += [runs.step(30, attempt=len(attempts)), *more]
    return read_run(runs.make_run(folder, rows))


A, B, C = ("vm", 0, 1), ("vm", 0, 2), ("vm", 0, 3)


@pytest.mark.parametrize(
    ("attempts", "lanes"),
    [
        ([(0, [A, ("vm", 1, 2)])], {"vm": [(0, 30)]}),
        (
            [(0, [A]), (5, [A, ("b", 0, 2)]), (10, [A]), (20, [A, ("b", 0, 3)])],
            {"vm": [(0, 30)], "b": [(5, 10), (20, 30)]},
        ),
        (
            [(0, [A, B, C]), (10, [A, C]), (20, [A, C, ("vm", 0, 4)])],
            {"vm (rank 0)": [(0, 30)], "vm (rank 2)": [(0, 10), (20, 30)], "vm (rank 1)": [(0, 30)]},
        ),
        ([(0, [A, B]), (10, [B])], {"vm (left #1)": [(0, 10)], "vm (rank 0)": [(0, 30)]}),
        ([(0, [A]), (10, [A, ("b", 0, 2)]), (5, [B])], {"vm": [(0, 30)]}),
    ],
    ids=["two workers on a host", "a host returns", "same names", "one of them leaves", "a restart discards steps"],
)
def test_lanes_follow_hosts_across_attempts(tmp_path, attempts, lanes):
    assert dict(host_lanes(run_with_attempts(tmp_path, attempts), 30)) == lanes


def test_host_without_records_gets_a_lane_from_its_join_event(tmp_path):
    join = runs.event(10, "join", attempt=2, detail={"members": ["vm", "b", "b"]})
    run = run_with_attempts(tmp_path, [(0, [A]), (10, [A]), (20, [A])], join)
    assert dict(host_lanes(run, 30)) == {"vm": [(0, 30)], "b": [(10, 20)]}


def test_released_open_run_has_a_lane_for_each_host():
    run = read_run(RunFolder(RELEASED / "saved-83e14c14/host-0/open"))
    lanes = {"vm (rank 0)": [(0, 205)], "vm (rank 1)": [(141, 205)], "vm (rank 2)": [(194, 205)]}
    assert dict(host_lanes(run, 205)) == lanes


@pytest.mark.parametrize("hosts", [1, 64])
def test_lanes_share_the_step_axis_and_have_escaped_readable_labels(tmp_path, hosts):
    run = run_with_attempts(tmp_path, [(0, [("<b>" + "x" * 50 + str(n), 0, n) for n in range(hosts)])])
    figure = loss_against_step(run, steptable.build(run.ranks))
    bars = figure.data[-1]
    axis = figure.layout["yaxis3"]
    assert bars["x"] == [30] * hosts and "xaxis" not in bars
    assert len(set(axis["ticktext"])) == hosts
    assert not any("<" in text for text in axis["ticktext"] + bars["hovertext"])
    assert axis["domain"][1] * figure.height / hosts > axis["tickfont"]["size"] >= 10


def test_report_opens_with_the_loss_plot_and_marks_joins_and_failures(tmp_path):
    changes = [runs.event(10, "join", attempt=2), runs.event(20, "leave", attempt=3)]
    run = run_with_attempts(tmp_path, [(0, [A]), (10, [A, B]), (20, [A])], *changes)
    traces = {trace["name"]: trace for trace in loss_against_step(run, steptable.build(run.ranks)).data}
    assert traces["joined (1)"]["x"][0] == 10
    assert traces["failed or left (1)"]["x"][0] == 20
    page = render(run, live=True)
    assert page.count('id="loss-step"') == 1
    assert page.index('id="loss-step"') < page.index('class="cards"')


def test_report_of_hosts_on_one_machine_marks_their_changes_and_explains_the_missing_speedup(tmp_path):
    changes = [runs.event(10, "join", attempt=2), runs.event(20, "leave", attempt=3)]
    run = run_with_attempts(tmp_path, [(0, [A]), (10, [A, B]), (20, [A]), (25, [C])], *changes)
    table = steptable.build(run.ranks)
    marks = tokens_per_second(table, run.member_changes).data[1:]
    assert {trace["name"]: trace["x"][0] for trace in marks} == {"joined (1)": 10, "failed or left (1)": 20}
    assert [row[0] for row in attempts_table(run).rows] == ["start 1", "workers changed", "workers changed", "start 2"]
    page = render(run, live=True)
    assert "It was started 2 times." in page and "Hosts on one machine are not compared" in page


def test_loss_legend_has_at_most_five_entries_and_keeps_every_event(tmp_path):
    kinds = ["snapshot", "rung", "balance", "sync", "resume", "abort", "join", "leave"]
    events = [runs.event(step, kind) for step, kind in enumerate(kinds, 1)]
    steps = [runs.step(number) for number in range(1, 30)]
    run = run_with_attempts(tmp_path, [(0, [A])], *steps, runs.evaluation(10, 2.0), *events)
    traces = loss_against_step(run, steptable.build(run.ranks)).data
    names = [trace["name"] for trace in traces if trace.get("showlegend", True)]
    assert names == ["training, trend", "validation", "failed or left (1)", "joined (1)", "other events (6)"]


def test_traffic_saving_ignores_steps_of_a_single_rank(tmp_path):
    alone = [runs.step(number, wire_bytes=0) for number in range(1, 10)]
    run = run_with_attempts(tmp_path, [(0, [A]), (10, [A, B])], *alone)
    assert "All ranks together sent 8 kB. On average a rank sent 4 kB per step" in render(run, live=True)
