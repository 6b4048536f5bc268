"""`train --hosts` and `join` as real processes in separate working folders, connected over loopback."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal

import psutil
import pytest
from cli_runs import MODELS, START_S, losses, nobody_left, running, saved_step, wait_for_step

from ranks import Fault, until
from ranks.cli import orphans

RECIPE = """
name = "job"
run = { steps = 6, log_every = 1, threads = 1, tune = false, folder = "runs/job" }
model = { kind = "python", ref = "models.py:faulty" }
data = { kind = "text", path = "data/text.txt", seq_len = 32 }
batch = { size = 2 }
balance = "off"
eval = { every = 0, samples = 4 }
snapshot = { every = 4 }
sync = { codec = "none" }
"""
ENDLESS = ("--set", "run.steps=100000", "--set", "model.args.pause_s=0.05")
TRAIN = ("train", "job.toml")


class Machines:
    """Simulates two hosts, each with its own project folder, and starts commands on them."""

    def __init__(self, root, stack):
        self.folders = [root / "first", root / "second"]
        self.runs = [folder / "runs/job" for folder in self.folders]
        self.address = ""
        self._stack = stack
        for host, folder in enumerate(self.folders):
            (folder / "data").mkdir(parents=True)
            self.write_data(host, lines=200)
            shutil.copy(MODELS, folder / "models.py")
        (self.folders[0] / "job.toml").write_text(RECIPE)

    def write_data(self, host, *, lines):
        (self.folders[host] / "data/text.txt").write_text("".join(f"line {n} of a text\n" for n in range(lines)))

    def start(self, host, *words, faults=None):
        return self._stack.enter_context(running(list(words), self.folders[host], faults))

    def coordinate(self, host, *words, hosts=2):
        """Start the coordinating command on a host, and wait until it prints the address to join."""
        run = self.start(host, *words, "--hosts", str(hosts), "--trusted-network", "--listen", "127.0.0.1:0")
        until(lambda: "Waiting for" in run.stdout() or run.process.poll() is not None, deadline_s=START_S, what="lobby")
        match = re.search(r"trainingkit join (\S+)", run.stdout())
        assert match, run.stderr()
        self.address = match[1]
        return run

    def join(self, host, *words, faults=None):
        return self.start(host, "join", self.address, "--allow-code", *words, faults=faults)


@pytest.fixture
def machines(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Machines(tmp_path, stack)


def finish(code, *runs):
    """Check that all commands exit with `code` and leave no process. Return their results."""
    ends = []
    for run in reversed(runs):  # the first host would wait forever for a host that failed to join
        ends.insert(0, run.wait(START_S))
        assert ends[0].code == code, "\n".join(each.stdout() + each.stderr() for each in runs)
    assert all(nobody_left(end.marker) for end in ends)
    return ends


@pytest.mark.long
def test_refused_host_rejoins_and_losses_match_one_machine(machines):
    first = machines.coordinate(0, *TRAIN)
    assert "--allow-code" in finish(2, machines.start(1, "join", machines.address))[0].stderr
    assert "missing.txt" in finish(2, machines.join(1, "--data", "missing.txt"))[0].stderr
    ends = finish(0, first, machines.join(1))
    assert ends[0].stdout.count("could not join") == 2
    assert str(machines.folders[1] / "data/text.txt") in ends[1].stdout
    for end, run in zip(ends, machines.runs, strict=True):
        assert "step 6/6" in end.stdout and "Next: trainingkit eval runs/job" in end.stdout
        assert saved_step(run) == 6 and (run / "report.html").exists()
    finish(0, machines.start(0, *TRAIN, "--workers", "2", "--set", "run.folder=local"))
    assert losses(machines.runs[0]) == losses(machines.folders[0] / "local")


@pytest.mark.parametrize("key", ["optimizer.lr", "data"])
def test_settings_mismatch_stops_both_hosts_and_names_the_key(machines, key):
    machines.write_data(1, lines=201 if key == "data" else 200)
    first = machines.coordinate(0, *TRAIN)
    for end in finish(2, first, machines.join(1, "--set", "run.threads=2" if key == "data" else f"{key}=0.5")):
        assert f"(127.0.0.1) differ in {key}." in end.stderr
    assert not any(run.exists() for run in machines.runs)


@pytest.mark.parametrize(
    ("host", "number"), [(1, signal.SIGINT), pytest.param(0, signal.SIGTERM, marks=pytest.mark.slow)]
)
@pytest.mark.long
def test_a_signal_stops_both_hosts_and_either_host_can_resume_the_run(machines, host, number):
    runs = [machines.coordinate(0, *TRAIN, *ENDLESS, "--set", "snapshot.keep=7")]
    runs.append(machines.join(1, "--set", "snapshot.keep=8"))
    wait_for_step(runs[0], 2)
    runs[host].signal(number)
    first, second = finish(75, *runs)
    assert "trainingkit resume runs/job --hosts 2 --trusted-network --listen 127.0.0.1:0\n" in first.stdout
    assert "trainingkit resume runs/job --hosts 2 --trusted-network\n" in second.stdout
    step = saved_step(machines.runs[0])
    assert saved_step(machines.runs[1]) == step >= 2
    resumed = machines.coordinate(host, "resume", "runs/job", "--set", f"run.steps={step + 2}")
    finish(0, resumed, machines.join(1 - host))
    for rank, run in enumerate(machines.runs):
        assert f"keep = {7 + rank}" in (run / "recipe.toml").read_text()
        assert (run / "decisions.jsonl").read_text().count('"run.steps"') == 1
        assert list(losses(run, rank)) == list(range(1, step + 3))
        assert [path.name for path in (run / "logs").iterdir()] == [f"rank-{rank}.log"], "each host keeps its rank"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "message"), [("raise", "injected fault on rank 1"), ("kill", "killed by SIGKILL on ")]
)
def test_both_hosts_show_the_cause_of_a_failure(machines, kind, message):
    first = machines.coordinate(0, *TRAIN)
    assert all(message in end.stderr for end in finish(1, first, machines.join(1, faults=[Fault(1, 2, kind)])))


@pytest.mark.slow
@pytest.mark.parametrize("lost", [0, 1])
def test_a_lost_host_is_named_and_can_rejoin_with_an_empty_disk(machines, lost):
    runs = [machines.coordinate(0, *TRAIN, *ENDLESS), machines.join(1)]
    wait_for_step(runs[0], 13)
    runs[lost].kill()
    assert "Lost the connection to " in finish(1, runs[1 - lost])[0].stderr
    shutil.rmtree(machines.runs[lost])
    steps = max(losses(machines.runs[1 - lost], 1 - lost)) + 2
    resumed = machines.coordinate(1 - lost, "resume", "runs/job", "--set", f"run.steps={steps}")
    assert all("step 1/" not in end.stdout for end in finish(0, resumed, machines.join(lost)))
    assert saved_step(machines.runs[lost]) == steps


@pytest.mark.slow
def test_three_hosts_of_which_two_share_a_disk_restart_after_a_crash(machines):
    first = machines.coordinate(0, *TRAIN, "--set", "run.restarts=1", "--set", "run.steps=14", hosts=3)
    faults = [Fault(rank, 13, "kill") for rank in (1, 2)]
    ends = finish(0, first, machines.join(0), machines.join(1, faults=faults))
    assert all("Restart 1 of at most 1" in end.stdout for end in ends)
    assert [saved_step(run) for run in machines.runs] == [14, 14]


@pytest.mark.slow
def test_with_per_host_data_an_epoch_covers_the_largest_share(machines):
    machines.write_data(1, lines=500)
    first = machines.coordinate(0, *TRAIN, "--set", "data.per_host=true", "--set", "run.epochs=1")
    finish(0, first, machines.join(1, "--workers", "2"))
    alone = ("--data", "../second/data/text.txt", "--workers", "2", "--set", "run.folder=local")
    finish(0, machines.start(0, *TRAIN, *alone, "--set", "run.epochs=1"))
    steps = saved_step(machines.folders[0] / "local")
    assert [saved_step(run) for run in machines.runs] == [steps, steps]
    finish(0, machines.coordinate(1, "resume", "runs/job", "--set", "run.epochs=1.1"), machines.join(0))
    assert saved_step(machines.runs[0]) > steps


def test_a_single_machine_run_listens_on_loopback_only(machines):
    run = machines.start(0, *TRAIN, *ENDLESS, "--workers", "2")
    wait_for_step(run, 1)
    sockets = [each for process in orphans(run.marker) for each in process.net_connections()]
    assert {each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN} == {"127.0.0.1"}


def test_a_requeued_command_resumes_after_the_project_folder_is_moved(machines, tmp_path):
    model = 'model={kind = "llama", layers = 1, hidden = 16, feed_forward = 16, heads = 2, kv_heads = 1}'
    requeued = (*TRAIN, "--resume", "--workers", "1", "--set", model)
    finish(0, machines.start(0, *requeued, "--set", "sync.bucket_mb=3"))
    machines.folders[0] = machines.folders[0].rename(tmp_path / "moved")
    finish(0, machines.start(0, "eval", "runs/job"))
    finish(0, machines.start(0, "export", "runs/job", "model"))
    (end,) = finish(0, machines.start(0, *requeued, "--set", "run.steps=8"))
    assert "keeps its stored sync.bucket_mb = 3.0" in end.stdout and end.stdout.count("keeps its stored") == 1
    assert "Next: trainingkit export runs/job" in end.stdout
    assert "step 8/8" in end.stdout and "step 1/" not in end.stdout and end.stdout.count("Changed:") == 1
