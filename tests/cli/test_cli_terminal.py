"""Runs that lose their terminal or their output, `--detach`, and `trainingkit status`."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import sys

import psutil
import pytest
from cli_runs import START_S, losses, nobody_left, recipe, saved_step

from ranks import until
from ranks.cli import orphans, start_cli
from ranks.faults import Fault
from support.elastic_runs import ENDLESS, Hosts, settings
from support.ports import reserve_port
from trainingkit.core.runfolder import RunFolder

REDIRECTED = """
import os, signal, sys
from trainingkit.cli import main

if os.environ["KIND"] == "nohup":
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
output = os.open(os.environ["OUTPUT"], os.O_WRONLY if os.environ["KIND"] == "pipe" else os.O_RDWR)
os.dup2(output, 1)
os.dup2(output, 2)
sys.stdout, sys.stderr = (open(descriptor, "w", 1, closefd=False) for descriptor in (1, 2))
main()
"""


@pytest.fixture
def stack(tmp_path, monkeypatch):
    """Use an empty cache, and yield an `ExitStack` that closes after the test."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with contextlib.ExitStack() as stack:
        yield stack


class Screen:
    """The reading end of a command's controlling terminal or pipe."""

    def __init__(self, kind, path, stack):
        self.kind, self.text = kind, ""
        if kind == "pipe":
            os.mkfifo(path)
            reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        else:
            reader, writer = os.openpty()
            path = os.ttyname(writer)
            stack.callback(os.close, writer)
            os.set_blocking(reader, False)
        self._file = stack.enter_context(os.fdopen(reader, "rb", buffering=0))
        environment = {"KIND": kind, "OUTPUT": str(path), "TERM": "xterm"}
        self.options = {"env": environment, "command": (sys.executable, "-c", REDIRECTED)}

    def expect(self, run, pattern):
        """Read until the output matches `pattern`, and return the match. Fail if the command exits."""

        def search():
            self.text += (self._file.read() or b"").decode(errors="replace")
            assert run.process.poll() is None, self.text + run.stderr()
            return re.search(pattern, self.text)

        return until(search, deadline_s=START_S, what=pattern)

    def close(self, run):
        """Close the reading end. For a terminal, also send SIGHUP to the command's process group."""
        self._file.close()
        if self.kind != "pipe":  # A shell passes the hangup on to its jobs.
            os.killpg(run.process.pid, signal.SIGHUP)


def start_command(stack, cwd, *words, **options):
    run = start_cli([str(word) for word in words], cwd=cwd, **options)
    stack.callback(run.kill)
    return run


def query_statuses(command, *words):
    ended = command("status", "--json", *words)
    assert ended.code == 0, ended.stderr
    return json.loads(ended.stdout)


def wait_for_status(command, folder, accept):
    def find():
        return next((each for each in query_statuses(command) if each["folder"] == folder and accept(each)), None)

    return until(find, deadline_s=START_S, what="the status", every_s=0.2)


def wait_for_more_steps(folder):
    goal = len(losses(folder)) + 5
    until(lambda: len(losses(folder)) >= goal, deadline_s=START_S, what=f"step {goal}")


@pytest.mark.long_variants
@pytest.mark.parametrize(("kind", "workers"), [("terminal", 1), ("nohup", 2), ("pipe", 2)])
def test_run_continues_and_writes_the_log_after_stdout_closes(stack, tmp_path, kind, workers):
    screen, folder = Screen(kind, tmp_path / "pipe", stack), RunFolder(tmp_path / "run")
    path = recipe(tmp_path, pause_s=0.02, steps=100_000, workers=workers)
    run = start_command(stack, tmp_path, "train", path, "--set", "eval.every=2", **screen.options)
    screen.expect(run, "tokens/s")
    assert ("\x1b[" in screen.text) == (kind != "pipe"), "a terminal keeps its progress bar"
    screen.close(run)
    wait_for_more_steps(folder.root)
    folder.stop.touch()
    assert run.wait(START_S).code == 75 and nobody_left(run.marker)
    log, last = folder.output.read_text(), saved_step(folder.root)
    assert "Checking the data" in log and f"Stopped on request after step {last};" in log and "\x1b" not in log
    assert all(f"\nstep {step}  validation loss" in log for step in range(2, last, 2))


@pytest.mark.long
@pytest.mark.parametrize(("size", "kinds"), [((), ("terminal", "pipe")), (("--hosts", "2"), ("nohup", "terminal"))])
def test_invited_hosts_keep_training_after_the_terminals_close(stack, command, tmp_path, size, kinds):
    hosts, screens = Hosts(tmp_path, stack), [Screen(kind, tmp_path / "pipe", stack) for kind in kinds]
    words = ("train", "job.toml", *size, "--invite", "--listen", "127.0.0.1:0", *settings(*ENDLESS))
    hosts.start(0, *words, **screens[0].options)
    invitation = screens[0].expect(hosts.commands[0], r"join (tk1://\S+)\s")[1]
    hosts.start(1, "join", invitation, "--allow-code", **screens[1].options)
    screens[1].expect(hosts.commands[1], "tokens/s")
    for host, screen in enumerate(screens):
        screen.close(hosts.commands[host])
    wait_for_more_steps(hosts.run(0).root)
    assert [each["hosts"] for each in query_statuses(command)] == [2, 2]
    hosts.run(0).stop.touch()
    hosts.finish(75, 0, 1)
    assert [each["state"] for each in query_statuses(command)] == ["stopped", "stopped"]
    for host in (0, 1):
        log = hosts.run(host).output.read_text()
        assert "Stopped on request" in log and invitation.rpartition("/")[2] not in log


@pytest.mark.long
def test_launch_under_nohup_outlives_its_terminal(stack, tmp_path):
    hosts, screen = Hosts(tmp_path, stack), Screen("nohup", None, stack)
    os.mkfifo(gate := tmp_path / "gate")
    writer = stack.enter_context(gate.open("r+b", buffering=0))
    (script := tmp_path / "wait.py").write_text(f"print('ready', flush=True); open({str(gate)!r}, 'rb', 0).read(1)")
    hosts.start(0, "launch", "--hosts", "2", "--invite", "--listen", "127.0.0.1:0", str(script), **screen.options)
    hosts.start(1, "launch", "--join", screen.expect(hosts.commands[0], r"join (tk1://\S+)\s")[1], str(script))
    screen.expect(hosts.commands[0], r"\bready")
    os.killpg(hosts.commands[0].process.pid, signal.SIGHUP)
    writer.write(b"go")
    hosts.finish(0, 0, 1)


@pytest.mark.long
def test_detached_run_is_listed_stopped_resumed_and_killed(stack, command, tmp_path):
    (project := tmp_path / "my project").mkdir()
    folder = project / "run"
    first = start_command(stack, tmp_path, "train", recipe(project, pause_s=0.02, steps=100_000, workers=1), "--detach")
    ended = first.wait(START_S)
    assert ended.code == 0 and "tokens/s" not in ended.stdout
    status = wait_for_status(command, str(folder), lambda each: each["state"] == "training")
    assert status["loss"] == pytest.approx(losses(folder)[status["step"]])
    assert (status["total_steps"], status["hosts"]) == (100_000, 1) and status["left_s"] > 0
    assert command(*shlex.split(re.search(r"trainingkit (stop '.*')", ended.stdout)[1])).code == 0
    assert nobody_left(first.marker) and first.stdout() == ended.stdout
    shown = command(*shlex.split(re.search(r"trainingkit (status .*)", ended.stdout)[1])).stdout
    assert re.search(rf"my project/run +stopped +{saved_step(folder)}/100000", shown)

    second = start_command(stack, tmp_path, *shlex.split(re.search(r"trainingkit (resume .*)", shown)[1]), "--detach")
    assert second.wait(START_S).code == 0
    psutil.Process(wait_for_status(command, str(folder), lambda each: each["state"] == "training")["pid"]).kill()
    wait_for_status(command, str(folder), lambda each: each["state"] == "interrupted")
    assert nobody_left(second.marker)
    shutil.rmtree(folder)
    assert query_statuses(command) == [] and "No runs" in command("status").stdout


@pytest.mark.long
def test_detach_prints_the_invitation_and_status_shows_waiting_for_hosts(stack, command, tmp_path):
    hosts, folders = Hosts(tmp_path, stack), [str(tmp_path / f"h{host}/runs/job") for host in (0, 1)]
    hosts.start(0, "train", "job.toml", "--hosts", "2", "--invite", "--listen", "127.0.0.1:0", "--detach")
    hosts.finish(0, 0)
    invitation = hosts.expect(0, r"join (tk1://\S+)\s")[1]
    assert "Waiting for" in wait_for_status(command, folders[0], lambda each: each["state"] == "waiting")["message"]
    saved = re.search(r"cat (\S+)", command("status", "job").stdout)[1]
    assert (tmp_path / saved).read_text().strip() == invitation
    hosts.start(1, "join", invitation, "--allow-code", "--detach")
    hosts.finish(0, 1)
    until(lambda: not any(orphans(each.marker) for each in hosts.commands.values()), deadline_s=150, what="the end")
    assert {each["folder"]: each["state"] for each in query_statuses(command)} == dict.fromkeys(folders, "finished")


@pytest.mark.long
def test_status_names_a_killed_worker(stack, command, tmp_path):
    run = start_command(stack, tmp_path, "train", recipe(tmp_path), faults=[Fault(rank=1, step=2, kind="kill")])
    assert run.wait(START_S).code == 1
    assert re.search(r"run +failed .*\n  Rank 1 died: killed by SIGKILL", command("status").stdout)


def test_detach_reports_bad_input_with_its_exit_code(stack, command, tmp_path):
    ended = start_command(stack, tmp_path, "train", recipe(tmp_path), "--data", "./missing.txt", "--detach").wait(
        START_S
    )
    assert ended.code == 2 and "missing.txt" in ended.stderr
    assert nobody_left(ended.marker) and query_statuses(command) == []
    assert command("status", "nowhere").code == 2


def test_pending_detached_join_appears_in_status_and_can_be_interrupted(stack, command, tmp_path):
    run = start_command(stack, tmp_path, "join", f"127.0.0.1:{reserve_port()}", "--detach")
    wait_for_status(command, None, lambda each: "Waiting for" in each["message"])
    run.interrupt()
    assert run.wait(START_S).code == 130
    assert nobody_left(run.marker) and query_statuses(command) == []


@pytest.mark.parametrize(("every", "interval", "saves"), [(50, "1ms", True), (50, "off", False), (0, "1ms", False)])
def test_snapshot_max_interval_triggers_time_based_saves(command, tmp_path, every, interval, saves):
    path = recipe(tmp_path, pause_s=0.01, steps=3, every=every, workers=1)
    assert command("train", path, "--set", f"snapshot.max_interval={interval}").code == 0
    assert (len(list(tmp_path.glob("run/snapshots/step-*"))) > 1) == saves
