"""One training run on simulated hosts with separate disks, observed only through its files and its output."""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

import torch

from trainingkit.bench.chaos.history import History, Step
from trainingkit.bench.chaos.spec import BATCH_SIZE, RUN_FOLDER, ChaosSpec, Findings, Outcome
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError
from trainingkit.core.records import read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.netlab import HostProcess, Lab, LabSpec
from trainingkit.recovery import load_new, newest_good

T = TypeVar("T")
Wrap = Callable[[Sequence[str]], Sequence[str]]

TRAININGKIT = (sys.executable, "-m", "trainingkit")
RECIPE = "recipe.toml"
START_S = 240.0
HANG_S = 120.0
"""A run hangs if it has not recovered after this time."""
POLL_S = 0.05
USUAL_STEPS = 3
"""Steps after a recovery that are awaited to learn the usual step time."""


class Hang(Exception):
    """The run stopped making progress."""


class Job:
    """Starts commands on the hosts of a lab and follows their records.

    Attributes:
        alive: The hosts that should be training.
    """

    def __init__(self, lab: Lab, folder: Path, series: str) -> None:
        self.lab = lab
        self.alive = set(lab.hosts)
        self._folder = folder
        self._series = series
        self._history = History()
        self._processes: dict[int, HostProcess] = {}
        self._sizes: dict[Path, int] = {}

    @property
    def history(self) -> History:
        """All records written so far."""
        for host in self.lab.hosts:
            for path in self.run(host).metrics_folder.glob("rank-*.jsonl"):
                with contextlib.suppress(FileNotFoundError):
                    if self._sizes.get(path) != (size := path.stat().st_size):
                        self._sizes[path] = size
                        self._history.add(int(path.stem.removeprefix("rank-")), read_records(path)[0])
        return self._history

    @property
    def running(self) -> bool:
        """Whether the command of any host in `alive` is still running."""
        return any(self._processes[host].poll() is None for host in self.alive)

    def run(self, host: int) -> RunFolder:
        """Return a host's run folder."""
        return RunFolder(self.lab.disk(host).work / RUN_FOLDER)

    def output(self, host: int) -> str:
        """Return what a host's commands have printed."""
        return (self._folder / f"host-{host}.log").read_text(encoding="utf-8", errors="replace")

    def start(self, host: int, argv: Sequence[str]) -> None:
        """Start a host's command."""
        with (self._folder / f"host-{host}.log").open("a") as log:
            self._processes[host] = self.lab.run(host, argv, stdout=log, stderr=log)

    def train(self, *, fewest: int, wraps: Sequence[Wrap] | None = None) -> None:
        """Start `train` on the first host and `join` on the others, each inside its entry of `wraps`."""
        hosts = self.lab.spec.hosts
        wraps = wraps or [list] * hosts
        self.start(0, wraps[0]([*TRAININGKIT, "train", RECIPE, "--hosts", f"{fewest}:{hosts}"]))
        for host in range(1, hosts):
            self.join(host, through=0, wrap=wraps[host])
        self.wait_for_start()

    def join(self, host: int, *, through: int, wrap: Wrap = list) -> None:
        """Start `join` on a host, with the address of the host `through`."""
        self.start(host, wrap([*TRAININGKIT, "join", self.lab.address(through), "--folder", RUN_FOLDER]))

    def wait_for_start(self, steps: int = USUAL_STEPS) -> None:
        """Wait for the first steps of all hosts. Raise ClusterError if there are none."""
        try:
            self.wait_for_steps(0.0, steps, deadline_s=START_S)
        except Hang as error:
            raise ClusterError(
                "A run of the benchmark did not start.",
                field=self._series,
                found=str(error),
                next_step="Run it again with --folder, and read the hosts' logs there.",
            ) from error

    def kill(self, host: int) -> float:
        """Kill all processes of a host, and return the time."""
        time_s = time.time()
        self.lab.signal_host(host, signal.SIGKILL)
        self.alive.discard(host)
        return time_s

    def names(self, hosts: Collection[int]) -> list[str]:
        """Return the names of hosts."""
        return [self.lab.name(host) for host in hosts]

    def first_host(self) -> int:
        """Return the living host that has rank 0."""
        history, by_name = self.history, {self.lab.name(host): host for host in self.alive}
        return next(by_name[name] for name in history.members(history.steps()[-1].attempt) if name in by_name)

    def until(self, condition: Callable[[], T], what: str, *, deadline_s: float = HANG_S) -> T:
        """Return the first true value of `condition`. Raise `Hang` at the deadline, or if all commands have ended."""
        end_s = time.monotonic() + deadline_s
        while True:
            running = self.running
            if value := condition():
                return value
            if not running or time.monotonic() > end_s:
                lines = self.output(min(self.alive)).replace(str(self._folder), "").strip().splitlines()[-3:]
                why = f"within {deadline_s:.0f} s" if running else "before the commands ended"
                raise Hang(f"no {what} {why}; last output: {' '.join(lines)}")
            time.sleep(POLL_S)

    def steps_together(self, since_s: float) -> list[Step]:
        """Return the steps after `since_s` of the latest attempt, if it has as many ranks as hosts are alive."""
        steps = self.history.steps(self.names(self.alive))
        if not steps or steps[-1].world_size != len(self.alive):
            return []
        return [step for step in steps if step.time_s > since_s and step.attempt == steps[-1].attempt]

    def wait_for_steps(self, since_s: float, count: int = USUAL_STEPS, *, deadline_s: float = HANG_S) -> Step:
        """Wait until the hosts in `alive` have completed `count` steps after `since_s`, and return the first."""

        def steps() -> list[Step]:
            found = self.steps_together(since_s)
            return found if len(found) >= count else []

        return self.until(steps, f"{count} steps of {len(self.alive)} hosts", deadline_s=deadline_s)[0]

    def outcome(self, fault: str, fault_s: float, resumed: Step, others: Collection[int], **more: float) -> Outcome:
        """Describe the effect of a fault on the hosts `others`."""
        history, names = self.history, self.names(others)
        pause_s, step_s = history.pause(fault_s, resumed, names)
        lost = history.steps_lost(fault_s, resumed, names)
        return Outcome(self._series, fault, resumed.world_size, pause_s, step_s, lost, **more)

    def stop(self) -> None:
        """Ask the run to save and stop, and wait until it has."""
        self._processes[min(self.alive)].send_signal(signal.SIGTERM)
        self.until(lambda: not self.running, "end of the run")

    def compare_replicas(self, findings: Findings, hosts: Collection[int] = ()) -> None:
        """Check the states and data positions that the ranks reported, and the last snapshots of `hosts`."""
        findings.comparisons += self.history.digests_equal()
        findings.sample_counts += self.history.samples_counted(BATCH_SIZE)
        if len(hosts) > 1:
            digests = {_model_digest(self.run(host)) for host in hosts}
            findings.comparisons.append(len(digests) == 1 and None not in digests)


@contextlib.contextmanager
def open_job(
    spec: ChaosSpec, findings: Findings, folder: Path, series: str, *, hosts: int, recipe: dict[str, Any]
) -> Iterator[Job]:
    """Create a lab whose disks hold the recipe. A `Hang` in the block is recorded, and snapshots are deleted."""
    folder.mkdir()
    try:
        with Lab(LabSpec(hosts=hosts, link=spec.link, disks=folder / "disks")) as lab:
            for host in lab.hosts:
                (lab.disk(host).work / RECIPE).write_text(toml.dump(recipe), encoding="utf-8")
            yield Job(lab, folder, series)
    except Hang as error:
        findings.hangs.append(f"{series}: {error}")
    finally:
        for snapshots in folder.glob(f"disks/*/work/{RUN_FOLDER}/snapshots"):
            shutil.rmtree(snapshots, ignore_errors=True)


def _model_digest(run: RunFolder) -> str | None:
    """Hash the step and the weights of the newest snapshot, or return None if there is none."""
    found, _ = newest_good(run.snapshots)
    if found is None:
        return None
    tensors, _ = load_new(found.path, only="model/")
    digest = hashlib.sha256(str(found.step).encode())
    for name in sorted(tensors):
        digest.update(tensors[name].reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest() if tensors else None
