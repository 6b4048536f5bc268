"""The parts of the chaos benchmark. Each runs real training commands, and adds what it sees to the findings."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import json
import math
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.bench.cache import keep, read_kept
from trainingkit.bench.scales import SCALES
from trainingkit.bench.suite.chaos.lab_run import (
    HANG_S,
    RECIPE,
    TRAININGKIT,
    LabRun,
    Wrap,
    goodput,
    open_run,
    usual_step_s,
)
from trainingkit.bench.suite.chaos.settings import (
    BATCH_SIZE,
    CODEC,
    HOSTS,
    LOCAL_CODEC,
    RUN_FOLDER,
    ChaosSettings,
    Findings,
)
from trainingkit.cluster.cpucap import capped
from trainingkit.cluster.machine import cpu_name, describe_versions
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import cache_folder
from trainingkit.core.records import EvalRecord, Record, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import Show, Status

ANY, FIRST, EXCHANGE, RECOVERY = "kill", "kill of the first host", "kill mid-exchange", "kill during a recovery"
KILLS_PER_RUN = 4
"""A run starts with one host more than this. Starting a new run takes less time than four hosts need to rejoin."""
SECOND_KILL_S = (0.02, 0.25)
SENDING_BYTES, SAMPLE_S = 10_000, 0.005
"""A host is in an exchange if it sends this many bytes within this time. Heartbeats are much smaller."""


def plan_kills(count: int, draw: random.Random) -> list[list[str]]:
    """Divide the kills into runs. A full run has each kind once, and no run starts with a kill during a recovery."""
    runs = []
    for done in range(0, count, KILLS_PER_RUN):
        kinds = [FIRST, RECOVERY, EXCHANGE, ANY][: count - done]
        draw.shuffle(kinds)
        runs.append(kinds[1:] + kinds[:1] if kinds[0] == RECOVERY else kinds)
    return runs


def measure_kills(spec: ChaosSettings, findings: Findings, folder: Path, show: Show, *, local: bool) -> None:
    """Run the series of kills with a gradient exchange in every step, or with local steps."""
    series, count, codec = ("local-kills", spec.local_kills, LOCAL_CODEC) if local else ("kills", spec.kills, CODEC)
    draw, recipe = random.Random(f"{spec.seed}/{series}"), spec.recipe(sync={"codec": codec})
    runs = plan_kills(count, draw)
    for number, kinds in enumerate(runs):
        show(Status(series, number / len(runs), text=f"run {number + 1} of {len(runs)}"))
        run_folder = folder / f"{series}-{number}"
        with open_run(spec, findings, run_folder, series, hosts=KILLS_PER_RUN + 1, recipe=recipe) as job:
            job.train(fewest=1)
            for kind, following in zip(kinds, [*kinds[1:], None], strict=True):
                if kind != RECOVERY:
                    _kill(job, findings, draw, kind, twice=following == RECOVERY)
            if len(job.alive) > 1:
                job.stop()
            job.compare_replicas(findings, job.alive)


def sleep_part_of_a_step(job: LabRun, draw: random.Random, steps: int = 1) -> None:
    """Sleep for a random time of at most `steps` steps."""
    before, last = job.history.steps()[-2:]
    time.sleep(draw.random() * steps * (last.time_s - before.time_s))


def _kill(job: LabRun, findings: Findings, draw: random.Random, kind: str, *, twice: bool) -> None:
    """Kill a host, and with `twice` another one while the run recovers. Both then count the whole pause."""
    first = job.first_host()
    victim = first if kind == FIRST else draw.choice(sorted(job.alive - {first}))
    sleep_part_of_a_step(job, draw)
    if kind == EXCHANGE:
        job.until(lambda: _is_sending(job, victim), "exchange")
    faults, killed_s = [kind], job.kill(victim)
    last_s = killed_s
    if twice:
        time.sleep(draw.uniform(*SECOND_KILL_S))
        last_s = job.kill(draw.choice(sorted(job.alive)))
    resumed = job.wait_for_steps(last_s)
    if twice:
        faults.append("kill just after a recovery" if job.history.changed_between(killed_s, last_s) else RECOVERY)
    findings.outcomes += [job.outcome(fault, killed_s, resumed, job.alive) for fault in faults]


def _is_sending(job: LabRun, host: int) -> bool:
    before = job.lab.counters(host).sent_bytes
    time.sleep(SAMPLE_S)
    return job.lab.counters(host).sent_bytes - before >= SENDING_BYTES


FAULTS = "faults"
GRACE_S = 8.0
SHORT_CUT_S = 2.0
FAULTS_SNAPSHOT_EVERY = 8
SMALL_DISK = """
mkdir -p runs && mount -t tmpfs -o size=1g tmpfs runs || exit
await() { until [ -e "$1" ]; do sleep 0.1; done; }
(await fill; cat /dev/zero > runs/filler 2> /dev/null; touch full; await free; rm runs/filler; touch freed) &
exec "$@"
"""
"""Runs a command with its run folder on a small file system, which files in the working folder fill and free."""


def measure_faults(spec: ChaosSettings, findings: Findings, folder: Path, show: Show) -> None:
    """Inject each fault once, and let the run recover before the next."""
    recipe = spec.recipe(membership={"grace_s": GRACE_S}, snapshot={"every": FAULTS_SNAPSHOT_EVERY})
    with open_run(spec, findings, folder / FAULTS, FAULTS, hosts=HOSTS, recipe=recipe) as job:
        faults = {
            "freeze": _freeze,
            "short cut": _short_cut,
            "partition": _partition,
            "join": _join,
            "disk": _fill_disk,
        }
        show(Status(FAULTS, 0.0, text="starting"))
        job.train(fewest=HOSTS - 1)
        for number, (name, fault) in enumerate(faults.items()):
            show(Status(FAULTS, number / len(faults), text=name))
            fault(job, findings)
        job.stop()
        job.compare_replicas(findings, range(HOSTS - 1))  # the last host's file system has ended with its command


def _freeze(job: LabRun, findings: Findings) -> None:
    send = partial(job.lab.signal_host, 1)
    _drop_and_return(job, findings, 1, "freeze", partial(send, signal.SIGSTOP), partial(send, signal.SIGCONT))


def _partition(job: LabRun, findings: Findings) -> None:
    """Cut off the host with rank 0, which must not continue alone."""
    host = job.first_host()
    connect, name = partial(job.lab.set_connected, host), job.lab.name(host)
    before = len(job.history.steps([name]))

    def heal() -> None:
        alone = [step for step in job.history.steps([name])[before:] if step.world_size < HOSTS]
        findings.split_steps = len(alone)
        connect(True)

    _drop_and_return(job, findings, host, "partition", partial(connect, False), heal)


def _drop_and_return(
    job: LabRun, findings: Findings, host: int, fault: str, begin: Callable[[], None], end: Callable[[], None]
) -> None:
    """Silence a host until the others have dropped it, then let it rejoin by itself."""
    others = sorted(job.alive - {host})
    printed, fault_s = len(job.output(others[0])), time.time()
    begin()
    job.alive.discard(host)
    awaited = re.compile(rf"Waiting for .*\b{job.lab.name(host)}\b")
    job.until(lambda: awaited.search(job.output(others[0]), printed), f"message about the {fault}")
    named_s = time.time() - fault_s
    findings.outcomes.append(job.outcome(fault, fault_s, job.wait_for_steps(fault_s), others, named_s=named_s))
    _returns(job, findings, host, f"return after the {fault}", end)


def _returns(job: LabRun, findings: Findings, host: int, fault: str, begin: Callable[[], None]) -> None:
    others, began_s = set(job.alive), time.time()
    begin()
    job.alive.add(host)
    resumed = job.wait_for_steps(began_s)
    findings.outcomes.append(job.outcome(fault, began_s, resumed, others, rejoin_s=resumed.time_s - began_s))


def _short_cut(job: LabRun, findings: Findings) -> None:
    fault_s = time.time()
    job.lab.set_connected(1, False)
    time.sleep(SHORT_CUT_S)
    job.lab.set_connected(1, True)
    resumed = job.wait_for_steps(time.time())
    findings.outcomes.append(job.outcome(f"link cut for {SHORT_CUT_S:g} s", fault_s, resumed, job.alive))


def _join(job: LabRun, findings: Findings) -> None:
    """Replace the last host with one whose disk is empty."""

    def on_small_disk(argv: Sequence[str]) -> list[str]:
        return ["sh", "-c", SMALL_DISK, "sh", *argv]

    host = HOSTS - 1
    killed_s = job.kill(host)
    findings.outcomes.append(job.outcome("kill", killed_s, job.wait_for_steps(killed_s), job.alive))
    job.lab.erase_disk(host)
    _returns(job, findings, host, "join of a new host", partial(job.join, host, through=1, wrap=on_small_disk))


def _fill_disk(job: LabRun, findings: Findings) -> None:
    """Keep the last host's disk full for longer than a snapshot interval."""
    work = job.lab.disk(HOSTS - 1).work
    (work / "fill").touch()
    job.until((work / "full").exists, "full disk")
    full_s = time.time()
    job.wait_for_steps(full_s, FAULTS_SNAPSHOT_EVERY + 3)
    findings.outcomes.append(job.outcome("full disk", full_s, job.steps_together(full_s)[-3], job.alive))
    (work / "free").touch()
    job.until((work / "freed").exists, "free disk")


GOODPUT = "goodput"
PERIOD_S = 60.0
CALM_STEPS = 6
"""Steps before the first kill, and before a killed host is restarted. They give the undisturbed step times."""
CPU_SHARE = 0.95
"""The fraction of the machine that the hosts' CPU limits add up to."""
UNLIMITED = "CPU limits are unavailable, so a starting host takes CPU time from the others and lowers the goodput."


def measure_goodput(spec: ChaosSettings, findings: Findings, folder: Path, show: Show) -> None:
    """Train for `spec.steps` steps with a kill every minute."""
    show(Status(GOODPUT, 0.0, text="starting"))
    with (
        _cpu_limits(findings) as wraps,
        open_run(spec, findings, folder / GOODPUT, GOODPUT, hosts=HOSTS, recipe=finite_recipe(spec)) as job,
    ):
        job.train(fewest=HOSTS - 1, wraps=wraps)
        job.wait_for_steps(0.0, CALM_STEPS)
        kills_s, joins = _kill_every_minute(spec, job, findings, wraps, show)
        steps = job.history.steps()
        usual_s = usual_step_s(steps, joins)
        for begin_s, end_s in find_periods(kills_s, [end_s for _, end_s in joins], steps[-1].time_s):
            of_alive, of_all = goodput(steps, usual_s, begin_s, end_s)
            findings.goodput.append(of_alive)
            findings.of_all_hosts.append(of_all)
        job.compare_replicas(findings, job.alive)
        last = job.history.last_eval
        findings.loss = last.metrics["loss"] if last is not None and last.step == spec.steps else None


def find_periods(kills_s: Sequence[float], rejoined_s: Sequence[float], last_s: float) -> list[tuple[float, float]]:
    """Return the minute after each kill, extended to the end of its rejoin so that no pause is left out.

    Periods that end after the run's last step, at `last_s`, are dropped unless there is no other.
    """
    found = [(begin_s, max(begin_s + PERIOD_S, end_s)) for begin_s, end_s in zip(kills_s, rejoined_s, strict=True)]
    return [period for period in found if period[1] <= last_s] or found[:1]


def _kill_every_minute(
    spec: ChaosSettings, job: LabRun, findings: Findings, wraps: Sequence[Wrap], show: Show
) -> tuple[list[float], list[tuple[float, float]]]:
    """Disturb the run until it ends. Return the times of the kills, and the periods in which a host was joining.

    Such a period includes the step in which the hosts wait for the snapshot that follows the join.
    """
    draw = random.Random(f"{spec.seed}/{GOODPUT}")
    kills_s: list[float] = []
    joins: list[tuple[float, float]] = []

    def steps_left() -> int:
        done = job.history.steps()[-1].number
        show(Status(GOODPUT, done / spec.steps, text=f"step {done} of {spec.steps}, {len(kills_s)} kills"))
        return spec.steps - done

    sleep_part_of_a_step(job, draw)
    while steps_left() > 2 * CALM_STEPS:
        victim = draw.choice(sorted(job.alive))
        kills_s.append(killed_s := job.kill(victim))
        others = set(job.alive)
        findings.outcomes.append(job.outcome("kill", killed_s, job.wait_for_steps(killed_s, CALM_STEPS), others))
        began_s = time.time()
        job.join(victim, through=min(others), wrap=wraps[victim])
        job.alive.add(victim)
        job.until(lambda since_s=began_s: len(job.steps_together(since_s)) > 2 or not steps_left(), "rejoin")
        together = job.steps_together(began_s)
        joins.append((began_s, together[:3][-1].time_s if together else math.inf))
        if len(together) > 2:
            rejoin_s = together[0].time_s - began_s
            findings.outcomes.append(job.outcome("rejoin", began_s, together[0], others, rejoin_s=rejoin_s))
        elif not together:
            job.kill(victim)
        job.until(lambda due_s=killed_s + PERIOD_S: time.time() >= due_s or not steps_left(), "further steps")
    job.until(lambda: not job.running, "end of the run", deadline_s=2 * HANG_S)
    return kills_s, joins


def finite_recipe(spec: ChaosSettings, seed: int = 0) -> dict[str, Any]:
    """Return the recipe of a run that ends with an evaluation after `spec.steps` steps."""
    return spec.recipe(run={"steps": spec.steps, "seed": seed}, eval={"samples": SCALES[spec.scale].eval_samples})


@contextlib.contextmanager
def _cpu_limits(findings: Findings) -> Iterator[list[Wrap]]:
    """Give each host an equal part of the CPU, so that hosts neither slow each other down nor gain from a kill."""
    share = min(1.0, CPU_SHARE * len(os.sched_getaffinity(0)) / HOSTS)
    with contextlib.ExitStack() as stack:
        wraps: list[Wrap] = []
        try:
            for _ in range(HOSTS):
                holder = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE))  # waits for its input
                wraps.append(stack.enter_context(capped(holder.pid, share)).command)
        except ClusterError:
            findings.notes.append(UNLIMITED)
            wraps = [list] * HOSTS
        yield wraps


class SeedLosses(Section):
    """A cache entry."""

    losses: list[float] = Field(description="final validation loss by seed")


def measure_seeds(spec: ChaosSettings, findings: Findings, folder: Path, show: Show) -> None:
    """Train each seed in one process with the global batch of all hosts. Raise ClusterError if one fails."""
    single = {"batch": {"size": HOSTS * BATCH_SIZE}, "snapshot": {"every": 0}}
    recipes = [toml.dump(finite_recipe(spec, seed) | single) for seed in range(spec.seeds)]
    key = hashlib.sha256(json.dumps([recipes, describe_versions(), cpu_name()]).encode()).hexdigest()[:32]
    path = cache_folder("chaos") / f"{key}.json"
    if (cached := read_kept(path, SeedLosses)) is not None:
        findings.notes.append("The undisturbed seeds were taken from the cache.")
    else:
        cached = SeedLosses(losses=_train(recipes, spec.steps, folder, show))
        keep(path, cached.model_dump_json())
    findings.seed_losses = cached.losses


def _train(recipes: list[str], steps: int, folder: Path, show: Show) -> list[float]:
    with contextlib.ExitStack() as stack:
        runs = []
        for seed, recipe in enumerate(recipes):
            (work := folder / f"seed-{seed}").mkdir()
            (work / RECIPE).write_text(recipe, encoding="utf-8")
            with (work / "output.log").open("w") as log:
                process = subprocess.Popen([*TRAININGKIT, "train", RECIPE], cwd=work, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            runs.append((process, work))
        while any(process.poll() is None for process, _ in runs):
            show(Status("loss", min(1.0, len(_records(runs[0][1])) / steps), text=f"{len(runs)} undisturbed seeds"))
            time.sleep(1.0)
    for process, work in runs:
        if process.returncode:
            raise ClusterError(
                "An undisturbed run of the benchmark failed.",
                field="loss",
                found=(work / "output.log").read_text(encoding="utf-8", errors="replace")[-500:],
                next_step="Run it again with --folder, and read the logs there.",
            )
    return [[each.metrics["loss"] for each in _records(work) if isinstance(each, EvalRecord)][-1] for _, work in runs]


def _records(work: Path) -> list[Record]:
    return read_records(RunFolder(work / RUN_FOLDER).metrics(0))[0]


RIVALS_SNAPSHOT_EVERY = 5
RENDEZVOUS = "keep_alive_interval=1,last_call_timeout=3"
"""Shorter than torchrun's defaults of 5 s and 30 s."""


def measure_torchrun(spec: ChaosSettings, findings: Findings, folder: Path, show: Show) -> None:
    """Run `trainingkit train` under torchrun, which restarts all workers from the newest snapshot."""

    def command(job: LabRun, host: int) -> list[str]:
        options = f"--nnodes {HOSTS - 1}:{HOSTS} --nproc-per-node 1 --max-restarts 9 --rdzv-backend c10d --rdzv-id job"
        options += f" --rdzv-endpoint {job.lab.address(0)}:29400 --local-addr {job.lab.address(host)}"
        options += f" --rdzv-conf is_host={int(host == 0)},{RENDEZVOUS}"
        return [sys.executable, "-m", "torch.distributed.run", *options.split(), "-m", "trainingkit", "train", RECIPE]

    _kill_once(spec, findings, folder, show, "torchrun", command, after_steps=RIVALS_SNAPSHOT_EVERY + 2)


def measure_torchft(spec: ChaosSettings, findings: Findings, folder: Path, show: Show) -> None:
    """Train the same model with torchft's manager, if torchft is installed."""

    def command(job: LabRun, host: int) -> list[str]:
        addresses = [job.lab.address(each) for each in job.lab.hosts]
        return [sys.executable, "-m", "trainingkit.bench.suite.chaos.torchft_worker", RECIPE, str(host), *addresses]

    if importlib.util.find_spec("torchft") is None:
        findings.notes.append("torchft was not installed, so it was not measured.")
        return
    _kill_once(spec, findings, folder, show, "torchft", command, after_steps=2)


def _kill_once(
    spec: ChaosSettings,
    findings: Findings,
    folder: Path,
    show: Show,
    series: str,
    command: Callable[[LabRun, int], list[str]],
    *,
    after_steps: int,
) -> None:
    """Kill the last host. Neither rival survives the loss of the first, which serves its rendezvous."""
    show(Status(series))
    own, recipe = Findings(), spec.recipe(snapshot={"every": RIVALS_SNAPSHOT_EVERY})
    with open_run(spec, own, folder / series, series, hosts=HOSTS, recipe=recipe) as job:
        for host in job.lab.hosts:
            job.start(host, command(job, host))
        job.wait_for_steps(0.0, after_steps)
        sleep_part_of_a_step(job, random.Random(f"{spec.seed}/rivals"))
        killed_s = job.kill(HOSTS - 1)
        findings.outcomes.append(job.outcome("kill", killed_s, job.wait_for_steps(killed_s), job.alive))
    findings.notes += [f"A rival failed. {hang}" for hang in own.hangs]
