"""The overnight scenarios of `bench chaos`, in which a run must finish unattended despite a random fault per minute.

The benchmark acts only as a service manager: it repeats the command of a host whose processes it has ended. The hosts
sleep for each sample as if they waited for a GPU, so that three of them do not compete for this machine's CPU.

Faults slow a run down unpredictably. To make a fixed number of steps last for the given duration, that sleep is scaled
between a recovery and the next fault. Pauses are measured only at the nominal speed.
"""

from __future__ import annotations

import contextlib
import json
import math
import random
import re
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from torch import nn

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.files import write_atomic
from trainingkit.core.status import Status
from trainingkit.models.kinds.llama import LlamaSection
from trainingkit_lab.bench.launcher import HANG_S, HUB, START_S, Hang
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.suite.chaos.lab_run import (
    USUAL_STEPS,
    Experiment,
    LabRun,
    Step,
    model_digest,
)
from trainingkit_lab.bench.suite.chaos.settings import HOSTS, KILL, LEAVE, OVERNIGHT_PLAIN, SILENCE, Outcome

PERIOD_S = 60.0
SCALE = SCALES["tiny"]
GLOBAL_BATCH, SAMPLE_S = 12, 0.1
MEAN_STEP_S, MEAN_PLAIN_STEP_S = 0.85, 1.7
"""The expected time per step including pauses, with and without compression. It sets the number of steps."""
MIN_PACE, MAX_PACE = 0.25, 4.0
SETTLE_S = 5.0
"""The time at the nominal speed before each mishap."""
BRIEF_CUT_S = 3.0
NEW_DISK, RESET, BRIEF_CUT = f"{KILL} and new disk", "connections reset", "brief link cut"
FREEZE, PARTITION, POWER_LOSS = (f"{SILENCE} ({cause})" for cause in ("freeze", "link cut", "power loss"))
MISHAPS = (KILL, KILL, KILL, NEW_DISK, FREEZE, PARTITION, POWER_LOSS, LEAVE, RESET, BRIEF_CUT)
NOT_SPARE = re.compile(r"^step +\d+/|spare is needed now|workers load the model")
OUTPUT_TAIL = 20_000


def paced_model(info: DataInfo, pace_file: str = "") -> nn.Module:
    """Build the decoder. In training, it sleeps for `SAMPLE_S` per sample, times the number in `pace_file`."""

    def sleep(module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if module.training and pace_file:
            time.sleep(len(inputs[0]) * SAMPLE_S * float(Path(pace_file).read_text(encoding="utf-8")))

    model = LlamaSection(**{key: value for key, value in SCALE.model.items() if key != "kind"}).build(info)
    model.get_submodule("model.embed_tokens").register_forward_pre_hook(sleep)
    return model


def overnight_recipe(experiment: Experiment, series: str, pace_file: str = "") -> dict[str, Any]:
    """Return the recipe of an overnight run. It uses the default codec, or none for `OVERNIGHT_PLAIN`."""
    settings, is_plain = experiment.settings, series == OVERNIGHT_PLAIN
    steps = math.ceil(settings.duration * PERIOD_S / (MEAN_PLAIN_STEP_S if is_plain else MEAN_STEP_S))
    shared = settings.recipe(
        run={"steps": steps}, data={"seq_len": SCALE.seq_len}, eval={"samples": SCALE.eval_samples}
    )
    return shared | {
        "model": {"kind": "python", "ref": f"{__name__}:paced_model", "args": {"pace_file": pace_file}},
        "batch": {"global": GLOBAL_BATCH},
        "precision": {"compute": "fp32"},
        "sync": {"codec": "none"} if is_plain else {},
    }


def plan_mishaps(count: int, rng: random.Random) -> list[tuple[str, int]]:
    """Draw `count` (fault, host) pairs from repeated shuffles of `MISHAPS`. Host 0 never loses its disk."""
    kinds = [kind for _ in range(0, count, len(MISHAPS)) for kind in rng.sample(MISHAPS, len(MISHAPS))]
    return [(kind, rng.randrange(int(kind == NEW_DISK), HOSTS)) for kind in kinds[:count]]


def is_spare(output: str, name: str) -> bool:
    """Return whether the latest news in a host's output is that it waits as a spare."""
    became_spare = re.compile(rf"(This host|\b{re.escape(name)}\b.*) is a spare")
    for line in reversed(output[-OUTPUT_TAIL:].splitlines()):
        if became_spare.search(line):
            return True
        if NOT_SPARE.search(line):
            return False
    return False


def longest_pause(steps: Sequence[Step], begin_s: float, end_s: float) -> tuple[float, float]:
    """Return a host's longest pause beyond the normal step time in a time window, and that normal step time.

    The normal step time is the median since `begin_s` with the same hosts, or the minimum if there are too few steps.
    An interrupted step may be recorded during a recovery, so the pause of a membership change includes the preceding
    gap between steps.
    """
    gaps = [(before, after) for before, after in pairwise(steps) if after.time_s > begin_s]
    samples: dict[int, list[float]] = {}
    for before, after in gaps:
        if before.attempt == after.attempt:
            samples.setdefault(after.attempt, []).append(after.time_s - before.time_s)
    usual = {attempt: statistics.median_low(each) for attempt, each in samples.items() if len(each) >= USUAL_STEPS}
    pauses, pause_s = [], 0.0
    for before, after in (gap for gap in gaps if gap[1].time_s <= end_s):
        step_s = usual.get(after.attempt, min(usual.values()))
        earlier_s = 0.0 if before.attempt == after.attempt else pause_s
        pause_s = earlier_s + max(0.0, after.time_s - before.time_s - step_s)
        pauses.append((pause_s, step_s))
    return max(pauses)


class StepLog:
    """Reads the steps that one host has computed, including those that it later discarded to rejoin the others.

    Branches reuse attempt numbers, so the attempts of these steps count this host's memberships instead.
    """

    def __init__(self, metrics_folder: Path, host: str) -> None:
        self._folder = metrics_folder
        self._host = host
        self._read: dict[Path, tuple[bytes, dict[str, Any]]] = {}
        self._attempts: dict[float, int] = {}
        self._steps: dict[float, Step] = {}

    def read(self) -> list[Step]:
        """Return all steps so far in the order of time. Only new lines are parsed, as this is polled."""
        for path in self._folder.glob("rank-*.jsonl"):
            with contextlib.suppress(FileNotFoundError):
                self._parse(path, path.read_bytes().rpartition(b"\n")[0])
        return [self._steps[time_s] for time_s in sorted(self._steps)]

    def _parse(self, path: Path, text: bytes) -> None:
        known, start = self._read.get(path, (b"", {}))
        for line in text.removeprefix(known).splitlines():
            with contextlib.suppress(ValueError):  # a kill may cut a line short
                row = json.loads(line)
                if row["kind"] == "start":
                    start = row
                elif row["kind"] == "step" and (start.get("host"), start.get("attempt")) == (
                    self._host,
                    row["attempt"],
                ):
                    attempt = self._attempts.setdefault(start["time_s"], len(self._attempts))
                    self._steps[row["time_s"]] = Step(attempt, row["step"], row["time_s"], start["world_size"])
        self._read[path] = text, start


class Night:
    """Injects faults into an overnight run of `total_steps` steps, and records how long each pauses training."""

    def __init__(self, run: LabRun, series: str, total_steps: int, pace_file: Path) -> None:
        self._run = run
        self._series = series
        self._total_steps = total_steps
        self._pace_file = pace_file
        self._ended_output = dict.fromkeys(run.lab.hosts, 0)
        self._logs = {host: StepLog(run.run_folder(host).metrics_folder, run.lab.name(host)) for host in run.lab.hosts}

    @property
    def step(self) -> int:
        """The highest step that any host has completed."""
        return max((step.number for log in self._logs.values() for step in log.read()[-1:]), default=0)

    @property
    def is_over(self) -> bool:
        """Whether any host has completed the last step."""
        return self.step >= self._total_steps

    def set_pace(self, factor: float) -> None:
        """Scale the time that all hosts sleep for each sample."""
        write_atomic(self._pace_file, str(min(MAX_PACE, max(MIN_PACE, factor))))

    def wait_until(self, due_s: float, began_s: float, duration_s: float) -> None:
        """Wait until `due_s`, adjusting the training speed so that the whole run takes `duration_s`."""
        while (now := time.time()) < due_s and not self.is_over:
            ahead_s = self.step / self._total_steps * duration_s - (now - began_s)
            self.set_pace(1 + 3 * ahead_s / PERIOD_S if now < due_s - SETTLE_S else 1)
            time.sleep(min(1.0, due_s - now))
        self.set_pace(1)

    def wait_for_steps(self, since_s: float, *, deadline_s: float = HANG_S) -> dict[int, Step]:
        """Wait until all live hosts but the spares are training, and return the first step of each one's membership.

        The result is empty if the run finishes first.
        """

        def first_steps() -> dict[int, Step]:
            hosts = self._run.alive - self._find_spares()
            first = {}
            for host in hosts:
                steps = [step for step in self._logs[host].read() if step.time_s > since_s]
                steps = [step for step in steps if step.attempt == steps[-1].attempt]
                if len(steps) > USUAL_STEPS and (steps[0].world_size == HOSTS) == (len(hosts) == HOSTS):
                    first[host] = steps[0]
            return first if len(first) == len(hosts) else {}

        description = f"steps on {', '.join(self._run.names(sorted(self._run.alive)))}"
        result = self._run.until(lambda: first_steps() or self.is_over, description, deadline_s=deadline_s)
        return result if isinstance(result, dict) else {}

    def cause(self, kind: str, host: int) -> None:
        """Inject a fault on `host`, repair it once the others have resumed, and wait for the host to rejoin."""
        run, name, fault_s = self._run, self._run.lab.name(host), time.time()
        spares = self._find_spares()  # The time that a spare has been waiting is no pause of the run.
        others = run.alive - {host} - spares or run.alive - {host}
        repairs = self._inject_fault(kind, host)
        if repairs:
            run.alive.discard(host)
        resumed = self.wait_for_steps(time.time())
        if host in spares:
            run.findings.notes.append(f"The {kind} of {name} has no pause, because that host was a spare.")
        else:
            self._add_pause(f"{kind} of {name}", fault_s, resumed, others & resumed.keys(), is_join=False)
        if kind in (KILL, NEW_DISK, POWER_LOSS, LEAVE):  # The new command is no spare until it says so.
            self._ended_output[host] = len(run.output(host))
        if repairs:
            returned_s = time.time()
            for repair in repairs:
                repair()
            run.alive.add(host)
            resumed = self.wait_for_steps(returned_s)
            if host in resumed:
                self._add_pause(f"return of {name}", returned_s, resumed, resumed.keys(), is_join=True)

    def _find_spares(self) -> set[int]:
        """Return the hosts that wait as spares, as a host may if the sleeps grow just after it has joined."""
        run = self._run
        return {
            host for host in run.alive if is_spare(run.output(host)[self._ended_output[host] :], run.lab.name(host))
        }

    def _inject_fault(self, kind: str, host: int) -> list[Callable[[], object]]:
        """Inject a fault, and return the functions that repair it."""
        run, lab = self._run, self._run.lab
        repairs: list[Callable[[], object]] = []
        if kind in (PARTITION, POWER_LOSS, BRIEF_CUT):
            lab.set_connected(host, False)
            repairs.append(partial(lab.set_connected, host, True))
        if kind in (KILL, NEW_DISK, POWER_LOSS):
            run.kill(host)
            repairs += [partial(lab.erase_disk, host)] if kind == NEW_DISK else []
            repairs.append(partial(run.repeat_command, host))
        elif kind == LEAVE:
            run.ask_to_leave(host)
            repairs.append(partial(run.repeat_command, host))
        elif kind == FREEZE:
            lab.signal_host(host, signal.SIGSTOP)
            repairs.append(partial(lab.signal_host, host, signal.SIGCONT))
        elif kind == RESET:
            for peer in run.alive - {host}:
                lab.run(host, ["ss", "-K", "-t", "dst", lab.address(peer)], stdout=subprocess.DEVNULL).wait(HANG_S)
        elif kind == BRIEF_CUT:
            time.sleep(BRIEF_CUT_S)
            repairs.pop()()
        return repairs

    def _add_pause(
        self, fault: str, begin_s: float, resumed: dict[int, Step], hosts: Collection[int], *, is_join: bool
    ) -> None:
        """Record how long a fault paused training: the longest pause among `hosts`, or the shortest for a join."""
        if not (resumed and hosts):
            return
        logs = {host: self._logs[host].read() for host in hosts}
        pauses = {host: longest_pause(steps, begin_s, resumed[host].time_s) for host, steps in logs.items()}
        host = (min if is_join else max)(pauses, key=pauses.__getitem__)
        lost = sum(max(0, a.number + 1 - b.number) for a, b in pairwise(logs[host]) if b.time_s > begin_s)
        rejoin_s = resumed[host].time_s - begin_s if is_join else None
        outcome = Outcome(self._series, fault, resumed[host].world_size, *pauses[host], lost, rejoin_s=rejoin_s)
        self._run.findings.outcomes.append(outcome)


def measure_overnight(experiment: Experiment, series: str) -> float | None:
    """Train with one fault per minute, and return the final validation loss, or None if the run did not finish."""
    settings, findings, pace_file = experiment.settings, experiment.findings, experiment.folder / f"{series}.pace"
    recipe, rng = overnight_recipe(experiment, series, str(pace_file)), random.Random(f"{settings.seed}/{series}")
    total_steps, duration_s = recipe["run"]["steps"], settings.duration * PERIOD_S
    findings.mishaps[series] = findings.finished_hosts[series] = 0
    experiment.show(Status(series, 0.0, text="starting"))
    with experiment.open_run(series, recipe, route=HUB) as run:
        night = Night(run, series, total_steps, pace_file)
        night.set_pace(1)
        run.launch("", [list, *[lambda argv: [*argv, "--allow-code"]] * (HOSTS - 1)])
        night.wait_for_steps(0.0, deadline_s=START_S)
        began_s = time.time()
        for minute, (kind, host) in enumerate(plan_mishaps(settings.duration, rng)):
            night.wait_until(began_s + minute * PERIOD_S + rng.random(), began_s, duration_s)
            if night.is_over:
                break
            text = f"{kind} of {run.lab.name(host)} after step {night.step} of {total_steps}"
            experiment.show(Status(series, minute / settings.duration, text=text))
            try:
                night.cause(kind, host)
            except Hang as error:
                raise Hang(f"{text}: {error}") from error
            findings.mishaps[series] += 1
        night.wait_until(began_s + duration_s, began_s, duration_s)
        night.set_pace(MIN_PACE)
        while run.running:
            run.until(lambda step=night.step: night.step > step or not run.running, "end of the run")
        findings.finished_hosts[series] = run.exit_codes().count(0)
        digests = {model_digest(run.run_folder(host)) for host in run.alive}
        findings.comparisons.append(len(digests) == 1 and None not in digests)
        last = run.history.last_eval
        return last.metrics["loss"] if last is not None and last.step == total_steps else None
    return None
