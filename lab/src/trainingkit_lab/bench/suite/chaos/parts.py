"""The scenarios that `bench chaos --parts` selects. Each runs real training commands and adds to the `Findings`."""

from __future__ import annotations

import contextlib
import importlib.util
import math
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.core import toml
from trainingkit.core.errors import ClusterError
from trainingkit.core.files import cache_folder
from trainingkit.core.records import EvalRecord, Record, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit_lab.bench.launcher import HANG_S, RECIPE, RUN_FOLDER, TRAININGKIT, CommandWrapper, cpu_share
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.store import machine_path, stdlib_digest
from trainingkit_lab.bench.suite.chaos import lab_run
from trainingkit_lab.bench.suite.chaos.faults import (
    ANY,
    EXCHANGE,
    FIRST,
    RECOVERY,
    cut_link_briefly,
    disconnect_host,
    freeze_host,
    kill_at_random,
    leave_and_record,
    rejoin_host,
    sleep_part_of_a_step,
)
from trainingkit_lab.bench.suite.chaos.invited import measure_changes, measure_hub, measure_relay
from trainingkit_lab.bench.suite.chaos.lab_run import Experiment, LabRun
from trainingkit_lab.bench.suite.chaos.overnight import PERIOD_S, measure_overnight, overnight_recipe
from trainingkit_lab.bench.suite.chaos.settings import (
    BATCH_SIZE,
    CODEC,
    GRACE_S,
    HOSTS,
    LOCAL_CODEC,
    OVERNIGHT,
    OVERNIGHT_PLAIN,
    ChaosSettings,
    Findings,
)

KILLS_PER_RUN = 4
"""A run starts with one host more than this. Starting a new run takes less time than four hosts need to rejoin."""
SECOND_KILL_S = (0.02, 0.25)

FAULTS_SNAPSHOT_EVERY = 8
SMALL_DISK = """
mkdir -p runs && mount -t tmpfs -o size=1g tmpfs runs || exit
await() { until [ -e "$1" ]; do sleep 0.1; done; }
(await fill; cat /dev/zero > runs/filler 2> /dev/null; touch full; await free; rm runs/filler; touch freed) &
exec "$@"
"""
"""Runs a command with its run folder on a small file system, which files in the working folder fill and free."""

UNDISTURBED_STEPS = 6
"""Steps before the first kill, and before a killed host is restarted. They give the undisturbed step times."""
CPU_SHARE = 0.95
"""The fraction of the machine that the hosts' CPU limits add up to."""
NO_CPU_LIMITS_NOTE = (
    "CPU limits are unavailable, so a starting host takes CPU time from the others and lowers the goodput."
)

RIVALS_SNAPSHOT_EVERY = 5
RENDEZVOUS = "keep_alive_interval=1,last_call_timeout=3"
"""Shorter than torchrun's defaults of 5 s and 30 s."""


def plan_kills(count: int, rng: random.Random) -> list[list[str]]:
    """Spread `count` host kills over training runs, and return each run's kinds of kill. `RECOVERY` is never first."""
    runs = []
    for done in range(0, count, KILLS_PER_RUN):
        kinds = [FIRST, RECOVERY, EXCHANGE, ANY][: count - done]
        rng.shuffle(kinds)
        runs.append(kinds[1:] + kinds[:1] if kinds[0] == RECOVERY else kinds)
    return runs


def measure_kills(experiment: Experiment, *, local: bool) -> None:
    """Kill hosts one by one at random times. `local` selects local steps instead of per-step gradient exchange."""
    settings = experiment.settings
    series, codec = ("local-kills", LOCAL_CODEC) if local else ("kills", CODEC)
    rng, recipe = random.Random(f"{settings.seed}/{series}"), settings.recipe(sync={"codec": codec})
    runs = plan_kills(settings.local_kills if local else settings.kills, rng)
    for number, kinds in enumerate(runs):
        experiment.show(Status(series, number / len(runs), text=f"run {number + 1} of {len(runs)}"))
        with experiment.open_run(series, recipe, hosts=KILLS_PER_RUN + 1, name=f"{series}-{number}") as run:
            run.train(fewest=1)
            for kind, following in zip(kinds, [*kinds[1:], None], strict=True):
                if kind != RECOVERY:
                    _kill_host(run, rng, kind, twice=following == RECOVERY)
            if len(run.alive) > 1:
                run.stop()
            run.compare_replicas(run.alive)


def _kill_host(run: LabRun, rng: random.Random, kind: str, *, twice: bool) -> None:
    """Kill a host, and if `twice` is set, another during the recovery. Record the whole pause for each kill."""
    first = run.first_host()
    victim = first if kind == FIRST else rng.choice(sorted(run.alive - {first}))
    faults, killed_s = [kind], kill_at_random(run, rng, victim, kind)
    last_s = killed_s
    if twice:
        time.sleep(rng.uniform(*SECOND_KILL_S))
        last_s = run.kill(rng.choice(sorted(run.alive)))
    resumed = run.wait_for_steps(last_s)
    if twice:
        faults.append("kill just after a recovery" if run.history.changed_between(killed_s, last_s) else RECOVERY)
    for fault in faults:
        run.record(fault, killed_s, resumed, run.alive)


def measure_leaves(experiment: Experiment) -> None:
    """Send SIGTERM to one host after another, until one is left. The second to leave has rank 0."""
    settings = experiment.settings
    rng, recipe = random.Random(f"{settings.seed}/leaves"), settings.recipe()
    experiment.show(Status("leaves", 0.0, text="starting"))
    with experiment.open_run("leaves", recipe, hosts=HOSTS + 1) as run:
        run.train(fewest=1, wraps=[lambda argv: [*argv, "--set", "membership.on_signal=leave"]] * (HOSTS + 1))
        for number in range(HOSTS):
            experiment.show(Status("leaves", number / HOSTS, text=f"{len(run.alive)} hosts"))
            first = run.first_host()
            leave_and_record(run, rng, first if number == 1 else rng.choice(sorted(run.alive - {first})))
        run.compare_replicas(run.alive)


def measure_faults(experiment: Experiment) -> None:
    """Freeze a host, cut links, replace a host and fill its disk. The run recovers from each fault before the next."""
    recipe = experiment.settings.recipe(membership={"grace_s": GRACE_S}, snapshot={"every": FAULTS_SNAPSHOT_EVERY})
    with experiment.open_run("faults", recipe) as run:
        faults = {
            "freeze": freeze_host,
            "short cut": cut_link_briefly,
            "partition": lambda run: disconnect_host(run, run.first_host()),
            "join": _replace_host,
            "disk": _fill_disk,
        }
        experiment.show(Status("faults", 0.0, text="starting"))
        run.train(fewest=HOSTS - 1)
        for number, (name, fault) in enumerate(faults.items()):
            experiment.show(Status("faults", number / len(faults), text=name))
            fault(run)
        run.stop()
        run.compare_replicas(range(HOSTS - 1))  # the last host's file system has ended with its command


def _replace_host(run: LabRun) -> None:
    """Replace the last host with one whose disk is empty."""

    def on_small_disk(argv: Sequence[str]) -> list[str]:
        return ["sh", "-c", SMALL_DISK, "sh", *argv]

    host = HOSTS - 1
    killed_s = run.kill(host)
    run.record("kill", killed_s, run.wait_for_steps(killed_s), run.alive)
    run.lab.erase_disk(host)
    rejoin_host(run, host, "join of a new host", partial(run.join, host, through=1, wrap=on_small_disk))


def _fill_disk(run: LabRun) -> None:
    """Keep the last host's disk full for longer than a snapshot interval."""
    work = run.lab.disk(HOSTS - 1).work
    (work / "fill").touch()
    run.until((work / "full").exists, "full disk")
    full_s = time.time()
    run.wait_for_steps(full_s, FAULTS_SNAPSHOT_EVERY + 3)
    run.record("full disk", full_s, run.steps_together(full_s)[-3], run.alive)
    (work / "free").touch()
    run.until((work / "freed").exists, "free disk")


def measure_goodput(experiment: Experiment) -> None:
    """Kill and restart one host per minute, and measure the goodput and the final loss."""
    settings, findings = experiment.settings, experiment.findings
    experiment.show(Status("goodput", 0.0, text="starting"))
    with _cpu_limits(findings) as wraps, experiment.open_run("goodput", _fixed_length_recipe(settings)) as run:
        run.train(fewest=HOSTS - 1, wraps=wraps)
        run.wait_for_steps(0.0, UNDISTURBED_STEPS)
        kills_s, joins = _kill_every_minute(experiment, run, wraps)
        steps = run.history.steps()
        usual_s = lab_run.usual_step_s(steps, joins)
        for begin_s, end_s in find_periods(kills_s, [end_s for _, end_s in joins], steps[-1].time_s):
            of_alive, of_all = lab_run.goodput(steps, usual_s, begin_s, end_s)
            findings.goodput.append(of_alive)
            findings.of_all_hosts.append(of_all)
        run.compare_replicas(run.alive)
        last = run.history.last_eval
        findings.loss = last.metrics["loss"] if last is not None and last.step == settings.steps else None


def find_periods(kills_s: Sequence[float], rejoined_s: Sequence[float], last_s: float) -> list[tuple[float, float]]:
    """Return the time windows for goodput: the minute after each kill, extended until that host has rejoined.

    Periods that end after the run's last step, at `last_s`, are dropped unless there is no other.
    """
    periods = [(begin_s, max(begin_s + PERIOD_S, end_s)) for begin_s, end_s in zip(kills_s, rejoined_s, strict=True)]
    return [period for period in periods if period[1] <= last_s] or periods[:1]


def _kill_every_minute(
    experiment: Experiment, run: LabRun, wraps: Sequence[CommandWrapper]
) -> tuple[list[float], list[tuple[float, float]]]:
    """Kill and restart a host every minute. Return the kill times and the periods in which a host was joining.

    Such a period includes the step in which the hosts wait for the snapshot that follows the join.
    """
    settings = experiment.settings
    rng = random.Random(f"{settings.seed}/goodput")
    kills_s: list[float] = []
    joins: list[tuple[float, float]] = []

    def steps_left() -> int:
        done = run.history.steps()[-1].number
        text = f"step {done} of {settings.steps}, {len(kills_s)} kills"
        experiment.show(Status("goodput", done / settings.steps, text=text))
        return settings.steps - done

    sleep_part_of_a_step(run, rng)
    while steps_left() > 2 * UNDISTURBED_STEPS:
        victim = rng.choice(sorted(run.alive))
        kills_s.append(killed_s := run.kill(victim))
        others = set(run.alive)
        run.record("kill", killed_s, run.wait_for_steps(killed_s, UNDISTURBED_STEPS), others)
        began_s = time.time()
        run.join(victim, through=min(others), wrap=wraps[victim])
        run.alive.add(victim)
        run.until(lambda since_s=began_s: len(run.steps_together(since_s)) > 2 or not steps_left(), "rejoin")
        together = run.steps_together(began_s)
        joins.append((began_s, together[:3][-1].time_s if together else math.inf))
        if len(together) > 2:
            rejoin_s = together[0].time_s - began_s
            run.record("rejoin", began_s, together[0], others, rejoin_s=rejoin_s)
        elif not together:
            run.kill(victim)
        run.until(lambda due_s=killed_s + PERIOD_S: time.time() >= due_s or not steps_left(), "further steps")
    run.until(lambda: not run.running, "end of the run", deadline_s=2 * HANG_S)
    return kills_s, joins


def _fixed_length_recipe(settings: ChaosSettings, seed: int = 0) -> dict[str, Any]:
    """Return the recipe of a run that ends with an evaluation after `settings.steps` steps."""
    samples = SCALES[settings.scale].eval_samples
    return settings.recipe(run={"steps": settings.steps, "seed": seed}, eval={"samples": samples})


@contextlib.contextmanager
def _cpu_limits(findings: Findings) -> Iterator[list[CommandWrapper]]:
    """Yield command wrappers that limit each host to an equal CPU share, so that killing one speeds up no other."""
    share = min(1.0, CPU_SHARE * len(os.sched_getaffinity(0)) / HOSTS)
    with contextlib.ExitStack() as stack:
        try:
            wraps: list[CommandWrapper] = [stack.enter_context(cpu_share(share)) for _ in range(HOSTS)]
        except ClusterError:
            findings.notes.append(NO_CPU_LIMITS_NOTE)
            wraps = [list] * HOSTS
        yield wraps


class SeedLosses(Section):
    """The cached final losses of the fault-free runs, by seed."""

    losses: list[float] = Field(description="final validation loss by seed")


def measure_seeds(experiment: Experiment) -> None:
    """Train the fault-free baselines for the final loss, one per seed. Raise ClusterError if one fails.

    Each seed trains in one process with the global batch of all hosts. Timing does not affect them, so they are cached.
    """
    settings, findings = experiment.settings, experiment.findings
    single = {"batch": {"size": HOSTS * BATCH_SIZE}, "snapshot": {"every": 0}}
    recipes = [toml.dump(_fixed_length_recipe(settings, seed) | single) for seed in range(settings.seeds)]
    if (path := machine_path(cache_folder("chaos"), recipes)).exists():
        findings.notes.append("The undisturbed seeds were taken from the cache.")
    findings.seed_losses = experiment.store.get(
        path, SeedLosses, lambda: SeedLosses(losses=_train_seeds(experiment, recipes)), stdlib_digest()
    ).losses


def measure_plain_night(experiment: Experiment) -> None:
    """Train without compression under injected faults, then repeat the recipe in one process without faults."""
    if (loss := measure_overnight(experiment, OVERNIGHT_PLAIN)) is not None:
        recipe = toml.dump(overnight_recipe(experiment, OVERNIGHT_PLAIN))
        experiment.findings.overnight_losses = [loss, *_train_seeds(experiment, [recipe], name="undisturbed")]


def _train_seeds(experiment: Experiment, recipes: list[str], *, name: str = "seed") -> list[float]:
    """Train all recipes concurrently, and return their final validation losses."""
    with contextlib.ExitStack() as stack:
        runs = []
        for seed, recipe in enumerate(recipes):
            (work := experiment.folder / f"{name}-{seed}").mkdir()
            (work / RECIPE).write_text(recipe, encoding="utf-8")
            with (work / "output.log").open("w") as log:
                process = subprocess.Popen([*TRAININGKIT, "train", RECIPE], cwd=work, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            runs.append((process, work))
        while any(process.poll() is None for process, _ in runs):
            done = min(1.0, len(_records(runs[0][1])) / experiment.settings.steps)
            experiment.show(Status("loss", done, text=f"{len(runs)} undisturbed seeds"))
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


def _records(work_dir: Path) -> list[Record]:
    return read_records(RunFolder(work_dir / RUN_FOLDER).metrics(0))[0]


def measure_torchrun(experiment: Experiment) -> None:
    """Run `trainingkit train` under torchrun, which restarts all workers from the newest snapshot."""

    def command(run: LabRun, host: int) -> list[str]:
        options = f"--nnodes {HOSTS - 1}:{HOSTS} --nproc-per-node 1 --max-restarts 9 --rdzv-backend c10d --rdzv-id job"
        options += f" --rdzv-endpoint {run.lab.address(0)}:29400 --local-addr {run.lab.address(host)}"
        options += f" --rdzv-conf is_host={int(host == 0)},{RENDEZVOUS}"
        return [sys.executable, "-m", "torch.distributed.run", *options.split(), "-m", "trainingkit", "train", RECIPE]

    _kill_once(experiment, "torchrun", command, after_steps=RIVALS_SNAPSHOT_EVERY + 2)


def measure_torchft(experiment: Experiment) -> None:
    """Train the same model with torchft's manager, if torchft is installed."""

    def command(run: LabRun, host: int) -> list[str]:
        addresses = [run.lab.address(each) for each in run.lab.hosts]
        return [sys.executable, "-m", "trainingkit_lab.bench.suite.chaos.torchft_worker", RECIPE, str(host), *addresses]

    if importlib.util.find_spec("torchft") is None:
        experiment.findings.notes.append("torchft was not installed, so it was not measured.")
        return
    _kill_once(experiment, "torchft", command, after_steps=2)


def _kill_once(
    experiment: Experiment, series: str, command: Callable[[LabRun, int], list[str]], *, after_steps: int
) -> None:
    """Start a torchrun or torchft job and kill its last host. The first host must survive to serve the rendezvous."""
    experiment.show(Status(series))
    rival, settings = replace(experiment, findings=Findings()), experiment.settings  # A rival's hang fails no check.
    with rival.open_run(series, settings.recipe(snapshot={"every": RIVALS_SNAPSHOT_EVERY})) as run:
        for host in run.lab.hosts:
            run.start(host, command(run, host))
        run.wait_for_steps(0.0, after_steps)
        sleep_part_of_a_step(run, random.Random(f"{settings.seed}/rivals"))
        killed_s = run.kill(HOSTS - 1)
        run.record("kill", killed_s, run.wait_for_steps(killed_s), run.alive)
    experiment.findings.outcomes.extend(rival.findings.outcomes)
    experiment.findings.notes.extend(f"A rival failed. {hang}" for hang in rival.findings.hangs)


MEASURE: dict[str, Callable[[Experiment], object]] = {
    "kills": partial(measure_kills, local=False),
    "local-kills": partial(measure_kills, local=True),
    "leaves": measure_leaves,
    "faults": measure_faults,
    "goodput": measure_goodput,
    "loss": measure_seeds,
    "torchrun": measure_torchrun,
    "torchft": measure_torchft,
    "tunnel-changes": measure_changes,
    "tunnel": measure_hub,
    "relay": measure_relay,
    OVERNIGHT: partial(measure_overnight, series=OVERNIGHT),
    OVERNIGHT_PLAIN: measure_plain_night,
}
"""The function of each part."""
