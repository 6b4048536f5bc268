"""Drive an open run of `mishap_job`, whose hosts can be held at failpoints, struck there, and started again."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from safetensors.torch import load_file

from ranks import failpoints, until
from ranks.cli import run_cli
from support import mishap_job
from support.elastic_runs import DEADLINE_S, INT4, Hosts, final_weights, own_gpus, settings
from support.mishap_job import EVERY, LR, MOMENTUM, STEPS
from support.open_runs import INVITATION
from support.ports import reserve_port
from support.promises import Expected, check_result, read_weights
from trainingkit.recovery.layout import published_path

HUB, JOINER, RELAY = 0, 1, 9
GRACE_S = 4
PERIOD = 3
INT8 = "all|int8(block=64)"
"""Streaming also compresses `seen`, and int4 would round it by half a sample."""
FREEZE_S = GRACE_S + 1.5
LOCAL_STEPS_ERROR = 5e-4
SAMPLE_ERROR = 3e-3
"""How far local steps, and one sample more or less, move an element of `linear.weight`. Training moves it by 0.05."""
RESTARTED = "all ranks start from its shared weights"
FINAL = "final/model.safetensors"
LAST = f"out/checkpoint-{STEPS}/model.safetensors"
RECIPE = f"""
workers = 1
run = {{ steps = {STEPS}, log_every = 1, threads = 1 }}
model = {{ kind = "python", ref = "mishap_job.py:Net" }}
data = {{ kind = "python", ref = "mishap_job.py:data" }}
optimizer = {{ kind = "sgd", lr = {LR}, weight_decay = 0.0 }}
schedule = {{ kind = "constant" }}
step = {{ clip_norm = 0.0 }}
precision = {{ compute = "fp32" }}
eval = {{ every = {EVERY} }}
snapshot = {{ keep_best = true }}
"""


@dataclass(frozen=True)
class Job:
    """What is trained. With a `batch` of 1, every further host is a spare."""

    is_script: bool = False
    best_step: int = EVERY
    batch: int = 4
    streams: bool = False
    tau: int = 1
    device: str = "cpu"

    @property
    def momentum(self) -> float:
        """Local steps keep a momentum on each host. Without one, `seen` counts samples exactly across a join."""
        return 0.0 if self.streams else MOMENTUM

    @property
    def script_arguments(self) -> list[str]:
        return [str(self.best_step), str(self.batch), str(self.momentum), self.device]

    def prepare(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        shutil.copy(mishap_job.__file__, folder)
        (folder / "mishap.toml").write_text(RECIPE)

    def command(self, *options: str) -> list[str]:
        options = (*settings("run.folder=runs/job", "run.tune=false", f"snapshot.every={2 * EVERY}"), *options)
        if self.is_script:
            return ["train", "mishap_job.py", *options, "--", *self.script_arguments]
        own = settings(
            f"run.device={self.device}",
            f"model.args.best_step={self.best_step}",
            f"batch.global={self.batch}",
            f"batch.size={self.batch}",
            f"model.args.momentum={self.momentum}",
            f"optimizer.momentum={self.momentum}",
        )
        return ["train", "mishap.toml", *own, *options]


@functools.cache
def train_undisturbed(job: Job) -> Expected:
    """Train in a single process. A script runs under plain Python."""
    tolerances = dict.fromkeys(("seen", "clock", "linear.weight"), 1e-5)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        job.prepare(folder)
        if job.is_script:
            done = run_cli(["mishap_job.py", *job.script_arguments], cwd=folder, command=[sys.executable])
            assert done.code == 0, done.stderr
            outputs = {path: load_file(folder / path) for path in (FINAL, LAST)}
            return Expected(STEPS, outputs[FINAL], tolerances, outputs=outputs)
        done = run_cli(job.command(), cwd=folder)
        assert done.code == 0, done.stderr
        final, best = (read_weights(published_path(folder / "runs/job/snapshots", n)) for n in (STEPS, job.best_step))
        return Expected(STEPS, final, tolerances, best=(job.best_step, best))


class MishapRun:
    """An open run that trains slowly until `hurry`. With a relay, `HUB` is only the host that starts the run.

    Args:
        host_workers: The number of workers on each host. On simulated GPUs, NCCL connects those of a host that trains
            alone. Uncompressed gradients of several hosts are averaged over Gloo, since NCCL cannot use the tunnel.
    """

    def __init__(
        self, hosts: Hosts, job: Job, *, compresses: bool = False, has_relay: bool = False, host_workers: int = 1
    ) -> None:
        self.hosts = hosts
        self.job = job
        self.points = [failpoints.Failpoints(self.folder(host) / ".failpoints") for host in range(3)]
        self._compresses = compresses
        self._host_workers = host_workers
        self._lost_hosts = 0
        self._invitation = ""
        self._route = ["--listen", f"127.0.0.1:{reserve_port()}"]
        for host, points in enumerate(self.points):
            job.prepare(self.folder(host))
            points.slow_down(workers=2 * host_workers)
        if has_relay:
            hosts.start(RELAY, "relay", *self._route)
            self._invitation = hosts.expect(RELAY, INVITATION)[1]
            self._route = [self._invitation]

    def folder(self, host: int) -> Path:
        return self.hosts.run(host).root.parents[1]

    def start(self, host: int, *options: str) -> None:
        """Run a host's command, which is the same each time."""
        if self.job.device == "cuda":
            options = ("--workers", str(self._host_workers), *options)
        words = ["join", self._invitation, "--allow-code", *options]
        if host == HUB:
            codec = INT4 if self._compresses else "none"
            if self.job.streams:
                delay = f", tau={self.job.tau}, keep=0.5" if self.job.tau > 1 else ""
                codec = f"stream({PERIOD}{delay})|{INT8 if self._compresses else 'none'}"
            balance = "[1]" if self.job.batch == 1 else "off"
            overrides = settings(f"sync.codec={codec}", f"balance={balance}", f"membership.open_grace_s={GRACE_S}")
            words = self.job.command(*overrides, *options, "--invite", *self._route)
        self.points[host].forget_steps()
        variables = {"XDG_CACHE_HOME": self.folder(host) / "cache", failpoints.VARIABLE: self.points[host].folder}
        if self.job.device == "cuda":
            variables |= own_gpus(host, self._host_workers)
        self.hosts.start(host, *words, env={name: str(path) for name, path in variables.items()})
        self._invitation = self._invitation or self.hosts.expect(HUB, INVITATION)[1]

    def wait(self, host: int, condition, what: str) -> None:
        """Wait for a condition that must come true before the host's command ends."""
        process = self.hosts.commands[host].process
        until(lambda: condition() or process.poll() is not None, deadline_s=DEADLINE_S, what=what, every_s=0.05)
        assert condition(), f"host {host} has ended before {what}\n{self.hosts.output()}"

    def wait_for_steps(self, host: int, *, workers: int, count: int = 3) -> None:
        """Wait until a host begins `count` further steps in a row with the workers of so many hosts."""
        points = self.points[host]
        points.forget_steps()
        ranks = workers * self._host_workers
        lines = count * self._host_workers
        self.wait(host, lambda: points.world_sizes()[-lines:] == [ranks] * lines, f"steps of {ranks} workers")

    def wait_for_first_best(self) -> None:
        self.hosts.expect(HUB, rf"step +{EVERY + 1}/")
        if self.job.device == "cuda" and self._host_workers > 1:  # The hub has been alone so far.
            nccl_ranks = self.points[HUB].count_nccl_ranks(self._host_workers)
            assert nccl_ranks == self._host_workers, "NCCL does not connect the host's workers"

    def wait_at(self, host: int, name: str) -> int:
        """Return the process that waits at an armed failpoint."""
        self.wait(host, lambda: self.points[host].waiting_pid(name), f"the failpoint {name} was reached")
        return self.points[host].waiting_pid(name) or 0

    def kill(self, host: int) -> None:
        self._lost_hosts += 1
        self.hosts.signal(host, signal.SIGSTOP)
        self.hosts.signal(host, signal.SIGKILL)
        self.hosts.finish(-signal.SIGKILL, host)

    def strike(self, host: int, name: str, mishap: str) -> None:
        """Cause a mishap at an armed failpoint, check how the command ends, and repeat it unless it has succeeded.

        Args:
            mishap: "kill" for the whole host, "crash" for the process at the failpoint, "freeze", or a signal's name.
        """
        pid = self.wait_at(host, name)
        command = self.hosts.commands[host]
        points = self.points[host]
        points.forget_steps()
        if mishap in ("freeze", "crash"):
            self._lost_hosts += 1
        if mishap == "freeze":
            self.hosts.signal(host, signal.SIGSTOP)
            self._let_mishap_last(host, FREEZE_S)
            points.release(name)
            self.hosts.signal(host, signal.SIGCONT)
            return
        if mishap == "kill":
            self.kill(host)
            codes = {-signal.SIGKILL}
        elif mishap == "crash":
            os.kill(pid, signal.SIGKILL)
            codes = {-signal.SIGKILL} if pid == command.process.pid else {0, 1}
        else:
            command.signal(signal.Signals[mishap])
            self._let_mishap_last(host, 0.3)
            codes = {0, 75, 130, -signal.SIGTERM} if pid == command.process.pid else {0, 75}
        points.release(name)
        code = command.wait(DEADLINE_S).code
        assert code in codes, self.hosts.output()
        assert not points.slow.exists() or code, "the mishap has not ended the command"
        self._check_exit(host, code)
        if code:
            self.start(host)

    def hurry(self) -> None:
        for points in self.points:
            points.slow.unlink(missing_ok=True)

    def finish(self, *numbers: int) -> None:
        """Let these hosts finish, and compare each with an undisturbed run."""
        self.hurry()
        expected = train_undisturbed(replace(self.job, device="cpu"))
        if self._compresses:  # One sample more or less changes `seen` by 0.025, and one step `clock` by 0.1.
            expected = replace(expected, tolerances=dict.fromkeys(expected.tolerances, 5e-3))
        folders = {host: self.folder(host) if host == HUB else self.hosts.run(host).work for host in numbers}
        for host in numbers:
            self._check_exit(host, 0)
        assert not self.job.is_script or any((folder / LAST).exists() for folder in folders.values())
        if self.job.streams:
            expected = self._check_streaming(folders, expected)
        for host, folder in folders.items():  # A host that has copied the result has no checkpoint of the last step.
            outputs = {
                name: each for name, each in expected.outputs.items() if name == FINAL or (folder / name).exists()
            }
            check_result(self.hosts.run(host), folder, replace(expected, outputs=outputs))

    def _check_streaming(self, folders: Mapping[int, Path], expected: Expected) -> Expected:
        """Check that the hosts have lost few samples, and return `expected` with tolerances for that loss.

        A host that leaves in order loses nothing. A lost one takes its half of one period, and of the steps in flight,
        with it. The survivor's samples of those steps then count twice. The shared weights are up to a period behind. A
        recipe's best snapshot holds it, and a lost host that finds no other one restarts from it.
        """
        results = [(final_weights(self.hosts.run(host))[1], expected.weights) for host in folders]
        checkpoints = [folder / LAST for folder in folders.values()]  # A script ends with its best weights instead.
        results += [(load_file(path), expected.outputs[LAST]) for path in checkpoints if path.exists()]
        one_use = LR / self.job.batch
        errors = torch.stack([undisturbed["seen"] - weights["seen"] for weights, undisturbed in results])
        extra_uses = (errors / one_use).round()
        lost = int((-extra_uses).relu().sum(dim=1).max())
        repeated = int(extra_uses.relu().sum(dim=1).max())
        limit = self._lost_hosts * (PERIOD + self.job.tau) * (self.job.batch // 2)
        tolerances = dict(expected.tolerances)
        # The fragments of `linear.weight` are sent in other steps than `seen`, so they may have lost other samples.
        tolerances["linear.weight"] += LOCAL_STEPS_ERROR + math.sqrt(2 * limit) * SAMPLE_ERROR
        if lost or repeated:
            tolerances["seen"] += self._lost_hosts * one_use
        age = PERIOD + self.job.tau - 1
        period_samples = age * self.job.batch
        period_errors = {"seen": one_use, "clock": age * LR, "linear.weight": period_samples**0.5 * SAMPLE_ERROR}
        lagging = {name: tolerances[name] + error for name, error in period_errors.items()}
        if self._lost_hosts and any(RESTARTED in self.hosts.run(host).output.read_text() for host in folders):
            limit += period_samples
            tolerances = lagging
        assert max(lost, repeated) <= limit, f"{lost} samples were lost, and {repeated} counted twice"
        is_best_streamed = self.job.best_step > EVERY
        return replace(expected, tolerances=tolerances, best_tolerances=lagging if is_best_streamed else None)

    def _check_exit(self, host: int, code: int) -> None:
        self.hosts.finish(code, host)
        command = self.hosts.commands[host]
        output = command.stdout() + command.stderr()
        assert not re.search("Traceback|terminate called|Fatal Python", output), output

    def _let_mishap_last(self, host: int, seconds: float) -> None:
        """Keep the host in its state for a while. The promises hold for any duration, so no check depends on it."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.hosts.commands[host].process.wait(seconds)
