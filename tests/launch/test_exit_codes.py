"""Every kind of run ends with its released exit code after a signal or a crash, and leaves no process behind."""

from __future__ import annotations

import contextlib
import signal

import psutil
import pytest

from ranks import until
from ranks.cli import orphans, run_cli
from support.elastic_runs import DEADLINE_S, ENDLESS, Hosts, settings
from support.shared_files import write
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.status import read_status

ATTACHED = """
import time, torch, trainingkit as tk

model = torch.nn.Linear(1, 1)
settings = {"run": {"steps": 100000, "tune": False}, "sync": {"codec": "none"}, "balance": "off"}
with tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.001), settings) as kit:
    data = torch.ones(4096, 1)
    sampler = torch.utils.data.DistributedSampler(data, kit.world_size, kit.rank)
    for batch in kit.batches(torch.utils.data.DataLoader(data, sampler=sampler)):
        kit.step(lambda model, batch: model(batch).square().mean(), batch)
        print("step", kit.step_number, flush=True)
        time.sleep(0.05)
"""
PLAIN = "import signal; print('step 3', flush=True); signal.pause()"
RECIPE = ["train", "job.toml", *settings(*ENDLESS, "run.restarts=0")]
LISTEN = ["--listen", "127.0.0.1:0"]
KINDS = {
    "fixed": ([*RECIPE, "--workers", "2"], 75),
    "job": (["launch", "--nproc-per-node", "2", "plain.py"], 1),
    "elastic": ([*RECIPE, "--workers", "1:2"], 75),
    "open": ([*RECIPE, "--invite", *LISTEN], 75),
    "group": ([*RECIPE, "--hosts", "2", "--trusted-network", *LISTEN], 75),
    "script": (["train", "attached.py", "--workers", "2"], 75),
    "range": (["launch", "--hosts", "2:3", "--start-wait", "1s", "--trusted-network", *LISTEN, "attached.py"], 0),
}
"""The first host's command, and its exit code after a signal. `launch` passes on how its script has ended."""
EVENTS = [
    pytest.param(signal.SIGTERM, marks=pytest.mark.long, id="SIGTERM"),
    *(pytest.param(signal.Signals[name], marks=pytest.mark.slow, id=name) for name in ("SIGINT", "SIGUSR1")),
    pytest.param(None, marks=pytest.mark.slow, id="crash"),
]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("number", EVENTS)
def test_exit_code(tmp_path, kind, number):
    words, signaled_code = KINDS[kind]
    for host in ("h0", "h1"):
        write(tmp_path / host, {"attached.py": ATTACHED, "plain.py": PLAIN})
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        command = hosts.start(0, *words)
        if "--hosts" in words:
            address = hosts.expect(0, r"join (127\S+)\s")[1]
            joins = ["join", address, "--allow-code"] if kind == "group" else ["launch", "--join", address, words[-1]]
            hosts.start(1, *joins)
        hosts.expect(0, r"step +3")
        if number is None:
            for worker in find_workers(command):
                with contextlib.suppress(psutil.NoSuchProcess):
                    worker.kill()
        else:
            command.process.send_signal(number)
        assert command.wait(DEADLINE_S).code == (signaled_code if number else 1), hosts.output()
        until(lambda: not orphans(command.marker), deadline_s=DEADLINE_S, what="the end of all processes")


def find_workers(command):
    helpers = ("console_tee", "tunnel", "tk-fork-server")
    workers = []
    for child in psutil.Process(command.process.pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):  # A helper may have ended.
            if not any(name in " ".join([child.name(), *child.cmdline()]) for name in helpers):
                workers.append(child)
    return workers


@pytest.mark.long
def test_job_with_a_range_of_hosts_shows_its_progress_and_stops_on_all_hosts(tmp_path):
    for host in ("h0", "h1"):
        write(tmp_path / host, {"attached.py": ATTACHED})
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        hosts.start(0, "launch", "--hosts", "1:2", "--trusted-network", *LISTEN, "attached.py")
        hosts.start(1, "launch", "--join", hosts.expect(0, r"join (127\S+)\s")[1], "attached.py")
        run = RunFolder(next(tmp_path.glob("h0/runs/launch-*")))
        until(lambda: read_status(run).state == "training", deadline_s=DEADLINE_S, what="the first step", every_s=0.2)
        assert run_cli(["stop", str(run.root)], cwd=tmp_path).code == 0
        assert [command.wait(DEADLINE_S).code for command in hosts.commands.values()] == [75, 0]
        assert read_status(run).state == "stopped"
