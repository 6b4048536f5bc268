"""The headline's long job: its plan and ratios on made-up launches, and a real round with a tiny model."""

from __future__ import annotations

from pathlib import Path

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from support.system import require_program
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import render_markdown
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import HeadlineSettings, long_job
from trainingkit_lab.bench.suite.headline.chats import OURS, OURS_ALONE, TRL_ALONE, ChatResults, Launch, summarize
from trainingkit_lab.bench.suite.headline.long_job import CONTROL, HALVES, KILLED
from trainingkit_lab.bench.suite.headline.render import rows_of
from trainingkit_lab.bench.throughput import RunTimes

FACTS = {"model": "m", "data": "d", "steps": 48, "samples_per_step": 16, "tokens": 1000, "control_tokens": 400}
TIMES = RunTimes(began_s=0, step_s={}, last_exchange_s=None, losses=[2.0], codec="", reason="")
# Each launch spends 20 s outside its steps. The slower half would take 20 + 400 * 500 / 400 = 520 s for 500 tokens.
TOTAL_S = {TRL_ALONE: 2600, OURS_ALONE: 1040, OURS: 650, KILLED: 800, HALVES[0]: 420, HALVES[1]: 410}
LOSSES = {TRL_ALONE: 1.0, OURS_ALONE: 1.004, OURS: 1.008, KILLED: 1.002, HALVES[0]: 1.5, HALVES[1]: 1.5}


@pytest.fixture
def results():
    store = MeasurementStore()
    store.begin("long-job", FACTS, "digest")
    return ChatResults(store)


def simulate(results, *, killed_at_step=16, was_joined=True, initial_loss=2.0, **options):
    """Add a made-up launch for each planned one, and return the names of each turn."""
    request = HeadlineSettings(cases=("long-job",), trl_dtype="fp32", **options).chat_request
    turns = []
    for turn in long_job.plan_turns(request, results):
        turns.append(turn.names)
        for name in turn.names:
            launch = Launch(
                case="long-job",
                contender=name,
                link=turn.link,
                round=turn.round,
                command="c",
                side_by_side=True,
                startup_s=1,
                total_s=TOTAL_S[name],
                sent_bytes=0,
                times=TIMES,
                step_work_s=[(TOTAL_S[name] - 20) / 48] * 48,
                validation_loss=LOSSES[name],
                initial_loss=initial_loss,
                killed_at_step=killed_at_step if turn.report else 0,
                was_joined=was_joined,
            )
            results.add(launch)
    return turns


def test_rounds_alternate_and_a_repeated_command_launches_nothing(results):
    first_round = [[OURS], list(HALVES), [TRL_ALONE, OURS_ALONE]]
    assert simulate(results) == [*first_round, *reversed(first_round)]
    assert simulate(results) == []


def test_control_is_scaled_to_half_of_the_tokens_and_its_loss_is_not_compared(results):
    simulate(results, report=Path("report.html"))
    result = long_job.extend(summarize(results), results)
    speedups = {row["contender"]: row["value"] for row in rows_of(result, "long-ratio")}
    assert speedups == pytest.approx({OURS: 1.6, CONTROL: 2.0, OURS_ALONE: 2.5, KILLED: 1.3})
    verdicts = {check.name.partition("@")[0]: check.holds for check in result.checks}
    assert verdicts == {"loss_spread": True, "improvement_kept": True, "vs_one_host": False, "vs_trl_best": True}
    assert result.notes == []
    assert "1.0080" in render_markdown("", [result])


@pytest.mark.parametrize(("initial_loss", "kept"), [(1.032, 0.75), (1.0, 0.0)])
def test_close_losses_fail_if_they_differ_by_much_of_the_improvement(results, initial_loss, kept):
    simulate(results, initial_loss=initial_loss)
    checks = {check.name.partition("@")[0]: check for check in long_job.extend(summarize(results), results).checks}
    assert checks["loss_spread"].holds and not checks["improvement_kept"].holds
    assert checks["improvement_kept"].value == pytest.approx(kept)


def test_notes_name_what_was_not_measured(results):
    simulate(results, contenders=(OURS,), report=Path("report.html"), killed_at_step=0, was_joined=False)
    notes = " ".join(long_job.extend(summarize(results), results).notes)
    assert "vs_one_host@long-job" in notes
    assert "before its second host was killed" in notes
    assert "before its second host had joined" in notes


def test_all_cores_runs_one_contender_at_a_time_and_has_its_own_goals(results):
    results.store.begin("long-job", FACTS | {"all_cores": True, "steps": 24}, "digest")
    assert simulate(results, all_cores=True, initial_loss=1.3) == [[TRL_ALONE], [OURS_ALONE], [OURS_ALONE], [TRL_ALONE]]
    result = long_job.extend(summarize(results), results)
    verdicts = {check.name.partition("@")[0]: check.holds for check in result.checks}
    assert verdicts == {"loss_spread": True, "improvement_kept": False, "vs_trl_best": True}
    assert result.notes == []
    with pytest.raises(ConfigError, match="--links does not apply to the case long-job with --all-cores"):
        HeadlineSettings(cases=("long-job",), all_cores=True, links=("10mbit",))


def test_report_is_refused_for_other_cases():
    with pytest.raises(ConfigError, match="--report does not apply"):
        HeadlineSettings(cases=("whole-job",), report=Path("report.html"))


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_long_job_gives_all_trainers_the_same_validation_loss_and_saves_a_report(tmp_path, can_lab):
    require_program("nft")
    model = tiny_chat_model(tmp_path / "model")
    data = write_chats(tmp_path / "chats.jsonl", 200)
    command = ["bench", "headline", "--cases", "long-job", "--model", str(model), "--data", str(data)]
    options = ["--repeats", "1", "--trl-dtype", "fp32", "--json", "result.json", "--report", "report.html"]
    options += ["--steps", "600"]  # A short run would end before its second host has connected.
    done = run_cli([*command, *options], cwd=tmp_path, deadline_s=1600)
    assert "Result: result.json" in done.stdout, done.stderr
    rows = rows_of(read(tmp_path / "result.json"), "long-launch")
    losses = [row["validation_loss"] for row in rows if row["contender"] not in HALVES]
    assert losses == pytest.approx([losses[0]] * 4, rel=0.01)
    assert "<html" in (tmp_path / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_second_host_of_the_long_job_joins_is_killed_and_returns(tmp_path, can_lab):
    require_program("nft")
    model = tiny_chat_model(tmp_path / "model")
    data = write_chats(tmp_path / "chats.jsonl", 200)
    command = ["bench", "headline", "--cases", "long-job", "--model", str(model), "--data", str(data)]
    options = ["--repeats", "1", "--contenders", OURS, "--json", "result.json", "--report", "report.html"]
    options += ["--steps", "2000"]  # The second host misses hundreds of these short steps whenever it starts.
    done = run_cli([*command, *options], cwd=tmp_path, deadline_s=1600)
    assert "Result: result.json" in done.stdout, done.stderr
    assert not [note for note in read(tmp_path / "result.json").notes if "second host" in note]
