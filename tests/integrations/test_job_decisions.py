"""What counts as a save, when a silent host is given up, and what another host's last lines may contain."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest

from trainingkit.cluster.tunnel.local import AgentState
from trainingkit.cluster.tunnel.protocol import ConnectedHost
from trainingkit.integrations.scripts.jobs.saves import SaveDetector, handles_signal
from trainingkit.integrations.scripts.jobs.silent_hosts import SilencePolicy
from trainingkit.launch.hosts.last_lines import MAX_LINE_CHARS, MAX_LINES, lines_to_send, quote

FIRST, SECOND, SPARE, RELAY = (ConnectedHost(f"127.64.0.{number}") for number in range(1, 5))


@pytest.mark.parametrize(
    ("name", "mode", "expected"),
    [
        ("state.pt", "wb", [True, True]),
        ("state", "wb", [True, False]),
        ("state.pt", "rb", [False, False]),
        ("history", "a", [False, False]),
        ("train.log", "w", [False, False]),
        ("old.bin", "r+b", [False, False]),
    ],
)
def test_saves_are_told_from_logs_and_data_before_and_after_a_step(tmp_path, name, mode, expected):
    path = tmp_path / name
    path.touch()
    if name == "old.bin":
        os.utime(path, (0, 0))
    with open(path, mode) as file, subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[file.fileno()]) as worker:
        detector = SaveDetector(worker.pid)
        assert [detector.is_saving(0.0), detector.is_saving(time.monotonic())] == expected


def test_signal_handlers_of_another_process_are_found():
    code = "import signal, sys; signal.signal(signal.SIGTERM, print); print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        assert handles_signal(worker.pid, signal.SIGTERM) and not handles_signal(worker.pid, signal.SIGUSR1)


def first_reason(before, after, *, is_first_host=True, may_restart=True, busy_s=0):
    """Return when and why a host that falls silent at time 0 is given up. The hub hears `after` from 10 s on."""
    policy = SilencePolicy([FIRST.ip, SECOND.ip], is_first_host=is_first_host, may_restart=may_restart)
    silent = SECOND if is_first_host else FIRST
    for now in range(-10, 4000, 10):
        policy.observe(AgentState(RELAY.ip, 0, 1.0, 0, [RELAY, *(after if now > 0 else before)], [], []), now)
        if now > 0 and (reason := policy.reason_to_give_up(silent.ip, now, now - busy_s, 1800)):
            return f"{now} {reason}"
    return ""


def test_silent_host_is_awaited_for_as_long_as_a_collective_waits():
    assert first_reason([SECOND], []).startswith("1810 The timeout")
    assert first_reason([SECOND], [], busy_s=1000).startswith("2810 The timeout")
    assert first_reason([SECOND], [SPARE], may_restart=False).startswith("1810 The timeout")


def test_only_a_new_host_replaces_a_silent_one_at_once():
    assert first_reason([SECOND], [SPARE]).startswith("10 A replacement")
    assert first_reason([SECOND, SPARE], [SPARE]).startswith("70 A replacement")
    assert first_reason([SPARE], [SECOND, SPARE]).startswith("200 It is reachable again")


def test_joining_host_gives_up_only_for_a_new_lobby():
    lobby = SPARE._replace(lobby_port=7)
    assert first_reason([FIRST], [lobby], is_first_host=False).startswith("10 The job is starting again")
    assert first_reason([FIRST], [SPARE], is_first_host=False).startswith("1810")
    assert first_reason([FIRST, lobby], [lobby], is_first_host=False).startswith("1810")


def test_token_at_the_end_of_a_long_line_is_masked_before_it_is_cut():
    assert lines_to_send("." * (MAX_LINE_CHARS - 20) + "hf_" + "aB3" * 12).lstrip(".") == "*" * 20


def test_native_crash_in_a_deep_stack_keeps_its_innermost_call(tmp_path):
    code = "import ctypes; call = lambda depth: call(depth - 1) if depth else ctypes.string_at(0); call(50)"
    command = [sys.executable, "-X", "faulthandler", "-c", code]
    crashed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "in string_at" in lines_to_send(crashed.stderr)


def test_quoted_lines_are_limited_marked_and_printable():
    lines = quote("x\n" * 999 + "y" * 9999 + "\n\x1b]0;title\x07\rerror: forged").split("\n")
    assert len(lines) == MAX_LINES and lines[-1] == "  | error: forged"
    assert all(line.startswith("  | ") and line.isprintable() and len(line) < 2 * MAX_LINE_CHARS for line in lines)
