"""Freezing and killing all processes of a host, and cutting its link."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = pytest.mark.usefixtures("can_lab")
CONNECT = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], 9), timeout=float(sys.argv[2]))
except OSError as error:
    print(type(error).__name__)
"""


def run_on_host(lab: Lab, host: int, *argv: str) -> str:
    process = lab.run(host, argv, stdout=subprocess.PIPE)
    assert process.stdout is not None
    with process.stdout:
        return process.stdout.read().decode().strip()


def test_signal_host_reaches_all_processes_of_only_the_target_host() -> None:
    with Lab(LabSpec(hosts=2)) as lab:
        victim = lab.run(0, ["sh", "-c", "setsid sh -c 'echo; exec sleep 999' & wait"], stdout=subprocess.PIPE)
        other = lab.run(1, ["sleep", "999"])
        assert victim.stdout is not None
        with victim.stdout:
            victim.stdout.readline()
            lab.signal_host(0, signal.SIGKILL)
            assert victim.stdout.read() == b"", "the pipe closes when the child in its own session has ended too"
        assert victim.wait(60) == -signal.SIGKILL and other.poll() is None


def test_disconnected_link_drops_packets_until_restored() -> None:
    with Lab(LabSpec(hosts=2)) as lab:
        lab.set_connected(1, False)
        assert run_on_host(lab, 0, sys.executable, "-c", CONNECT, lab.address(1), "0.2") == "TimeoutError"
        lab.set_connected(1, True)
        assert run_on_host(lab, 1, sys.executable, "-c", CONNECT, lab.address(0), "60") == "ConnectionRefusedError"
