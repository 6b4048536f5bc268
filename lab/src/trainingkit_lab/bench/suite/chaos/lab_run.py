"""One training run on simulated hosts with separate disks, observed only through its files and its output.

`History` merges the hosts' metric records, and derives pauses, lost steps and goodput from them. All hosts of a lab
share a clock, so their timestamps can be compared.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import math
import shutil
import signal
import statistics
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from trainingkit.core import toml
from trainingkit.core.records import EvalRecord, EventRecord, Record, StartRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ShowStatus
from trainingkit.recovery import newest_good
from trainingkit_lab.bench.launcher import (
    DIRECT,
    HANG_S,
    HUB,
    RECIPE,
    RELAY,
    RUN_FOLDER,
    START_S,
    CommandWrapper,
    Hang,
    LabLauncher,
    lab_spec,
)
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.chaos.settings import (
    BATCH_SIZE,
    HOSTS,
    HUB_LINK,
    OVERNIGHT_PARTS,
    ChaosSettings,
    Findings,
    Outcome,
)
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.whole_snapshots import load_new

USUAL_STEPS = 3
"""The number of steps to wait for after a recovery, to measure the normal step time."""
MEMBERSHIP_EVENTS = ("leave", "join", "regroup")


@dataclass(frozen=True)
class Step:
    """A completed training step. `time_s` is when the first host finished it."""

    attempt: int
    number: int
    time_s: float
    world_size: int


class History:
    """The metric records of one run, by attempt. An attempt lasts until the next membership change or restart."""

    def __init__(self) -> None:
        self._starts: dict[tuple[int, int], StartRecord] = {}
        self._steps: dict[tuple[int, int, int], StepRecord] = {}
        self._changes: dict[tuple[int, int, str], EventRecord] = {}
        self.last_eval: EvalRecord | None = None

    def add(self, rank: int, records: Iterable[Record]) -> None:
        """Add the records of one rank's file. Records that are already known are ignored."""
        for record in records:
            if isinstance(record, StartRecord):
                self._starts[record.attempt, rank] = record
            elif isinstance(record, StepRecord):
                self._steps[record.attempt, record.step, rank] = record
            elif isinstance(record, EventRecord) and record.event in MEMBERSHIP_EVENTS:
                self._changes[record.attempt, rank, record.event] = record
            elif isinstance(record, EvalRecord) and record.step >= (self.last_eval or record).step:
                self.last_eval = record

    def members(self, attempt: int) -> list[str]:
        """Return the hosts of an attempt in rank order, as far as their records are known."""
        return [start.host for (own, _), start in sorted(self._starts.items()) if own == attempt]

    def steps(self, hosts: Collection[str] | None = None) -> list[Step]:
        """Return the steps that any of `hosts` completed, in order. The default is all hosts."""
        steps: dict[tuple[int, int], Step] = {}
        for (attempt, number, rank), record in sorted(self._steps.items(), key=lambda item: item[1].time_s):
            start = self._starts.get((attempt, rank))
            if start is not None and (hosts is None or start.host in hosts):
                steps.setdefault((attempt, number), Step(attempt, number, record.time_s, start.world_size))
        return list(steps.values())

    def pid(self, attempt: int, rank: int) -> int:
        """Return the process ID of a rank on its host."""
        return self._starts[attempt, rank].pid

    def tokens_by_host(self, attempt: int) -> Counter[str]:
        """Return the tokens that each host has processed in an attempt."""
        tokens: Counter[str] = Counter()
        for (own, _, rank), record in self._steps.items():
            if own == attempt:
                tokens[self._starts[attempt, rank].host] += record.tokens
        return tokens

    def leads_after(self, attempt: int, host: str) -> bool:
        """Return whether `host` has completed a step as rank 0 in an attempt later than `attempt`."""
        led = {own for (own, rank), start in self._starts.items() if own > attempt and (rank, start.host) == (0, host)}
        return any(own in led and rank == 0 for own, _, rank in self._steps)

    def changed_between(self, begin_s: float, end_s: float) -> bool:
        """Return whether any rank completed a membership change in this period."""
        return any(begin_s <= change.time_s <= end_s for change in self._changes.values())

    def pause(self, fault_s: float, resumed: Step, hosts: Collection[str]) -> tuple[float, float]:
        """Return how long a fault paused training on `hosts` beyond one step, and the median step time afterwards.

        Args:
            resumed: The first step after the recovery. Its attempt must have at least one further step.
        """
        steps = self.steps(hosts)
        later = [step for step in steps if step.attempt == resumed.attempt and step.number >= resumed.number]
        usual_s = statistics.median_low(after.time_s - before.time_s for before, after in pairwise(later))
        gaps = [
            after.time_s - before.time_s
            for before, after in pairwise(steps)
            if fault_s < after.time_s <= later[0].time_s
        ]
        return max(0.0, max(gaps, default=0.0) - usual_s), usual_s

    def steps_lost(self, fault_s: float, resumed: Step, hosts: Collection[str]) -> int:
        """Count the completed steps that `hosts` had to repeat after a fault."""
        return sum(
            max(0, before.number + 1 - after.number)
            for before, after in pairwise(self.steps(hosts))
            if after.time_s > fault_s and after.attempt <= resumed.attempt
        )

    def digests_equal(self) -> list[bool]:
        """For each membership change that left several ranks, return whether their state hashes were equal."""
        digests: dict[int, dict[int, str]] = {}
        for (attempt, rank, _), change in self._changes.items():
            digests.setdefault(attempt, {})[rank] = change.detail["digest"]
        return [len(set(by_rank.values())) == 1 for by_rank in digests.values() if len(by_rank) > 1]

    def samples_counted(self, batch_size: int) -> list[bool]:
        """For each membership change, return whether the data loader's position matched the samples trained on."""
        steps = sorted(self.steps(), key=lambda step: step.attempt)
        correct = {}
        for (attempt, _, _), change in self._changes.items():
            ranks = {step.number: step.world_size for step in steps if step.attempt < attempt}
            expected = batch_size * sum(count for number, count in ranks.items() if number <= change.step)
            correct[attempt] = correct.get(attempt, True) and change.detail["samples"] == expected
        return list(correct.values())


def usual_step_s(steps: Iterable[Step], disturbed: Collection[tuple[float, float]]) -> dict[int, float]:
    """Return the median step time by world size, omitting steps right after a restart or in a `disturbed` period."""
    gaps: dict[int, list[float]] = {}
    for before, after in pairwise(steps):
        if before.attempt == after.attempt and not any(begin < after.time_s <= end for begin, end in disturbed):
            gaps.setdefault(after.world_size, []).append(after.time_s - before.time_s)
    return {size: statistics.median(seconds) for size, seconds in gaps.items()}


def goodput(steps: Iterable[Step], usual_s: Mapping[int, float], begin_s: float, end_s: float) -> tuple[float, float]:
    """Return the fraction of a period spent on useful steps, relative to the active hosts and to all hosts.

    Each step counts with its fault-free duration from `usual_s`. A step that was repeated counts only once.
    """
    steps = list(steps)
    inside = [step for step in steps if begin_s < step.time_s <= end_s]
    if not inside:
        return 0.0, 0.0
    seconds = inside[-1].time_s - max(step.time_s for step in steps if step.time_s <= begin_s)
    last = {step.number: step for step in steps}
    counted = [step for step in inside if last[step.number] is step]
    most = max(usual_s)
    useful_s = math.fsum(usual_s.get(step.world_size, 0.0) for step in counted)
    return useful_s / seconds, sum(step.world_size for step in counted) / most * usual_s[most] / seconds


class LabRun(LabLauncher):
    """A launcher that also reads the hosts' metric records and injects faults. `findings` receives what it observes."""

    def __init__(self, lab: Lab, folder: Path, series: str, findings: Findings, route: str = DIRECT) -> None:
        super().__init__(lab, folder, series, route)
        self.findings = findings
        self._history = History()
        self._sizes: dict[Path, int] = {}

    @property
    def history(self) -> History:
        """All records written so far."""
        for host in self.lab.hosts:
            for path in self.run_folder(host).metrics_folder.glob("rank-*.jsonl"):
                with contextlib.suppress(FileNotFoundError):
                    if self._sizes.get(path) != (size := path.stat().st_size):
                        self._sizes[path] = size
                        self._history.add(int(path.stem.removeprefix("rank-")), read_records(path)[0])
        return self._history

    def own_history(self, host: int) -> History:
        """Return one host's records only. The merged `history` cannot distinguish the sides of a partition."""
        history = History()
        for path in self.run_folder(host).metrics_folder.glob("rank-*.jsonl"):
            history.add(int(path.stem.removeprefix("rank-")), read_records(path)[0])
        return history

    def train(self, *, fewest: int, wraps: Sequence[CommandWrapper] | None = None) -> None:
        """Launch an elastic run on all hosts, and wait for its first steps."""
        self.launch(f"{fewest}:{len(self.alive)}", wraps)
        self.wait_for_start()

    def wait_for_start(self) -> None:
        """Wait for the first steps of all hosts, or raise `ClusterError`."""
        with self._translate_startup_hang():
            self.wait_for_steps(0.0, deadline_s=START_S)

    def kill(self, host: int) -> float:
        """Kill all processes of a host, and return the time."""
        time_s = time.time()
        self.lab.signal_host(host, signal.SIGKILL)
        self.alive.discard(host)
        return time_s

    def kill_worker(self, host: int, attempt: int, *, rank: int) -> None:
        """Kill one worker of a host, whose launcher keeps running."""
        self.lab.wait([self.lab.run(host, ["sh", "-c", f"kill -9 {self.history.pid(attempt, rank)}"])])

    def ask_to_leave(self, host: int) -> float:
        """Send SIGTERM to a host's command, as a preemption does, and return the time."""
        time_s = time.time()
        self.processes[host].send_signal(signal.SIGTERM)
        self.alive.discard(host)
        return time_s

    def names(self, hosts: Collection[int]) -> list[str]:
        """Return the names of hosts."""
        return [self.lab.name(host) for host in hosts]

    def first_host(self) -> int:
        """Return the running host with the lowest rank."""
        history, by_name = self.history, {self.lab.name(host): host for host in self.alive}
        return next(by_name[name] for name in history.members(history.steps()[-1].attempt) if name in by_name)

    def steps_together(self, since_s: float) -> list[Step]:
        """Return the current attempt's steps since `since_s`, or [] unless all hosts in `alive` are training."""
        steps = self.history.steps(self.names(self.alive))
        if not steps or steps[-1].world_size != len(self.alive):
            return []
        return [step for step in steps if step.time_s > since_s and step.attempt == steps[-1].attempt]

    def wait_for_steps(self, since_s: float, count: int = USUAL_STEPS, *, deadline_s: float = HANG_S) -> Step:
        """Wait until the hosts in `alive` have completed `count` steps after `since_s`, and return the first."""

        def steps() -> list[Step]:
            together = self.steps_together(since_s)
            return together if len(together) >= count else []

        return self.until(steps, f"{count} steps of {len(self.alive)} hosts", deadline_s=deadline_s)[0]

    def record(self, fault: str, fault_s: float, resumed: Step, others: Collection[int], **more: float) -> None:
        """Record the pause and the lost steps that a fault caused on the unaffected hosts, `others`."""
        history, names = self.history, self.names(others)
        pause_s, step_s = history.pause(fault_s, resumed, names)
        lost = history.steps_lost(fault_s, resumed, names)
        self.findings.outcomes.append(Outcome(self._series, fault, resumed.world_size, pause_s, step_s, lost, **more))

    def stop(self) -> None:
        """Ask the run to save and stop, and wait until it has."""
        self.processes[min(self.alive)].send_signal(signal.SIGUSR1)
        self.until(lambda: not self.running, "end of the run")

    def compare_replicas(self, hosts: Collection[int]) -> None:
        """Record whether the ranks' state hashes, data positions and the last snapshots of `hosts` are consistent."""
        self.findings.comparisons += self.history.digests_equal()
        self.findings.sample_counts += self.history.samples_counted(BATCH_SIZE)
        if len(hosts) > 1:
            digests = {model_digest(self.run_folder(host)) for host in hosts}
            self.findings.comparisons.append(len(digests) == 1 and None not in digests)


@contextlib.contextmanager
def open_lab_run(
    spec: LabSpec, recipe: dict[str, Any], folder: Path, series: str, findings: Findings, route: str
) -> Iterator[LabRun]:
    """Yield a run on new emulated hosts, whose disks and logs are in the new `folder`."""
    folder.mkdir()
    with Lab(dataclasses.replace(spec, disks=folder / "disks")) as lab:
        for host in lab.hosts:
            (lab.disk(host).work / RECIPE).write_text(toml.dump(recipe), encoding="utf-8")
        yield LabRun(lab, folder, series, findings, route)


@dataclass(frozen=True)
class Experiment:
    """The state shared by all parts of the chaos benchmark. Each run writes its logs to a subfolder of `folder`."""

    settings: ChaosSettings
    findings: Findings
    folder: Path
    show: ShowStatus
    store: MeasurementStore = dataclasses.field(default_factory=MeasurementStore)

    @contextlib.contextmanager
    def open_run(
        self, series: str, recipe: dict[str, Any], *, hosts: int = HOSTS, name: str = "", route: str = DIRECT
    ) -> Iterator[LabRun]:
        """Yield a run on new emulated hosts. On exit, record any `Hang` and delete the run's snapshots."""
        folder, own = self.folder / (name or series), [self.settings.link] * hosts
        links = {DIRECT: own, HUB: [HUB_LINK, *own[1:]], RELAY: [*own, HUB_LINK]}[route]
        try:
            spec = lab_spec(route, links, delay_s=self.settings.delay_s)
            if series in OVERNIGHT_PARTS:
                spec = lab_spec(route, own, **self.settings.overnight_link)
            with open_lab_run(spec, recipe, folder, series, self.findings, route) as run:
                yield run
        except Hang as error:
            self.findings.hangs.append(f"{series}: {error}")
        finally:
            for snapshots in folder.glob(f"disks/*/work/{RUN_FOLDER}/snapshots"):
                shutil.rmtree(snapshots, ignore_errors=True)


def model_digest(run: RunFolder) -> str | None:
    """Hash the step and the weights of the newest snapshot, or return None if there is none."""
    snapshot, _ = newest_good(run.snapshots)
    if snapshot is None:
        return None
    tensors, _ = load_new(snapshot.path, only="model/")
    digest = hashlib.sha256(str(snapshot.step).encode())
    for name in sorted(tensors):
        digest.update(tensors[name].reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest() if tensors else None
