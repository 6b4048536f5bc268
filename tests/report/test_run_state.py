"""A run has one state, which `status` and the page both show. It follows from typed records, and never from a text."""

import html
import json
import re
import time
from dataclasses import asdict
from pathlib import Path

import pytest
from report_runs import T0, end, event, make_run, start, step

from trainingkit.core import command_state, outcome
from trainingkit.core.command_state import CommandState, note_worker_wait
from trainingkit.core.job_progress import JobProgress
from trainingkit.core.records import writer_id
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.summary import Speedup
from trainingkit.launch.json_files import write_report
from trainingkit.report import read_run, render
from trainingkit.report.status import read_status

RELEASED = Path(__file__).parents[1] / "released"


@pytest.fixture(autouse=True)
def _own_command(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    yield
    command_state.begin(None)


def shown(run):
    """Return the run's status, after checking that its page says the same."""
    status = read_status(run)
    page = html.unescape(render(read_run(run), live=True))
    assert re.findall(r'<span class="status \w+">(.*?)</span>', page) == [status.state]
    assert (status.failure or status.message) in page
    assert ("Who is training?" in page) == (status.state == "training")
    return status


def make_trained(folder, kind, stepped_s, step_s=0.6):
    """Write a recipe's run or a `launch` job, whose third and latest step has ended at `stepped_s`."""
    steps = [step(number, time_s=stepped_s + number - 3, step_s=step_s) for number in (1, 2, 3)]
    run = make_run(folder, {0: [start(), *steps]})
    if kind == "job":
        run.recipe.unlink()
        write_report(run.job, JobProgress(3, 160, stepped_s))
    return run


def note_at(run, time_s, stage, message=""):
    run.command_state.write_text(json.dumps(asdict(CommandState(stage, message, time_s))))


both_kinds = pytest.mark.parametrize("kind", ["recipe", "job"])


@both_kinds
def test_run_trains_until_its_step_is_overdue(tmp_path, kind):
    for name, step_s, expected in (("slow", 3600.0, ("training", None)), ("quick", 0.6, ("waiting", "step"))):
        run = make_trained(tmp_path / name, kind, time.time() - 60, step_s)
        note_at(run, T0 - 1, "starting")
        with run.locked():
            status = shown(run)
        assert (status.state, status.waits_for, status.step) == (*expected, 3)
        assert shown(run).state == "interrupted"


@both_kinds
def test_command_waits_starts_and_fails_whatever_the_earlier_attempt_has_left(tmp_path, kind):
    run = make_trained(tmp_path / "run", kind, time.time() - 1, step_s=3600.0)
    end(run, 1, "preempted", at=3)
    with run.locked():
        command_state.begin(run)
        assert shown(run).state == "starting"
        command_state.note("waiting", "Any words.")
        status = shown(run)
        assert (status.state, status.waits_for, status.message) == ("waiting", "hosts", "Any words.")
        command_state.note_workers_start()
        assert shown(run).state == "starting"
        command_state.note("failed", "Rank 0 died.\n  field: memory")
    status = shown(run)
    assert (status.state, status.message, status.failure) == ("failed", "Rank 0 died.", "Rank 0 died.\n  field: memory")


def test_finished_run_that_is_extended_waits_for_its_hosts(tmp_path):
    run = make_run(tmp_path / "run", {0: [start(total_steps=1), step(1)]})
    end(run, 1, at=1)
    assert shown(run).state == "finished"
    with run.locked():
        command_state.begin(run)
        command_state.note("waiting", "Waiting for 1 more host to join.")
        assert shown(run).waits_for == "hosts"


@pytest.mark.parametrize("line", ["Waiting for the data loader", "error: a line of the script"])
def test_output_does_not_change_the_state(tmp_path, line):
    run = make_run(tmp_path / "run", {})
    command_state.begin(run)
    run.output.write_text(f"{line}\n")
    with run.locked():
        assert shown(run).state == "starting"
    assert shown(run).state == "interrupted"


def test_failure_is_stored_and_shown_without_credentials(tmp_path, monkeypatch):
    monkeypatch.setenv("DB_PASSWORD", "correct-horse-battery")
    secrets = ["correct-horse-battery", "hf_" + "aB3" * 12, "abcdefgh234567" * 3]
    run = make_trained(tmp_path / "run", "job", time.time())
    command_state.begin(run)
    command_state.note("failed", "Rank 0 failed.\nValueError: {} {} tk1://127.0.0.1:29400/{}".format(*secrets))
    assert shown(run).message.startswith("Rank 0 failed. ValueError: ")
    published = run.command_state.read_text() + render(read_run(run), live=True)
    assert [secret for secret in secrets if secret in published] == []


def test_error_of_a_worker_without_a_launcher_is_shown_without_credentials(tmp_path):
    token = "hf_" + "aB3" * 12
    run = make_trained(tmp_path / "run", "recipe", time.time())
    outcome.failed(0, 3, ValueError(f"The server refused {token}")).write(run)
    assert "The server refused" in shown(run).failure
    assert token not in render(read_run(run), live=True)


@pytest.mark.parametrize("stage", ["waiting", "failed"])
def test_note_is_ignored_once_workers_have_started_without_its_command(tmp_path, stage):
    run = make_trained(tmp_path / "run", "recipe", time.time(), step_s=3600.0)
    note_at(run, T0 - 1, stage, "Of an earlier command.")
    with run.locked():
        assert shown(run).state == "training"
    end(run, 1, "preempted", at=3)
    assert shown(run).state == "stopped"


def test_stall_names_only_a_wait_that_began_after_the_last_step(tmp_path):
    run = make_trained(tmp_path / "run", "recipe", time.time() - 60)
    note_worker_wait(run, "Waiting for b.")
    with run.locked():
        assert shown(run).message == "Stalled after step 3. Waiting for b."
        run.worker_wait.write_text(json.dumps(json.loads(run.worker_wait.read_text()) | {"time_s": T0}))
        assert "Waiting for b." not in shown(run).message


@pytest.mark.parametrize(("is_own_step", "state"), [(False, "waiting"), (True, "training")])
def test_spare_waits_while_only_other_hosts_take_steps(tmp_path, is_own_step, state):
    folder = tmp_path / "run"
    writer = writer_id(folder) if is_own_step else "other"
    run = make_run(folder, {0: [start(writer=writer), step(1, time_s=time.time() + 3600)]})
    note_worker_wait(run, "This host is a spare.", is_spare=True)
    with run.locked():
        assert shown(run).state == state


def test_outcomes_decide_the_end_of_a_run_without_a_launcher(tmp_path):
    run = make_run(tmp_path / "run", {rank: [start(rank, 2), step(1)] for rank in range(2)})
    assert shown(run).state == "interrupted"
    end(run, 1, "failed", 1, message="Lost rank 1.", secondary=True)
    assert shown(run).message.startswith("Rank 1 died"), "the rank that has lost its peer is not blamed"
    end(run, 2, "preempted", 80)
    assert shown(run).state == "stopped"
    end(run, 1, "failed", 81, host="host-a", message="The disk is full.\n  field: x")
    assert shown(run).failure == "Rank 0 on host-a failed at step 81.\nThe disk is full.\n  field: x"
    end(run, 2)
    assert shown(run).state == "finished"


@pytest.mark.parametrize("content", [b"", b"\xff", b"[1]", b'{"stage": "new", "time_s": 1}', b'{"steps": "x"}'])
def test_damaged_notes_are_ignored(tmp_path, content):
    run = make_run(tmp_path / "run", {0: [start(), step(1)]})
    for path in (run.command_state, run.worker_wait, run.job):
        path.write_bytes(content)
    assert shown(run).state == "interrupted"


def test_stored_jobs_keep_their_state():
    paths = sorted(RELEASED.glob("saved-*/**/job.json"))
    assert paths
    for path in paths:
        stored = json.loads(path.read_text())
        status = shown(RunFolder(path.parent))
        assert (status.state, status.message, status.step) == (stored["state"], stored["message"], stored["steps"])


def test_failure_that_an_earlier_release_has_only_logged_is_kept(tmp_path):
    run = make_run(tmp_path / "run", {0: [start(), step(1)]})
    log = "error: Rank 0 died: killed by SIGKILL.\n  logs:      run/logs/\nPage: run/report.html\n"
    run.output.write_text(log)
    assert (shown(run).state, shown(run).message) == ("failed", "Rank 0 died: killed by SIGKILL.")
    run.output.write_text(f"{log}Continuing after step 1.\n")
    assert shown(run).state == "interrupted"


def test_values_that_earlier_releases_stored_as_text_are_converted(tmp_path):
    text = "1.54 times that of the fastest host (desktop (2)) alone"
    left = event(1, "leave", detail={"hosts": ["a"]})
    records = [start(), step(1), left, event(2, "resume", "Continuing after step 1."), event(2, "speed", text)]
    run = make_run(tmp_path / "run", {0: records})
    assert (read_status(run).speedup, read_status(run).missing) == (Speedup(1.54, "desktop (2)"), ())
    job = make_run(tmp_path / "job", {}, recipe=None)
    job.job.write_text(json.dumps({"state": "finished", "steps": 9, "summary": {"speed": text}, "updated_s": T0}))
    assert (read_status(job).state, read_status(job).speedup) == ("finished", Speedup(1.54, "desktop (2)"))
