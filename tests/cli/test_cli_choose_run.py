"""RUN may be a name or be omitted, and which runs a bare `resume` connects again."""

from dataclasses import replace
from pathlib import Path

import pytest

from trainingkit.core import outcome, run_index
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.invitations import saved_path
from trainingkit.launch.hosts.reconnect import reconnects_by_default


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def make_run(root: Path) -> RunFolder:
    run = RunFolder(root)
    run.create()
    run.recipe.write_text('name = "own"\n')
    run_index.add(run, None)
    return run


@pytest.mark.parametrize("name", ["resume", "eval", "export", "chat", "report", "watch"])
def test_missing_run_is_an_error_with_none_or_several(command, tmp_path, name):
    ended = command(name)
    assert ended.code == 2 and "no run was found" in ended.stderr
    make_run(tmp_path / "runs/a")
    make_run(tmp_path / "runs/b")
    ended = command(name)
    assert ended.code == 2 and "several runs" in ended.stderr and "runs/a" in ended.stderr and "runs/b" in ended.stderr


def test_a_question_alone_is_the_prompt_of_chat(command, tmp_path):
    assert "no run was found" in command("chat", "Where can I find hammers?").stderr
    assert "does not exist" in command("chat", "runs/my shop").stderr
    make_run(tmp_path / "runs/a")
    assert "Using the run runs/a." in command("chat", "Where can I find hammers?").stderr


def test_report_takes_the_only_local_run_or_a_name(command, tmp_path, tmp_path_factory):
    elsewhere = make_run(tmp_path_factory.mktemp("project") / "shop")
    local = make_run(tmp_path / "runs/a")
    assert "Using the run runs/a." in command("report").stderr
    assert local.report.exists() and not elsewhere.report.exists()
    assert command("report", "shop").code == 0 and elsewhere.report.exists()
    make_run(tmp_path / "runs/shop")
    assert "Several runs have this name" in command("report", "shop").stderr


def test_resume_prefers_the_unfinished_run(command, tmp_path):
    outcome.Outcome(0, "done", 0, 5).write(make_run(tmp_path / "runs/finished"))
    make_run(tmp_path / "runs/stopped")
    assert "Using the run runs/stopped." in command("resume").stderr


def test_stop_takes_the_only_active_run(command, tmp_path):
    first = make_run(tmp_path / "runs/a")
    second = make_run(tmp_path / "runs/b")
    assert "no active run" in command("stop").stderr and "no active run" in command("leave").stderr
    with first.locked(shared=True):
        with second.locked(shared=True):
            assert "several active runs" in command("stop").stderr
        assert not first.stop.exists()
        assert command("stop", "--wait", "0s").code == 0
    assert first.stop.exists() and not second.stop.exists()


def test_only_an_unfinished_open_run_reconnects(tmp_path):
    run = make_run(tmp_path / "run")
    record = HostRecord(hosts=64, min_hosts=1, listen=":29400", invited=True, is_open=True, part="first")
    record.write(run)
    assert not reconnects_by_default(run)
    saved_path(run.root).parent.mkdir(parents=True)
    saved_path(run.root).touch()
    assert reconnects_by_default(run)
    for other in (replace(record, part="joined"), replace(record, is_open=False), replace(record, hosts=1)):
        other.write(run)
        assert not reconnects_by_default(run)


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (("resume", "a", "--alone", "--invite"), "`--alone` connects to no other machine"),
        (("resume", "a", "--new-invitation"), "has not issued an invitation"),
        (("join", "127.0.0.1:1", "--max-upload", "5mbit"), "`--max-upload` needs an invitation"),
        (("join", "127.0.0.1:1", "--max-upload", "1kbit"), "`--max-upload` is out of range"),
    ],
)
def test_option_that_cannot_take_effect_is_refused(command, tmp_path, words, problem):
    make_run(tmp_path / "runs/a")
    ended = command(*words)
    assert ended.code == 2 and problem in ended.stderr
