"""Drive an elastic run, whose workers can be struck at failpoints, and compare it with PyTorch.

Its replicas are split, unless the settings name no layout. On simulated GPUs, NCCL connects all of its ranks.
"""

from __future__ import annotations

import contextlib
import math
import os
import random
import re
import signal
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from parallel.replica_runs import update_error, write_recipe
from ranks import failpoints, until
from support.elastic_runs import DEADLINE_S, Hosts, changes, own_gpus, records_of
from support.open_runs import INVITATION
from trainingkit.core.records import StepRecord

STEPS = 60
SAMPLES = 12
GRACE_S = 4
SETTINGS = {
    "run.steps": STEPS,
    "run.device": "cpu",
    "run.folder": "runs/job",
    "run.restarts": 8,
    "run.log_every": 1,
    "batch.global": SAMPLES,
    "optimizer.lr": 0.02,
    "balance": "off",
    "eval.every": 5,
    "snapshot.every": 10,
    "membership.grace_s": GRACE_S,
    "parallel.micro_batches": 2,
}
LAYOUTS = {
    "shard": {"parallel.shard": 2},
    "pipeline": {"parallel.pipeline": 2},
    "tensor": {"parallel.tensor": 2},
}
SHORT_TIMEOUT = {"sync.timeout_s": 20}
"""Only a timeout reveals a dead link."""
ROUNDING_ERROR = 1e-3
"""The limit on `update_error`. Losing or repeating one of the steps gives more than 0.01."""


class SplitRun:
    """A run on several hosts, which trains slowly until `finish`.

    Args:
        settings: The layout, and other changes to `SETTINGS`.
        workers: The number of workers on each host.
    """

    def __init__(self, hosts: Hosts, settings: Mapping[str, Any], *, workers: int = 2, count: int = 2) -> None:
        self.hosts = hosts
        self.ranks = workers * count
        self._settings = SETTINGS | dict(settings)
        self._workers = workers
        self._is_on_gpus = self._settings["run.device"] == "cuda"
        axes = ("shard", "pipeline", "tensor", "context")
        self._replica_ranks = math.prod(self._settings.get(f"parallel.{axis}", 1) for axis in axes)
        self._last_mishaps: dict[int, str] = {}
        self._replacements: dict[int, int] = {}
        self.points = [failpoints.Failpoints(self._folder(host) / ".failpoints") for host in range(count)]
        # Runs on the slow simulated GPU are short, and must not end before the test is ready either.
        crawls_from = self._settings["run.steps"] // 2 if self._is_on_gpus else failpoints.FIRST_CRAWLING_STEP
        for points in self.points:
            points.slow_down(workers=self.ranks, crawls_from=crawls_from)

    def start(self) -> None:
        """Start all hosts. A single one may lose workers instead of hosts."""
        count = len(self.points)
        recipe = write_recipe(self._folder(0), self._settings)
        if count == 1:
            self._start(0, "train", recipe, "--workers", f"{self._workers // 2}:{self._workers}")
            return
        self._start(
            0,
            "train",
            recipe,
            "--workers",
            str(self._workers),
            "--hosts",
            f"1:{count}",
            "--trusted-network",
            "--listen",
            "127.0.0.1:0",
        )
        address = self.hosts.expect(0, r"trainingkit join (\S+)\n")[1]
        for host in range(1, count):
            self._join(host, address)
            self.hosts.expect(0, rf"(?s)( is ready\..*){{{host}}}")

    def start_alone(self) -> None:
        """Start a run with a range of hosts on its only host."""
        recipe = write_recipe(self._folder(0), self._settings | {"membership.start_s": 1})
        self._start(
            0,
            "train",
            recipe,
            "--workers",
            str(self._workers),
            "--hosts",
            "1:2",
            "--trusted-network",
            "--listen",
            "127.0.0.1:0",
        )

    def start_invited(self, route: Sequence[str]) -> None:
        """Start two hosts with an invitation. `route` has the options that make the first one reachable."""
        recipe = write_recipe(self._folder(0), self._settings)
        self._start(0, "train", recipe, "--workers", str(self._workers), "--hosts", "2", "--invite", *route)
        self._join(1, self.hosts.expect(0, INVITATION)[1])

    def rejoin(self, host: int, *, via: int) -> None:
        """Start a host again, after its command has ended."""
        self._join(host, self.hosts.expect(via, r"Hosts can join with: trainingkit join (\S+)\n")[1])

    def wait_for_steps(self, host: int, *, ranks: int, steps: int = 2) -> None:
        """Wait until each worker of a host has begun about so many further steps with so many ranks."""
        points = self.points[host]
        points.forget_steps()
        count = steps * self._workers
        self._wait(host, lambda: points.world_sizes()[-count:] == [ranks] * count, f"steps of {ranks} ranks")
        if self._is_on_gpus and ranks > 1:
            longest_axis = max(self._replica_ranks, ranks // self._replica_ranks)
            assert points.count_nccl_ranks(ranks) >= longest_axis, "NCCL does not connect the ranks"

    def wait_for_steps_without_one_host(self, host: int) -> None:
        self.wait_for_steps(host, ranks=self.ranks - self._workers)

    def wait_at(self, host: int, name: str) -> int:
        """Return the process that waits at an armed failpoint."""
        self._wait(host, lambda: self.points[host].waiting_pid(name), f"the failpoint {name}")
        return self.points[host].waiting_pid(name) or 0

    def strike(self, host: int, name: str, mishap: str = "crash") -> None:
        """Strike the worker that waits at an armed failpoint.

        Args:
            mishap: "crash", "freeze" for longer than the others wait, or "late crash" at some moment after its release.
                On GPUs also "dead link", which new communicators avoid.
        """
        pid = self.wait_at(host, name)
        self._replacements[host] = self._count_replacements(host)
        self._last_mishaps[host] = mishap
        if mishap == "dead link":
            self.points[host].break_link(pid)
            self.points[host].release(name)
            return
        if mishap == "late crash":
            self.points[host].release(name)
            self._pass_time(host, random.Random(pid).uniform(0, 0.4))
            os.kill(pid, signal.SIGKILL)
            return
        os.kill(pid, signal.SIGKILL if mishap == "crash" else signal.SIGSTOP)
        self.points[host].release(name)
        if mishap == "freeze":
            self._pass_time(host, GRACE_S + 1.5)
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)

    def wait_until_replaced(self, host: int) -> None:
        """Wait until the replica that was struck last on this host has been replaced, and all replicas train."""
        self._wait(host, lambda: self._count_replacements(host) > self._replacements[host], "a replacement")
        self.wait_for_steps(host, ranks=self.ranks)

    def wait_until_recovered(self, host: int) -> None:
        """Wait until all replicas train again after the last mishap on this host."""
        mishap = self._last_mishaps[host]
        if mishap == "dead link":
            self.wait_for_steps(host, ranks=self.ranks, steps=3)  # The first of them may be the one that hangs.
            assert self._count_replacements(host) == self._replacements[host], self.hosts.output()
        elif mishap == "freeze" and self._replica_ranks == 1:  # A whole replica joins again by itself.
            self.wait_for_steps(host, ranks=self.ranks)
        else:
            self.wait_until_replaced(host)

    def crash_one_worker(self, host: int) -> None:
        """Kill a worker as it begins a step."""
        self.points[host].arm("step.begin")
        self.strike(host, "step.begin")

    def hurry(self) -> None:
        for points in self.points:
            points.slow.unlink(missing_ok=True)

    def finish(self, *numbers: int, tolerance: float = ROUNDING_ERROR) -> None:
        """Let these hosts finish, and compare the model of each with plain PyTorch's."""
        self.hurry()
        self.hosts.finish(0, *numbers, allows_idle=True)  # Of tensor-parallel ranks, only one counts tokens.
        for host in numbers:
            command = self.hosts.commands[host]
            assert not re.search("Traceback|terminate called|Fatal Python", command.stdout() + command.stderr())
            steps = self._settings["run.steps"]
            error = update_error(self.hosts.run(host).root, SAMPLES, steps, lr=self._settings["optimizer.lr"])
            assert error < tolerance, self.hosts.output()

    def world_sizes(self, host: int) -> list[int]:
        """Return the number of ranks after each change of members."""
        return list({each.attempt: each.detail["world_size"] for each in changes(self.hosts.run(host))}.values())

    def repeated_steps(self, host: int) -> int:
        """Return how many steps were committed in more than one attempt."""
        records = records_of(self.hosts.run(host), StepRecord)
        attempts = Counter(step for step, _ in {(each.step, each.attempt) for each in records if each.committed})
        return sum(count - 1 for count in attempts.values())

    def _count_replacements(self, host: int) -> int:
        return self.hosts.commands[host].stdout().count("Starting replacement")

    def _pass_time(self, host: int, seconds: float) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):  # No check depends on this duration.
            self.hosts.commands[host].process.wait(seconds)

    def _folder(self, host: int):
        return self.hosts.run(host).root.parents[1]

    def _join(self, host: int, address: str) -> None:
        self._start(host, "join", address, "--allow-code", "--workers", str(self._workers))

    def _start(self, host: int, *words: str) -> None:
        variables = {failpoints.VARIABLE: str(self.points[host].folder)}
        if self._is_on_gpus:
            variables |= own_gpus(host, self._workers)
        self.hosts.start(host, *words, env=variables)

    def _wait(self, host: int, condition, what: str) -> None:
        process = self.hosts.commands[host].process
        with contextlib.suppress(TimeoutError, AssertionError):
            until(lambda: condition() or process.poll() is not None, deadline_s=DEADLINE_S, what=what, every_s=0.05)
        assert condition(), f"host {host} has not reached {what}\n{self.hosts.output()}"
