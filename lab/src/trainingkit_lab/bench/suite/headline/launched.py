"""The case `launch`, which compares `trainingkit launch` with torchrun on scripts that the user provides.

The target is DDP's final validation loss plus 1%. DDP's losses do not depend on the link, so its time on the slow link
is composed of a whole run on the fast link and a few steps on the slow one. One host has the same batch, and is
composed in the same way. The runs with compression are whole.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.result import Result, hash_settings, interval_columns, make_check, make_result
from trainingkit_lab.bench.stats import Interval, first_crossing, mean_interval, total_ratio
from trainingkit_lab.bench.store import Cases, MeasurementStore
from trainingkit_lab.bench.suite.headline import powersgd_script

if TYPE_CHECKING:
    from trainingkit_lab.bench.launcher import CommandWrapper, LabLauncher

CASE = "launch"
DDP = "torchrun"
OURS = "launch"
UNINVITED = "launch without --invite"
POWERSGD = "powersgd"
ALONE = "one host"
FAST = "unshaped"
TOLERANCE = 0.01
EXTRA_LENGTH = 1.5
"""A run that has not reached the target ends after this multiple of DDP's evaluations."""
FAST_STEPS = 30
SLOW_STEPS = 9
DEADLINE_S = 86400.0


class ScriptJob(Section):
    """One table of the `--data` file.

    Args:
        folder: Holds the script and its data, relative to the file. Each host starts with a copy.
        command: The script and its arguments. It should continue for `EXTRA_LENGTH` times `evaluations`.
        alone: Further arguments that give one host the batch of two.
        loss, step: Patterns whose group is a printed validation loss, and each step's duration in `step_unit_s`.
        evaluations: The length of DDP's run.
        codecs: Values of `--codec` to measure besides the default.
    """

    folder: str
    command: str
    share: list[str]
    link: str
    loss: str
    step: str
    evaluations: int
    step_unit_s: float = 1.0
    alone: str = ""
    powersgd_rank: int = 8
    codecs: tuple[str, ...] = ()


class ScriptRun(Section):
    """What the first host has printed. `curve` holds [seconds since the launch, steps, loss] of each evaluation."""

    first_step_s: float
    step_s: list[float]
    curve: list[list[float]]
    codec: str = ""

    @property
    def steady_s(self) -> list[float]:
        """The durations of the steps after the first third."""
        return self.step_s[len(self.step_s) // 3 :]

    def reaches(self, target: float) -> tuple[float, float] | None:
        """Interpolate the seconds and the steps until the loss is at most `target`."""
        seconds = first_crossing([[each[0], each[2]] for each in self.curve], target)
        steps = first_crossing([each[1:] for each in self.curve], target)
        return None if seconds is None or steps is None else (seconds, steps)


def measure(context: Context, data: str | None, rounds: int) -> None:
    """Take the runs that the store lacks. The short runs on the fast link alternate for `rounds` rounds."""
    if data is None:
        advice = "Describe them in a file as in docs/benchmarks/speed.md, and pass it as --data."
        raise ConfigError("The case launch needs scripts.", field="--data", next_step=advice)
    jobs = {name: check(ScriptJob, table) for name, table in toml.read(Path(data)).items()}
    store = context.store

    def measure_once(name: str, key: str, contender: str, link: str, **limits: Any) -> ScriptRun:
        if key not in store.cases[name]:
            context.show(Status(f"{name}: {key}"))
            store.add(name, key, _run(jobs[name], Path(data).parent, contender, link, **limits))
        return store.cases[name][key]

    for name, job in jobs.items():
        store.begin(name, job.model_dump(exclude={"codecs"}), hash_settings(job.command))
        target = _target(measure_once(name, "curve", DDP, FAST, evaluations=job.evaluations))
        measure_once(name, DDP, DDP, job.link, steps=SLOW_STEPS)
        measure_once(name, ALONE, ALONE, FAST, steps=SLOW_STEPS)
        for contender in (OURS, POWERSGD, *(f"{OURS} --codec {codec}" for codec in job.codecs)):
            measure_once(
                name, contender, contender, job.link, evaluations=int(EXTRA_LENGTH * job.evaluations), target=target
            )
    for number in range(rounds):
        for name in jobs:
            for contender in (OURS, DDP, UNINVITED)[:: (-1) ** number]:
                measure_once(name, f"{contender}#{number}", contender, FAST, steps=FAST_STEPS)


def _target(ddp: ScriptRun) -> float:
    return ddp.curve[-1][2] * (1 + TOLERANCE)


def _run(
    job: ScriptJob, root: Path, contender: str, link: str, *, steps: int = 0, evaluations: int = 0, target: float = 0.0
) -> ScriptRun:
    """Run a contender with one core per host, for `steps` steps, or until `evaluations` or the target is reached."""
    from trainingkit_lab.bench.launcher import DIRECT, HUB, Hang, LabLauncher, cpu_share, lab_spec
    from trainingkit_lab.netlab import Lab
    from trainingkit_lab.netlab.spec import DEVICE

    route = DIRECT if contender in (DDP, POWERSGD, ALONE, UNINVITED) else HUB
    environment = os.environ | {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": DEVICE}
    curve: list[list[float]] = []
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        wraps = [stack.enter_context(cpu_share(1, core)) for core in range(2)]
        lab = stack.enter_context(Lab(replace(lab_spec(route, [link] * 2), disks=folder / "disks")))
        launcher = LabLauncher(lab, folder, contender, route, environment)
        for host in lab.hosts:
            shutil.copytree(root / job.folder, lab.disk(host).work, dirs_exist_ok=True)
        launched_s = time.monotonic()
        _start(launcher, job, contender, wraps)

        def is_complete() -> bool:
            output = launcher.output(0)
            if steps:
                return len(re.findall(job.step, output)) >= steps
            for match in list(re.finditer(job.loss, output))[len(curve) :]:
                steps_before = len(re.findall(job.step, output[: match.start()]))
                curve.append([round(time.monotonic() - launched_s, 2), steps_before, float(match[1])])
            return len(curve) >= evaluations or any(each[2] <= target for each in curve)

        try:
            launcher.until(lambda: re.search(job.step, launcher.output(0)), "first step", deadline_s=DEADLINE_S)
            first_step_s = time.monotonic() - launched_s
            launcher.until(is_complete, "end of the measurement", deadline_s=DEADLINE_S)
        except Hang as error:
            raise launcher.failure(0, str(error)) from error
        output = launcher.output(0)
    step_s = [round(float(each) * job.step_unit_s, 5) for each in re.findall(job.step, output)]
    levels = ["", *re.findall(r"(?:Compression|Local steps with) (?:level )?(.*?) from step", output)]
    return ScriptRun(first_step_s=first_step_s, step_s=step_s[-2 * FAST_STEPS :], curve=curve, codec=levels[-1])


def _start(launcher: LabLauncher, job: ScriptJob, contender: str, wraps: Sequence[CommandWrapper]) -> None:
    from trainingkit_lab.bench.launcher import TRAININGKIT

    command = shlex.split(job.command)
    address = launcher.lab.address(0)
    if contender == ALONE:
        launcher.alive = {0}
        launcher.start(0, wraps[0]([sys.executable, "-u", *command, *shlex.split(job.alone)]))
    elif contender == UNINVITED:
        for host, role in enumerate((("--hosts", "2", "--trusted-network"), ("--join", address))):
            launcher.start(host, wraps[host]([*TRAININGKIT, "launch", *role, "--", *command]))
    elif contender in (DDP, POWERSGD):
        if contender == POWERSGD:
            command = [powersgd_script.__file__, str(job.powersgd_rank), *command]
        for host, wrap in enumerate(wraps):
            options = ["--nnodes=2", f"--node-rank={host}", f"--master-addr={address}"]
            launcher.start(host, wrap([sys.executable, "-m", "torch.distributed.run", *options, *command]))
    else:
        shared = [f"--share={path}" for path in job.share]
        launcher.launch_script([*contender.split(maxsplit=2)[1:], *shared, "--", *command], wraps)


def unpack(stored: Result) -> Cases:
    """Extract each script's settings and runs from a stored result."""
    return {
        name: (work, {key: check(ScriptRun, each) for key, each in stored.facts["runs"][name].items()})
        for name, work in stored.facts["launched"].items()
    }


def summarize(store: MeasurementStore) -> Result:
    """Build the result. The time to the target is judged from the launch, and so includes the start-up."""
    checks = []
    rows: list[dict[str, Any]] = []
    notes = [] if store.cases else ["Nothing was measured."]
    for name, runs in store.cases.items():
        if OURS not in runs:
            notes.append(f"The runs of {name} are incomplete.")
            continue
        for contender in (key for key in runs if key != "curve" and "#" not in key):
            speedup, columns = _compare_with_ddp(runs, contender)
            rows.append({"kind": "launch-time", "case": name, "contender": contender} | columns)
            if contender == OURS:
                checks.append(make_check(f"speedup@{name}", speedup, ">= 5", bounds="90 % interval of DDP's steps"))
        for contender in (OURS, UNINVITED):
            if pairs := list(zip(_fast_steps_s(runs, contender), _fast_steps_s(runs, DDP), strict=False)):
                ratio = total_ratio(*zip(*pairs, strict=True))
                about = {"kind": "launch-step", "case": name, "contender": contender}
                rows.append(about | interval_columns(ratio, "value", "value_low", "value_high"))
                checks.append(make_check(f"fast_step@{name},{contender}", ratio, "<= 1.03"))
    raw = {name: {key: each.model_dump() for key, each in runs.items()} for name, runs in store.cases.items()}
    facts = {"launched": store.work, "runs": raw}
    return make_result("headline", command=store.commands(), checks=checks, rows=rows, facts=facts, notes=notes)


def _fast_steps_s(runs: dict[str, ScriptRun], contender: str) -> list[float]:
    return [statistics.median(run.steady_s) for key, run in runs.items() if key.startswith(f"{contender}#")]


def _compose_s(fast: ScriptRun, short: ScriptRun) -> Interval:
    """Return the time to the target with the losses of the `fast` run, and the start-up and steps of a `short` one."""
    fast_s, steps = fast.reaches(_target(fast)) or (0.0, 0.0)
    extra = mean_interval([each - statistics.median(fast.steady_s) for each in short.steady_s])
    base_s = short.first_step_s + fast_s - fast.first_step_s
    return Interval(*(base_s + (steps - 1) * each for each in (extra.value, extra.low, extra.high)))


def _compare_with_ddp(runs: dict[str, ScriptRun], contender: str) -> tuple[Interval, dict[str, Any]]:
    """Return a contender's speedup, which is 0 if it has missed the target, and its row."""
    fast = runs["curve"]
    run = runs[contender]
    whole = run if run.curve else fast
    columns = {
        "codec": run.codec,
        "first_step_s": run.first_step_s,
        "step_s": statistics.median(run.steady_s),
        "fast_step_s": statistics.median(fast.steady_s),
        "best_loss": min(each[2] for each in whole.curve),
        "target": _target(fast),
    }
    if (reached := whole.reaches(_target(fast))) is None:
        return Interval.exact(0.0), columns | dict.fromkeys(("seconds", "steps", "speedup", "training_speedup"))
    seconds = reached[0] if run.curve else _compose_s(fast, run).value
    ddp = _compose_s(fast, runs[DDP])
    speedup = Interval(ddp.value / seconds, ddp.low / seconds, ddp.high / seconds)
    columns["training_speedup"] = (ddp.value - runs[DDP].first_step_s) / (seconds - run.first_step_s)
    return speedup, columns | {"seconds": seconds, "steps": reached[1], "speedup": speedup.value}
