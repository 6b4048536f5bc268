"""A job of `launch` finishes its saves and explains failures. Hosts are real processes."""

from __future__ import annotations

import contextlib
import signal

import pytest
import torch

from ranks import until
from ranks.cli import orphans
from support.elastic_runs import DEADLINE_S, Hosts
from support.open_runs import INVITATION
from support.shared_files import write
from trainingkit.core.runfolder import RunFolder

TOKEN = "hf_" + "aB3" * 12
PASSWORD = "only-on-the-joining-host"
HEADER = """
import io, os, pathlib, sys, time
import torch, torch.distributed as dist

RANK = int(os.environ["RANK"])
RESTARTS = int(os.environ["TORCHELASTIC_RESTART_COUNT"])

def wait_for_release():
    while not pathlib.Path("release").exists():
        time.sleep(0.05)
"""
SAVING = """
dist.init_process_group("gloo")
dist.barrier()
if RANK == 0:
    content = io.BytesIO()
    torch.save(torch.arange(9999), content)
    with open("state.pt", "wb", buffering=0) as file:
        file.write(content.getvalue()[:500])
        print("SAVING")
        wait_for_release()
        file.write(content.getvalue()[500:])
while True:
    dist.all_reduce(torch.ones(1))
    time.sleep(0.05)
"""
CRASHING = """
dist.init_process_group("gloo")
dist.barrier()
if RANK == 1:
    text = f"\\x1b[2J {os.environ['NOTE']} {os.environ['DB_PASSWORD']}"
    if RESTARTS == 0:
        raise KeyError("first cause", text)
    print("second cause", text)
    os._exit(3)
dist.barrier()
"""
DEADLOCK = """
def evaluate():
    dist.barrier()

dist.init_process_group("gloo")
evaluate() if RANK == 0 else dist.recv(torch.ones(1), 0)
"""


class Job(Hosts):
    """Two hosts on loopback. Outages need separate networks, and are in `test_launched_scripts`."""

    @property
    def folder(self):
        return self._root / "h0"

    def launch(self, script, *options):
        self.folder.mkdir()
        (self.folder / "train.py").write_text(HEADER + script)
        self.start(0, "launch", "--hosts", "2", *options, "--invite", "--listen", "127.0.0.1:0", "train.py")
        secrets = {"NOTE": TOKEN, "DB_PASSWORD": PASSWORD}
        self.start(1, "join", self.expect(0, INVITATION)[1], "--allow-code", env=secrets)

    def exit_codes(self, *hosts):
        return [self.commands[host].wait(DEADLINE_S).code for host in hosts]

    def request_stop(self, host):
        (status,) = self.run(host).root.parent.glob("*/job.json")
        RunFolder(status.parent).stop.touch()

    def complete_save(self):
        (self.folder / "release").touch()
        until(lambda: not orphans(self.commands[0].marker), deadline_s=DEADLINE_S, what="the first host's end")
        assert torch.equal(torch.load(self.folder / "state.pt"), torch.arange(9999))


@pytest.fixture
def job(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Job(tmp_path, stack)


@pytest.mark.long
def test_save_completes_after_a_host_is_lost_and_the_user_presses_ctrl_c(job):
    job.launch(SAVING)
    job.expect(0, "SAVING")
    job.signal(1, signal.SIGKILL)
    job.expect(0, "Lost the connection .* workers may still save")
    job.commands[0].interrupt()
    job.expect(0, "is writing a file")
    job.complete_save()


@pytest.mark.slow
def test_stop_from_another_host_waits_for_the_save(job):
    job.launch(SAVING)
    job.expect(0, "SAVING")
    job.request_stop(1)
    for host in (0, 1):
        job.expect(host, "is writing a file")
    job.complete_save()
    assert job.exit_codes(0, 1) == [75, 75]


@pytest.mark.slow
def test_worker_of_a_killed_launcher_completes_its_save_and_exits(job):
    job.launch(SAVING)
    job.expect(0, "SAVING")
    job.commands[0].process.send_signal(signal.SIGKILL)
    assert job.exit_codes(1) == [1]
    job.complete_save()


@pytest.mark.long
def test_first_host_shows_the_last_lines_of_the_failing_rank_without_secrets(job):
    job.launch(CRASHING, "--max-restarts", "1")
    assert job.exit_codes(0, 1) == [1, 3]
    job.expect(0, r"(?s)\| KeyError: \('first cause.*restart 1 of 1.*\| second cause.*rank 1, exit code 3")
    output = job.commands[0].stdout()
    assert not any(text in output for text in (TOKEN, PASSWORD, "\x1b", "(rank 0"))


@pytest.mark.slow
def test_crash_before_the_process_group_ends_the_waiting_ranks(job):
    job.launch("if RANK: import ctypes; ctypes.string_at(0)\ndist.init_process_group('gloo')")
    assert job.exit_codes(0, 1) == [1, 1]
    job.expect(0, "(?s)in string_at.*rank 1, killed by SIGSEGV")


@pytest.mark.slow
def test_deadlock_shows_where_each_rank_waits(job):
    job.launch(DEADLOCK)
    job.expect(0, r"(?s)All ranks have been idle.*Rank 0 .*train.py:\d+ in evaluate.*in barrier.*Rank 1 .*in recv")
    job.request_stop(0)
    assert job.exit_codes(0, 1) == [75, 75]


@pytest.mark.long
def test_edit_while_the_first_host_waits_reaches_all_ranks(job):
    write(job.folder, {"train.py": "print('TARGET', 1)"})
    job.start(0, "launch", "--hosts", "2", "--invite", "--listen", "127.0.0.1:0", "train.py")
    invitation = job.expect(0, INVITATION)[1]
    write(job.folder, {"train.py": "import added", "added.py": "print('TARGET', 5)"})
    job.start(1, "join", invitation, "--allow-code")
    assert job.exit_codes(0, 1) == [0, 0]
    assert all("TARGET 5" in job.commands[host].stdout() for host in (0, 1))
