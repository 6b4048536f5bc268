"""The helper that runs the command line passes on faults, output and signals, and enforces deadlines."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ranks import Fault, until
from ranks.cli import orphans, start_cli
from ranks.faults import from_environment, from_text, to_text
from support.process_state import wait_until_blocked

FAULTS = st.builds(
    Fault,
    st.integers(0, 99),
    st.integers(0, 10**6),
    st.sampled_from(["raise", "kill", "term", "int", "stop", "slow"]),
    st.floats(0, 100),
)
PYTHON = (sys.executable, "-c")


@given(st.lists(FAULTS, max_size=4))
def test_faults_round_trip_through_text(faults: list[Fault]) -> None:
    assert from_text(to_text(faults)) == faults


def test_fault_variable_is_parsed_and_validated() -> None:
    assert from_environment({"RANKS_FAULTS": "1:5:kill"}) == [Fault(1, 5, "kill")]
    assert from_environment({}) == []
    with pytest.raises(ValueError, match="there is no fault kind 'explode'"):
        from_text("0:0:explode")


def test_cli_helper_passes_faults_and_returns_output_and_exit_code(tmp_path: Path) -> None:
    code = "import sys, ranks.faults as f; print(f.from_environment()); print('e', file=sys.stderr); sys.exit(3)"
    done = start_cli([code], cwd=tmp_path, faults=[Fault(1, 2, "kill")], command=PYTHON).wait(20)
    assert (done.code, done.stderr) == (3, "e\n")
    assert done.stdout == f"{[Fault(1, 2, 'kill')]}\n"
    assert orphans(done.marker) == []


def test_deadline_shows_stacks_and_kills_the_whole_run(tmp_path: Path) -> None:
    code = "import signal, subprocess, sys; subprocess.Popen(['sleep', '60']); print('up', flush=True); signal.pause()"
    run = start_cli([code], cwd=tmp_path, command=PYTHON)
    until(lambda: "up" in run.stdout(), deadline_s=20, what="the child")
    # Popen returns before the kernel shows the new program's environment.
    until(lambda: len(orphans(run.marker)) == 2, deadline_s=20, what="both processes")
    with pytest.raises(TimeoutError, match=r"did not end within 0\.1 s(.|\n)*most recent call first"):
        run.wait(0.1)
    assert orphans(run.marker) == []


def test_deadline_shows_the_stack_and_log_of_another_commands_worker(tmp_path: Path) -> None:
    code = """
import os, signal
def stuck_worker():
    os.dup2(os.open("run/logs/rank-0.log", os.O_WRONLY | os.O_CREAT), 2)
    os.write(2, b"last words".upper())
    print("up", flush=True)
    signal.pause()
signal.pause() if os.fork() else stuck_worker()
"""
    (tmp_path / "run/logs").mkdir(parents=True)
    other = start_cli([code], cwd=tmp_path, command=PYTHON)
    until(lambda: "up" in other.stdout(), deadline_s=20, what="the worker")
    run = start_cli(["import signal; print('up', flush=True); signal.pause()"], cwd=tmp_path, command=PYTHON)
    until(lambda: "up" in run.stdout(), deadline_s=20, what="the start")
    with pytest.raises(TimeoutError, match=r"(?s)LAST WORDS.*in stuck_worker"):
        run.wait(0)
    assert orphans(other.marker) == []


def test_orphaned_child_process_is_detected(tmp_path: Path) -> None:
    code = "import subprocess; subprocess.Popen(['sleep', '60'], start_new_session=True)"
    run = start_cli([code], cwd=tmp_path, command=PYTHON)
    assert run.wait(20).code == 0
    found = until(lambda: orphans(run.marker), deadline_s=20, what="the orphan")
    assert [process.name() for process in found] == ["sleep"]
    run.kill()
    until(lambda: not orphans(run.marker), deadline_s=5, what="the orphan's end")


def test_interrupt_reaches_the_process_group(tmp_path: Path) -> None:
    code = "import signal; print('up', flush=True); signal.pause()"
    run = start_cli([code], cwd=tmp_path, command=PYTHON)
    until(lambda: "up" in run.stdout(), deadline_s=20, what="the start")
    wait_until_blocked(run.process.pid)
    run.interrupt()
    assert run.wait(20).code == -signal.SIGINT


@pytest.mark.parametrize("fresh", [False, True])
def test_sitecustomize_runs_once_before_a_command(tmp_path: Path, fresh: bool) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('customized')\n")
    done = start_cli(["print('command')"], cwd=tmp_path, command=PYTHON, fresh=fresh).wait(60)
    assert (done.code, done.stdout) == (0, "customized\ncommand\n"), done.stderr
