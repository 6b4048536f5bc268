"""Programs on lab hosts: environment, streams, signals and errors."""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ranks import until
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit_lab.netlab import HostProcess, Lab, LabSpec

END_S = 20.0
KILL_FIRST_RELAY = """
for pid in $(ls /proc | grep -x '[0-9]*' | sort -n); do
    if [ "$pid" != 1 ] && grep -q 'netlab[.]holder' "/proc/$pid/cmdline"; then kill -9 "$pid"; exit; fi
done
"""


def stdout_of(process: HostProcess) -> str:
    process.wait(END_S)
    assert process.stdout is not None
    text = process.stdout.read().decode()
    process.close()
    return text


def refusal(lab: Lab) -> ClusterError | None:
    """Try to run a command in the lab, and return the `ClusterError`, or None if there is none."""
    try:
        lab.run(0, ["true"]).wait(END_S)
    except ClusterError as error:
        return error
    return None


def run_shell(lab: Lab, host: int, line: str) -> str:
    return stdout_of(lab.run(host, ["sh", "-c", line], stdout=subprocess.PIPE, stderr=subprocess.STDOUT))


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 4096, reason="needs a higher limit of open files")
def test_waiting_for_a_program_works_with_over_1024_open_files(plain_lab: Lab):
    with contextlib.ExitStack() as stack:
        for _ in range(1024):
            stack.enter_context(open(os.devnull))
        assert run_shell(plain_lab, 0, "echo done") == "done\n"


def test_hosts_have_names_that_the_others_can_look_up(plain_lab: Lab):
    assert [run_shell(plain_lab, host, "hostname").strip() for host in plain_lab.hosts] == ["h0", "h1"]
    looked_up = "import socket; print(socket.gethostbyname('h1'))"
    process = plain_lab.run(0, [sys.executable, "-I", "-c", looked_up], stdout=subprocess.PIPE)
    assert stdout_of(process).strip() == plain_lab.address(1)
    assert plain_lab.name(1) == "h1"
    assert "h1" not in Path("/etc/hosts").read_text().split()


def test_a_host_has_one_interface_and_sees_only_the_lab(plain_lab: Lab):
    names = {line.split(":")[0].strip() for line in run_shell(plain_lab, 0, "cat /proc/net/dev").splitlines()[2:]}
    assert names == {"lo", "eth0"}
    assert "default" not in run_shell(plain_lab, 0, "ip route")
    processes = [int(name) for name in run_shell(plain_lab, 0, "ls /proc").split() if name.isdecimal()]
    assert len(processes) < 10


def test_process_gets_its_streams_environment_and_working_directory(plain_lab: Lab, tmp_path: Path):
    env = {"PATH": os.environ["PATH"], "WORD": "bread"}
    argv = ["sh", "-c", "read line; echo $line $WORD; pwd >&2; exit 5"]
    pipe = subprocess.PIPE
    process = plain_lab.run(1, argv, env=env, cwd=tmp_path, stdin=pipe, stdout=pipe, stderr=pipe)
    assert process.stdin is not None
    assert process.stderr is not None
    assert process.poll() is None
    process.stdin.write(b"fresh\n")
    process.stdin.flush()
    assert process.wait(END_S) == 5
    assert process.stderr.read().decode().strip() == str(tmp_path)
    assert stdout_of(process) == "fresh bread\n"


def test_output_can_be_redirected_to_a_file(plain_lab: Lab, tmp_path: Path):
    with open(tmp_path / "out", "wb") as out:
        process = plain_lab.run(0, ["sh", "-c", "echo a; echo b >&2"], stdout=out, stderr=subprocess.STDOUT)
        assert process.wait(END_S) == 0
    assert (tmp_path / "out").read_text() == "a\nb\n"


def test_signals_reach_the_program_or_its_whole_group(plain_lab: Lab):
    process = plain_lab.run(0, ["sleep", "60"])
    process.send_signal(signal.SIGTERM)
    assert process.wait(END_S) == -signal.SIGTERM
    family = plain_lab.run(0, ["sh", "-c", "sleep 61 & echo started; wait"], stdout=subprocess.PIPE)
    assert family.stdout is not None
    assert family.stdout.readline() == b"started\n"
    family.kill()
    assert family.wait(END_S) == -signal.SIGKILL
    assert family.stdout.read() == b""
    family.close()
    family.kill()


def test_wait_timeout_names_the_host(plain_lab: Lab):
    process = plain_lab.run(1, ["sleep", "60"])
    with pytest.raises(ClusterError, match="on h1 did not exit in time") as caught:
        plain_lab.wait([process], 0.05)
    assert "still running after" in str(caught.value)
    process.kill()
    assert plain_lab.wait([process], END_S) == [-signal.SIGKILL]


def test_missing_program_raises(plain_lab: Lab):
    with pytest.raises(ClusterError) as caught:
        plain_lab.run(1, ["no-such-program"])
    assert "cannot be started on h1" in str(caught.value)
    assert "no-such-program: No such file or directory" in str(caught.value)


def test_unknown_host_is_refused(plain_lab: Lab):
    with pytest.raises(ConfigError, match="There is no such host") as caught:
        plain_lab.address(2)
    assert caught.value.expected == "0 to 1"


@pytest.mark.usefixtures("can_lab")
def test_closed_lab_kills_its_programs_and_refuses_new_ones():
    with Lab(LabSpec()) as lab:
        process = lab.run(0, ["sleep", "60"])
    assert process.wait(END_S) == -signal.SIGKILL
    with pytest.raises(ClusterError, match="The network lab has shut down") as caught:
        lab.run(0, ["true"])
    assert caught.value.next_step == "Create a new lab."
    lab.close()


@pytest.mark.usefixtures("can_lab")
def test_lab_raises_if_the_delay_relay_process_dies():
    with Lab(LabSpec(delay_s=0.001)) as lab:
        if lab.netem:
            pytest.skip("this kernel has netem, so there is no relay")
        run_shell(lab, 0, KILL_FIRST_RELAY)
        error = until(lambda: refusal(lab), deadline_s=END_S, what="the end of the relay to be seen")
        assert "A relay, which adds delay and loss to a link, has died" in str(error)
        assert "link h0" in str(error)


@pytest.mark.usefixtures("can_lab")
def test_rate_above_the_relay_capacity_gets_a_note():
    with Lab(LabSpec(link="1gbit", loss=0.01)) as lab:
        if lab.netem:
            assert lab.notes == ()
        else:
            assert "Link h0 is set to 1 Gbit/s" in lab.notes[0]
            assert "500 Mbit/s" in lab.notes[0]
    with Lab(LabSpec(link="100mbit", loss=0.01)) as lab:
        assert lab.notes == ()


@pytest.mark.usefixtures("can_lab")
def test_relay_warning_covers_upload_rates() -> None:
    with Lab(LabSpec(hosts=2, link="10mbit", uploads=("10mbit", "1gbit"), loss=0.01)) as lab:
        assert [note.partition(",")[0] for note in lab.notes] == ([] if lab.netem else ["Link h1 is set to 1 Gbit/s"])
