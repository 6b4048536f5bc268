"""Kill hosts one after another, at seeded random moments."""

from __future__ import annotations

import random
import time
from pathlib import Path

from trainingkit.bench.chaos.job import Job, open_job
from trainingkit.bench.chaos.spec import CODEC, LOCAL_CODEC, ChaosSpec, Findings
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


def measure_kills(spec: ChaosSpec, findings: Findings, folder: Path, show: Show, *, local: bool) -> None:
    """Run the series of kills with a gradient exchange in every step, or with local steps."""
    series, count, codec = ("local-kills", spec.local_kills, LOCAL_CODEC) if local else ("kills", spec.kills, CODEC)
    draw, recipe = random.Random(f"{spec.seed}/{series}"), spec.recipe(sync={"codec": codec})
    runs = plan_kills(count, draw)
    for number, kinds in enumerate(runs):
        show(Status(series, number / len(runs), text=f"run {number + 1} of {len(runs)}"))
        run_folder = folder / f"{series}-{number}"
        with open_job(spec, findings, run_folder, series, hosts=KILLS_PER_RUN + 1, recipe=recipe) as job:
            job.train(fewest=1)
            for kind, following in zip(kinds, [*kinds[1:], None], strict=True):
                if kind != RECOVERY:
                    _kill(job, findings, draw, kind, twice=following == RECOVERY)
            if len(job.alive) > 1:
                job.stop()
            job.compare_replicas(findings, job.alive)


def sleep_part_of_a_step(job: Job, draw: random.Random, steps: int = 1) -> None:
    """Sleep for a random time of at most `steps` steps."""
    before, last = job.history.steps()[-2:]
    time.sleep(draw.random() * steps * (last.time_s - before.time_s))


def _kill(job: Job, findings: Findings, draw: random.Random, kind: str, *, twice: bool) -> None:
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


def _is_sending(job: Job, host: int) -> bool:
    before = job.lab.counters(host).sent_bytes
    time.sleep(SAMPLE_S)
    return job.lab.counters(host).sent_bytes - before >= SENDING_BYTES
