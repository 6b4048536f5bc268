"""`status` and the HTML report give the same answers about the loss, the end, the machines and the next command."""

import json
import os
import re
import socket
import time
from dataclasses import replace

import pytest
from report_runs import end, evaluation, event, make_run, start, step

from trainingkit.cli.status import status
from trainingkit.core.job_progress import JobProgress
from trainingkit.core.records import writer_id
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.summary import MissingHost, Speedup
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leftovers import Leftovers
from trainingkit.launch.json_files import write_report
from trainingkit.report import write
from trainingkit.report.status import read_status
from trainingkit.sync.auto.effects import LevelEffects
from trainingkit.sync.auto.levels import Level

RECIPE = '[model]\nkind = "hf"\npath = "someone/Tiny-Instruct"\n'


@pytest.fixture(autouse=True)
def _default_screen(tmp_path, monkeypatch):
    monkeypatch.delenv("TRAININGKIT_VERBOSE")
    monkeypatch.chdir(tmp_path)


def speed(number, factor, **more):
    return event(number, "speed", detail={"factor": factor, "fastest_host": "desktop"}, **more)


def change(number, kind, name, attempt, **detail):
    return event(number, kind, f"{name}: {kind}", attempt=attempt, detail={"hosts": [name], **detail})


def loss_of(number, loss):
    return evaluation(number, loss, metrics={"loss": loss})


def test_status_and_report_of_an_active_run_name_the_time_left_and_a_missing_machine(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("trainingkit.core.run_index.is_active", lambda _: True)
    now = time.time()
    steps = [step(number, attempt=2, time_s=now + 600 * (number - 4), step_s=600.0) for number in (3, 4)]
    alone = start(attempt=2, host=socket.gethostname(), pid=os.getpid(), total_steps=7)
    earlier = [start(0, 2), loss_of(0, 6.36), step(1), step(2), speed(2, 1.5)]
    left = change(2, "leave", "gaming-pc", 2, reason="silent", is_partial=False)
    run = make_run(tmp_path / "shop", {0: [*earlier, left, alone, *steps, loss_of(2, 5.64)]}, recipe=RECIPE)
    status(run.root)
    shown = capsys.readouterr().out
    page = write(run).read_text()
    for text in (shown, page):
        assert "It is at step 4 of 7, with about 30 min left." in text
        assert "gaming-pc stopped answering after step 2." in text
        assert "trainingkit stop shop" in text
    assert "The validation loss fell from 6.36 to 5.64." in shown
    assert re.search(r"gaming-pc +missing +0%", shown)
    assert "as fast as" not in shown and "1.50x" not in page, "that speed needed the missing machine"
    assert "Tiny-Instruct" in page


@pytest.mark.parametrize(
    ("events", "missing"),
    [
        ([change(2, "leave", "a", 2), change(3, "join", "b", 3)], [MissingHost("a", 2)]),
        ([change(2, "leave", "a", 2), change(3, "join", "a", 3)], []),
        ([change(2, "leave", "a", 2), event(3, "resume", detail={"continues": True})], []),
        ([change(2, "leave", "a", 2), event(3, "resume", "Rank 1 received 1 MB.")], [MissingHost("a", 2)]),
        ([change(2, "leave", "a", 2, is_partial=True)], []),
        ([change(2, "leave", "a", 2, members=["a"], is_partial=False)], [MissingHost("a", 2)]),
        ([change(2, "excluded", "a", 1), change(2, "leave", "a", 2)], []),
    ],
    ids=[
        "replaced",
        "returned",
        "resumed",
        "snapshot copied",
        "one worker",
        "same name",
        "excluded",
    ],
)
def test_a_machine_is_missing_until_it_returns(tmp_path, events, missing):
    assert list(read_status(make_run(tmp_path / "run", {0: [start(), step(1), *events]})).missing) == missing


@pytest.mark.parametrize(
    ("factor", "words"),
    [
        (1.54, "about 1.5 times as fast as one machine"),
        (1.01, "about as fast as one machine"),
        (0.8, "slower than desktop alone (about 80% of its speed)"),
    ],
)
def test_a_finished_run_has_one_speed_figure(tmp_path, capsys, factor, words):
    records = [start(total_steps=2), step(1, 3.0), speed(1, 1.9), step(2, 3.5), speed(2, factor)]
    run = make_run(tmp_path / "run", {0: records}, recipe=RECIPE)
    end(run, 1, at=2)
    expected = [f"Finished 2 steps in 1 s, {words}.", "The training loss rose from 3.00 to 3.50."]
    assert read_status(run).describe() == expected
    page = write(run).read_text()
    assert expected[0] in page and "trainingkit export run my-model" in page
    status(run.root, as_json=True)
    (found,) = json.loads(capsys.readouterr().out)
    assert found["speedup"] == {"factor": factor, "fastest_host": "desktop"}


@pytest.mark.parametrize(
    ("owner_left", "is_recorded", "command"), [(False, True, "clean"), (True, True, "export"), (False, False, "export")]
)
def test_a_lender_sees_its_share_and_keeps_a_result_that_the_owner_lacks(
    tmp_path, capsys, monkeypatch, owner_left, is_recorded, command
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "run"
    if is_recorded:
        Leftovers().begin(RunFolder(folder))
    owner = [start(0, 2, writer="other"), step(1, tokens=300), step(2, tokens=300)]
    lender = [start(1, 2, writer=writer_id(folder)), *(step(number, tokens=100) for number in (1, 2, 3))]
    run = make_run(folder, {0: owner, 1: lender + [change(3, "leave", "desktop", 1)] * owner_left}, recipe=RECIPE)
    HostRecord(hosts=2, part="joined").write(run)
    end(run, 2, at=3)
    status(run.root)
    shown = capsys.readouterr().out
    assert "This machine did 25% of the work in 3 steps." in shown
    assert re.findall(r"trainingkit (\w+)", shown) == [command]


@pytest.mark.parametrize(("flops", "words"), [(1e9, "did 50% of the work in 2 steps"), (None, "took part in 2 steps")])
def test_a_lender_with_the_second_pipeline_stage_sees_its_share(tmp_path, flops, words):
    folder = tmp_path / "run"
    sync = {"mesh": "2 x pipeline"}
    owner = [start(0, 2, writer="other", sync=sync), *(step(number, flops=flops) for number in (1, 2))]
    lender = [start(1, 2, writer=writer_id(folder), sync=sync)]
    lender += [step(number, tokens=0, flops=flops) for number in (1, 2)]
    run = make_run(folder, {0: owner, 1: lender}, recipe=RECIPE)
    HostRecord(hosts=2, part="joined").write(run)
    end(run, 2, at=3)
    assert f"This machine {words}." in read_status(run).describe()


def test_a_launch_job_has_the_same_summary(tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.core.run_index.is_active", lambda _: True)
    run = make_run(tmp_path / "run", {0: [start(0, 3, total_steps=None), step(1, 5.5), step(2, 2.1)]}, recipe=None)
    missing = [MissingHost("laptop", 2, True)]
    stepped_s = time.time() + 3600  # However slow the test is, the next step is not overdue.
    write_report(run.job, JobProgress(2, stepped_s=stepped_s, speedup=Speedup(1.5, "desktop"), missing=missing))
    assert read_status(run).describe() == [
        "It is at step 2. Only the script knows how many steps are left.",
        "The training loss fell from 5.50 to 2.10.",
        "The run is about 1.5 times as fast as one machine.",
        "laptop stopped answering after step 2.",
    ]


def test_a_launch_job_of_known_length_shows_the_time_left(tmp_path):
    steps = [replace(step(number), time_s=1000.0 + 30 * number) for number in (1, 2, 3)]
    run = make_run(tmp_path / "run", {0: [start(0, 3, total_steps=None), *steps]}, recipe=None)
    write_report(run.job, JobProgress(4, 20, stepped_s=time.time() + 3600))
    with run.locked():
        assert read_status(run).describe()[0] == "It is at step 4 of 20, with about 8 min left."
    assert read_status(run).left_s is None


def test_only_a_level_that_changes_the_result_is_announced_and_only_once():
    effects = LevelEffects("--codec none")
    assert effects.take_news(Level("all|int8(block=64)")) == ""
    stream = Level("all|int2(block=256)", every=4, streams=True, keep=0.5)
    text = effects.take_news(stream)
    assert "can learn less" in text and "--codec none" in text and "|" not in text
    assert effects.take_news(stream) == ""
