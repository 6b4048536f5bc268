"""The chaos benchmark: its analysis of records with known faults, and a small run from end to end."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from trainingkit import cli
from trainingkit.core.records import EventRecord, StartRecord, StepRecord
from trainingkit_lab.bench.render import render_markdown
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.chaos import summarize
from trainingkit_lab.bench.suite.chaos.lab_run import History, Step, goodput, usual_step_s
from trainingkit_lab.bench.suite.chaos.overnight import (
    MISHAPS,
    NEW_DISK,
    StepLog,
    is_spare,
    longest_pause,
    plan_mishaps,
)
from trainingkit_lab.bench.suite.chaos.parts import ANY, EXCHANGE, FIRST, RECOVERY, find_periods, plan_kills
from trainingkit_lab.bench.suite.chaos.settings import ChaosSettings, Findings, Outcome
from trainingkit_lab.bench.workers import TimeLimit


def record_attempt(
    history: History, attempt: int, hosts: str, steps: range, first_s: float, step_s: float = 1.0
) -> None:
    """Record an attempt whose first step ends at `first_s`. Each letter of `hosts` is a host."""
    for rank, host in enumerate(hosts):
        start = StartRecord(attempt, first_s, rank, len(hosts), host, 0, 1, steps[0] - 1, None)
        times = {step: first_s + count * step_s for count, step in enumerate(steps)}
        history.add(
            rank, [start, *(StepRecord(attempt, n, at_s, 1.0, 1, 1.0, {}, 0, 0.0) for n, at_s in times.items())]
        )


def record_leave(history: History, attempt: int, step: int, *details: tuple[str, int]) -> None:
    for rank, (digest, samples) in enumerate(details):
        history.add(rank, [EventRecord(attempt, step, 0.0, "leave", "", {"digest": digest, "samples": samples})])


@pytest.mark.parametrize(("resumes_at", "lost"), [(11, 0), (6, 5)])
def test_history_computes_the_pause_and_lost_steps(resumes_at: int, lost: int) -> None:
    history = History()
    record_attempt(history, 1, "abc", range(1, 11), 1.0)
    record_attempt(history, 2, "bc", range(resumes_at, 20), 12.5, step_s=0.5)
    resumed = history.steps("bc")[10]
    assert history.pause(10.4, resumed, "bc") == (2.0, 0.5)
    assert history.steps_lost(10.4, resumed, "bc") == lost


def test_pause_and_lost_steps_ignore_a_step_completed_only_by_the_killed_host() -> None:
    history = History()
    record_attempt(history, 1, "abc", range(1, 11), 1.0)
    history.add(0, [StepRecord(1, 11, 11.0, 1.0, 1, 1.0, {}, 0, 0.0)])
    record_attempt(history, 2, "bc", range(11, 14), 13.0)
    resumed = history.steps("bc")[10]
    assert history.pause(11.1, resumed, "bc")[0] == 2.0 and history.steps_lost(11.1, resumed, "bc") == 0


def test_unequal_replicas_and_miscounted_samples_are_found() -> None:
    history = History()
    record_attempt(history, 1, "abc", range(1, 11), 1.0)
    record_leave(history, 2, 10, ("x", 60), ("x", 60))
    record_attempt(history, 2, "ab", range(11, 16), 12.0)
    record_leave(history, 3, 15, ("y", 80), ("y", 80), ("z", 86))
    assert history.digests_equal() == history.samples_counted(2) == [True, False]


def test_history_detects_which_host_became_rank_0() -> None:
    history = History()
    record_attempt(history, 1, "abc", range(1, 11), 1.0)
    history.add(0, [StartRecord(3, 30.0, 0, 1, "c", 0, 1, 10, None)])  # It has regrouped, but taken no step.
    assert not any(history.leads_after(1, host) for host in "abc")
    record_attempt(history, 2, "bc", range(11, 13), 20.0)
    assert [history.leads_after(1, host) for host in "abc"] == [False, True, False]
    for runs, holds in (([0, 1], True), ([0, 0, 2], False)):
        findings = Findings(runs_without_hub=runs, unsaved_without_hub=[0])
        assert summarize(ChaosSettings(), (findings, TimeLimit(None))).holds == holds


def test_goodput_period_extends_to_include_a_slow_rejoin() -> None:
    assert find_periods([0.0, 60.0, 135.0], [30.0, 135.0, 170.0], last_s=180.0) == [(0.0, 60.0), (60.0, 135.0)]
    assert find_periods([0.0], [30.0], last_s=40.0) == [(0.0, 60.0)]


def test_goodput_counts_pauses_slowed_steps_and_repeated_steps_as_losses() -> None:
    history = History()
    record_attempt(history, 1, "abc", range(1, 11), 1.0)
    record_attempt(history, 2, "ab", range(11, 21), 13.0)  # 2 s of pause
    record_attempt(history, 2, "ab", range(21, 26), 24.0, step_s=2.0)  # 5 s lost to a transfer
    record_attempt(history, 3, "abc", range(25, 62), 34.0)  # 1 s of pause, and one step repeated
    usual_s = usual_step_s(history.steps(), [(22.0, 34.0)])
    assert usual_s == {3: 1.0, 2: 1.0}
    assert goodput(history.steps(), usual_s, 10.5, 70.5) == pytest.approx((51 / 60, (14 * 2 / 3 + 37) / 60))


@pytest.mark.parametrize("count", [1, 2, 7, 20])
def test_kill_plan_covers_every_kind_and_never_starts_with_a_kill_during_recovery(count: int) -> None:
    for seed in range(20):
        runs = plan_kills(count, random.Random(seed))
        assert sum(map(len, runs)) == count and all(run[0] != RECOVERY for run in runs)
        assert all(set(run) == {ANY, FIRST, EXCHANGE, RECOVERY} for run in runs[: count // 4])


def test_chaos_checks_exclude_torchrun_baseline_results() -> None:
    kills = [Outcome("kills", ANY, 2, 0.1 * number, 1.0, 0) for number in range(5, 16)]
    findings = Findings([*kills, Outcome("torchrun", ANY, 2, 40.0, 1.0, 3)], comparisons=[True], goodput=[0.95, 0.85])
    findings.loss, findings.seed_losses = 2.05, [2.0, 2.1, 1.9]
    checks = {check.name: check for check in summarize(ChaosSettings(), (findings, TimeLimit(None))).checks}
    assert checks["pause_median_s"].value == 1.0 and checks["loss_gap"].value == pytest.approx(0.25)
    assert [name for name, check in checks.items() if not check.holds] == ["goodput"]
    assert not summarize(ChaosSettings(), (Findings(hangs=["kills: no step"]), TimeLimit(None))).holds


def test_the_longest_pause_of_a_join_and_of_a_leave_is_checked_for_each_route() -> None:
    pauses = {
        ("goodput", "rejoin"): 1.0,
        ("faults", "return after the freeze"): 2.5,
        ("leaves", "leave"): 0.5,
        ("leaves", "leave of the first host"): 1.0,
        ("tunnel", "join of a new host"): 1.5,
        ("tunnel", "hub killed"): 20.0,
    }
    findings = Findings([Outcome(*fault, 3, pause_s, 1.0, 0) for fault, pause_s in pauses.items()])
    checks = summarize(ChaosSettings(), (findings, TimeLimit(None))).checks
    holds = {check.name: check.holds for check in checks if check.unit == "s"}
    assert holds == {"join_pause_s": False, "leave_pause_s": True, "join_pause_s@tunnel": True}


def test_faults_are_seeded_and_cover_every_kind() -> None:
    plans = [plan_mishaps(20, random.Random(seed)) for seed in (0, *range(20))]
    assert plans[0] == plans[1] != plans[2]
    for plan in plans:
        assert sorted(kind for kind, _ in plan) == sorted(2 * MISHAPS) and (NEW_DISK, 0) not in plan


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["step 7/9  loss 1.0", "h2 (rank 2) is a spare, because it is slow.", "Lost the connection."], True),
        (["This host is a spare, because its link is slow."], True),
        (["step 7/9  loss 1.0", "h1 (rank 1) is a spare, because it is slow."], False),
        (["This host is a spare, because its link is slow.", "This spare is needed now, and joins the run."], False),
        (["h2 (rank 2) is a spare, because it is slow.", "step 8/9  loss 1.0"], False),
    ],
)
def test_host_counts_as_a_spare_until_it_is_recalled(lines: list[str], expected: bool) -> None:
    assert is_spare("\n".join(lines), "h2") == expected


def test_pause_excludes_the_usual_step_time_after_the_fault() -> None:
    times = {0: [1, 4, 7, 10], 1: [12.5, 13.5, 14.5, 15.5]}
    steps = [Step(attempt, 0, at_s, 1) for attempt, each in times.items() for at_s in each]
    assert longest_pause(steps, 2.0, 12.5) == (1.5, 1.0)
    assert longest_pause(steps, 8.0, 12.5) == (3.5, 1.0), "a lone step after the fault is part of the pause"


def test_the_step_log_keeps_replaced_records_and_ignores_other_hosts(tmp_path: Path) -> None:
    def format_records(host: str, time_s: int) -> str:
        start = {"kind": "start", "attempt": 1, "host": host, "time_s": time_s, "world_size": 2}
        return f"{json.dumps(start)}\n{json.dumps(start | {'kind': 'step', 'step': 7})}\n"

    log = StepLog(tmp_path, "a")
    for text in (
        format_records("a", 1),
        format_records("b", 2) + format_records("a", 3)[:-9],
        format_records("b", 2) + format_records("a", 3),
    ):
        (tmp_path / "rank-0.jsonl").write_text(text)
        log.read()
    assert log.read() == [Step(0, 7, 1, 2), Step(1, 7, 3, 2)]


@pytest.mark.parametrize(("losses", "is_equal"), [([2.000001, 2.0], True), ([2.001, 2.0], False), ([], False)])
def test_overnight_checks_cover_median_pauses_final_loss_and_completion(losses: list[float], is_equal: bool) -> None:
    pauses = {"kill of h1": [1, 1, 9], "return of h1": [1, 3, 3], "silence (freeze) of h0": [12]}
    findings = Findings(
        [Outcome("overnight", fault, 2, pause_s, 1.0, 0) for fault, each in pauses.items() for pause_s in each],
        mishaps={"overnight": 20, "overnight-plain": 19},
        finished_hosts={"overnight": 2, "overnight-plain": 3},
        overnight_losses=losses,
    )
    result = summarize(ChaosSettings(parts=("overnight", "overnight-plain")), (findings, TimeLimit(None)))
    missed = ["finished_hosts@overnight", "mishaps@overnight-plain", "join_pause_median_s", "relative_loss_error"]
    assert [check.name for check in result.checks if not check.holds] == missed[: 3 if is_equal else 4]
    assert "3 hosts, 100mbit, 20 ms delay" in render_markdown("Chaos", [result])


@pytest.mark.parametrize(
    "words", [["--parts", "kils"], ["--link", "fast"], ["--delay", "far"], ["--kills", "0"], ["--folder", "."]]
)
def test_bad_options_are_refused_before_anything_starts(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        cli.main(["bench", "chaos", *words])
    assert ended.value.code == 2 and words[0].strip("-") in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_small_chaos_run_loses_no_steps(tmp_path: Path) -> None:
    words = ["bench", "chaos", "--parts", "kills,faults", "--kills", "3", "--scale", "tiny", "--minutes", "14"]
    with pytest.raises(SystemExit):
        cli.main([*words, "--json", str(tmp_path / "chaos.json")])
    result = read(tmp_path / "chaos.json")
    counts = {check.name: check.value for check in result.checks if check.unit == "count"}
    assert len(counts) == 5 and not any(counts.values()), result.notes
    assert len(result.rows) == 11
