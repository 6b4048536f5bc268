"""The invited runs of `bench scale`, which are observed only through their records, their output and their links."""

from __future__ import annotations

import contextlib
import dataclasses
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.cluster.network import DEFAULT_PORT
from trainingkit.core import toml
from trainingkit.core.records import EvalRecord, EventRecord, Record, StartRecord, StepRecord, read_records
from trainingkit.sync.auto.levels import Level, has_changes, read_changes
from trainingkit_lab.bench.launcher import HUB, PUBLIC_PORT, RECIPE, TRAININGKIT, CommandWrapper, LabLauncher
from trainingkit_lab.bench.suite.scale.job import CONCURRENT_HOSTS, STATE_BYTES, Job
from trainingkit_lab.netlab import Lab

TIMED_STEPS, TIMED_S = 3, 12.0
"""The fewest steps and seconds in a timed window."""
OWNER = 1
"""The fast host that is killed."""


class Reading(NamedTuple):
    """The hub's and this machine's counters at the end of a step."""

    step: StepRecord
    sent_bytes: int
    busy_ticks: int
    ticks: int


@dataclass(frozen=True)
class Machines:
    """What all runs share: the fork server's wrapper, the hosts' environment, their folder, and a time limit."""

    fork: CommandWrapper
    env: Mapping[str, str]
    folder: Path
    limit_s: float

    @contextlib.contextmanager
    def open_run(self, name: str, job: Job, codec: str, steps: int) -> Iterator[ScaleRun]:
        """Yield a run on new emulated hosts, none of which has started."""
        (folder := self.folder / name).mkdir()
        with Lab(dataclasses.replace(job.lab_spec(), disks=folder / "disks")) as lab:
            (lab.disk(0).work / RECIPE).write_text(toml.dump(job.recipe(codec, steps)), encoding="utf-8")
            yield ScaleRun(lab, folder, job, codec, self)


def read_cpu_ticks() -> tuple[int, int]:
    """Return this machine's busy and total CPU time."""
    ticks = list(map(int, Path("/proc/stat").read_text(encoding="ascii").split()[1:9]))
    return sum(ticks) - sum(ticks[3:5]), sum(ticks)


class ObservedRun(LabLauncher):
    """An invited run whose records are read while it trains."""

    def __init__(self, lab: Lab, folder: Path, route: str, env: Mapping[str, str]) -> None:
        super().__init__(lab, folder, folder.name, route, env)
        self._records: list[Record] = []
        self._read_bytes = 0

    @property
    def level(self) -> Level:
        """The latest compression level that "auto" has chosen."""
        decisions = self.run_folder(0).decisions
        return read_changes(decisions)[-1].level if has_changes(decisions) else Level("none")

    def _of_kind(self, kind: type[Any]) -> list[Any]:
        """Return the hub's records of one kind."""
        path = self.run_folder(0).metrics(0)
        with contextlib.suppress(FileNotFoundError):
            if (size := path.stat().st_size) != self._read_bytes:
                self._read_bytes, self._records = size, read_records(path)[0]
        return [record for record in self._records if isinstance(record, kind)]

    def _has_joined(self, host: int) -> bool:
        """Return whether a host has been admitted, or has been told that it is a spare."""
        records = self.lab.disk(host).work.glob("runs/*/metrics/rank-*.jsonl")
        return any(path.stat().st_size for path in records) or "This host is a spare" in self.output(host)


class ScaleRun(ObservedRun):
    """An invited run to which hosts are added. Its methods raise `Hang` if a host fails or the time limit passes."""

    def __init__(self, lab: Lab, folder: Path, job: Job, codec: str, machines: Machines) -> None:
        super().__init__(lab, folder, HUB, machines.env)
        self.job = job
        self.alive = set()
        self._codec, self._machines = codec, machines

    def add_hosts(self, total: int, *train_options: str) -> list[int]:
        """Start hosts until there are `total`, and return the new ones that join."""
        if not self.processes:
            self._start_hub(self._machines.fork([*TRAININGKIT, "train", RECIPE, *train_options, "--invite"]))
        joiners = list(range(len(self.processes), total))
        for host in joiners:
            is_public = host in self.lab.spec.nat and self.job.is_fast(host)
            public = ["--public", f"{self.lab.address(host)}:{PUBLIC_PORT}"] if is_public else []
            self.start(host, self._machines.fork([*TRAININGKIT, "join", *public]), invited=True)
        self.alive = set(self.processes)
        return joiners

    def grow(self, total: int, settling_steps: int) -> dict[str, Any]:
        """Add hosts at once, and time the steps that follow `settling_steps` without a change of members or level."""
        began_s, first_attempts = time.time(), max(1, len(self._of_kind(StartRecord)))
        # An open run starts on one host, whose long steps and copies to many joiners would take minutes.
        is_start = not self.processes and total > CONCURRENT_HOSTS
        together = "--hosts", f"{total}:{len(self.lab.hosts) + 1}", "--set", "membership.start_s=1"
        joiners = self.add_hosts(total, *(together if is_start else ()))
        received: dict[int, int] = {}

        def have_joined() -> bool:
            for host in joiners:
                if host not in received and self._has_joined(host):
                    received[host] = self.lab.counters(host).received_bytes
            return len(received) == len(joiners)

        self.until(have_joined, f"join of all {total} hosts", deadline_s=self._machines.limit_s)
        joined_s, readings = time.time(), list[Reading]()
        window = self.until(
            lambda: self._timed_window(readings, joined_s, settling_steps),
            "steady steps",
            deadline_s=self._machines.limit_s,
        )
        first, last = window[0], window[-1]
        steps, starts = last.step.step - first.step.step, self._of_kind(StartRecord)
        return {
            "hosts": total,
            "added": self.job.weakness(total - 1) or (0 if is_start else len(joiners)),
            "members": starts[-1].world_size,
            "level": dataclasses.asdict(self.level),
            "step_s": (last.step.time_s - first.step.time_s) / steps,
            "cpu": (last.busy_ticks - first.busy_ticks) / max(1, last.ticks - first.ticks),
            "hub_upload_bytes": round((last.sent_bytes - first.sent_bytes) / steps),
            "hub_connections": self._count_hub_connections(),
            "regroupings": len(starts) - first_attempts,
            "join_s": joined_s - began_s,
            "join_per_state": 0.0 if is_start else max(received.values()) / STATE_BYTES,
        }

    def train_to_end(self, kill_step: int | None) -> dict[str, Any]:
        """Train on all hosts from the first step, kill the host `OWNER` after `kill_step`, and return the outcome."""
        hosts, outcome = self.job.hosts, dict[str, Any]()
        self.add_hosts(hosts, *(["--hosts", str(hosts)] if hosts > 1 else []))
        if kill_step is not None:
            sent = []
            for step in (kill_step // 2, kill_step):
                self._wait_for_step(step)
                sent.append([self.lab.counters(host).sent_bytes for host in (OWNER, hosts - 1)])
            self.lab.signal_host(OWNER, signal.SIGKILL)
            self.alive.discard(OWNER)
            owner_bytes, home_bytes = (after - before for before, after in zip(*sent, strict=True))
            outcome = {"level_at_kill": str(self.level), "victim_upload_per_home": owner_bytes / home_bytes}
        loss = self.until(lambda: self._of_kind(EvalRecord), "final loss", deadline_s=self._machines.limit_s)[-1]
        return outcome | {"members": self._of_kind(StartRecord)[-1].world_size, "loss": loss.metrics["loss"]}

    @property
    def level(self) -> Level:
        """The current compression level."""
        return super().level if self._codec == "auto" else Level.from_codec(self._codec)

    def _wait_for_step(self, number: int) -> None:
        self.until(
            lambda: len(self._of_kind(StepRecord)) >= number, f"step {number}", deadline_s=self._machines.limit_s
        )

    def _timed_window(self, readings: list[Reading], since_s: float, settling_steps: int) -> list[Reading]:
        """Extend `readings` if a step has ended. Return those of the steady steps, once there are enough."""
        steps = [step for step in self._of_kind(StepRecord) if step.committed]
        if not steps or (readings and readings[-1].step == steps[-1]):
            return []
        readings.append(Reading(steps[-1], self.lab.counters(0).sent_bytes, *read_cpu_ticks()))
        events = self._of_kind(EventRecord)
        changes = [*self._of_kind(StartRecord), *(each for each in events if each.event == "rung")]
        saved_s = max((each.time_s for each in events if each.event == "snapshot"), default=0.0)  # follows a change
        changed_s = max(since_s, *(change.time_s for change in changes))
        later = [reading for reading in readings if reading.step.time_s > changed_s][settling_steps - 1 :]
        steady = [reading for reading in later if reading.step.time_s > saved_s]
        if not steady or steady[-1].step.time_s - steady[0].step.time_s < TIMED_S:
            return []
        count = steady[-1].step.step - steady[0].step.step
        return steady if count >= TIMED_STEPS and count % self.level.period == 0 else []

    def _count_hub_connections(self) -> int:
        command = ["ss", "-Htn", "state", "established", f"sport = :{DEFAULT_PORT}"]
        process = self.lab.run(0, command, stdout=subprocess.PIPE)
        assert process.stdout is not None
        with process.stdout:
            return len(process.stdout.readlines())
