"""Kill one host per minute and restart it, and measure the goodput and the final loss."""

from __future__ import annotations

import contextlib
import math
import os
import random
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from trainingkit.bench.chaos.history import goodput, usual_step_s
from trainingkit.bench.chaos.job import HANG_S, Job, Wrap, open_job
from trainingkit.bench.chaos.kills import sleep_part_of_a_step
from trainingkit.bench.chaos.spec import HOSTS, ChaosSpec, Findings
from trainingkit.bench.scales import SCALES
from trainingkit.cluster.cpucap import capped
from trainingkit.core.errors import ClusterError
from trainingkit.core.status import Show, Status

SERIES = "goodput"
PERIOD_S = 60.0
CALM_STEPS = 6
"""Steps before the first kill, and before a killed host is restarted. They give the undisturbed step times."""
CPU_SHARE = 0.95
"""The fraction of the machine that the hosts' CPU limits add up to."""
UNLIMITED = "CPU limits are unavailable, so a starting host takes CPU time from the others and lowers the goodput."


def measure_goodput(spec: ChaosSpec, findings: Findings, folder: Path, show: Show) -> None:
    """Train for `spec.steps` steps with a kill every minute."""
    show(Status(SERIES, 0.0, text="starting"))
    with (
        _cpu_limits(findings) as wraps,
        open_job(spec, findings, folder / SERIES, SERIES, hosts=HOSTS, recipe=finite_recipe(spec)) as job,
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
    spec: ChaosSpec, job: Job, findings: Findings, wraps: Sequence[Wrap], show: Show
) -> tuple[list[float], list[tuple[float, float]]]:
    """Disturb the run until it ends. Return the times of the kills, and the periods in which a host was joining.

    Such a period includes the step in which the hosts wait for the snapshot that follows the join.
    """
    draw = random.Random(f"{spec.seed}/{SERIES}")
    kills_s: list[float] = []
    joins: list[tuple[float, float]] = []

    def steps_left() -> int:
        done = job.history.steps()[-1].number
        show(Status(SERIES, done / spec.steps, text=f"step {done} of {spec.steps}, {len(kills_s)} kills"))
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


def finite_recipe(spec: ChaosSpec, seed: int = 0) -> dict[str, Any]:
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
