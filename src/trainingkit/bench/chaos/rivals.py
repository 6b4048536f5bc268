"""Kill one of three hosts under a torchrun restart and under torchft."""

from __future__ import annotations

import importlib.util
import random
import sys
from collections.abc import Callable
from pathlib import Path

from trainingkit.bench.chaos.job import RECIPE, Job, open_job
from trainingkit.bench.chaos.kills import sleep_part_of_a_step
from trainingkit.bench.chaos.spec import HOSTS, ChaosSpec, Findings
from trainingkit.core.status import Show, Status

SNAPSHOT_EVERY = 5
RENDEZVOUS = "keep_alive_interval=1,last_call_timeout=3"
"""Shorter than torchrun's defaults of 5 s and 30 s."""


def measure_torchrun(spec: ChaosSpec, findings: Findings, folder: Path, show: Show) -> None:
    """Run `trainingkit train` under torchrun, which restarts all workers from the newest snapshot."""

    def command(job: Job, host: int) -> list[str]:
        options = f"--nnodes {HOSTS - 1}:{HOSTS} --nproc-per-node 1 --max-restarts 9 --rdzv-backend c10d --rdzv-id job"
        options += f" --rdzv-endpoint {job.lab.address(0)}:29400 --local-addr {job.lab.address(host)}"
        options += f" --rdzv-conf is_host={int(host == 0)},{RENDEZVOUS}"
        return [sys.executable, "-m", "torch.distributed.run", *options.split(), "-m", "trainingkit", "train", RECIPE]

    _kill_once(spec, findings, folder, show, "torchrun", command, after_steps=SNAPSHOT_EVERY + 2)


def measure_torchft(spec: ChaosSpec, findings: Findings, folder: Path, show: Show) -> None:
    """Train the same model with torchft's manager, if torchft is installed."""

    def command(job: Job, host: int) -> list[str]:
        addresses = [job.lab.address(each) for each in job.lab.hosts]
        return [sys.executable, "-m", "trainingkit.bench.chaos.torchft_worker", RECIPE, str(host), *addresses]

    if importlib.util.find_spec("torchft") is None:
        findings.notes.append("torchft was not installed, so it was not measured.")
        return
    _kill_once(spec, findings, folder, show, "torchft", command, after_steps=2)


def _kill_once(
    spec: ChaosSpec,
    findings: Findings,
    folder: Path,
    show: Show,
    series: str,
    command: Callable[[Job, int], list[str]],
    *,
    after_steps: int,
) -> None:
    """Kill the last host. Neither rival survives the loss of the first, which serves its rendezvous."""
    show(Status(series))
    own, recipe = Findings(), spec.recipe(snapshot={"every": SNAPSHOT_EVERY})
    with open_job(spec, own, folder / series, series, hosts=HOSTS, recipe=recipe) as job:
        for host in job.lab.hosts:
            job.start(host, command(job, host))
        job.wait_for_steps(0.0, after_steps)
        sleep_part_of_a_step(job, random.Random(f"{spec.seed}/rivals"))
        killed_s = job.kill(HOSTS - 1)
        findings.outcomes.append(job.outcome("kill", killed_s, job.wait_for_steps(killed_s), job.alive))
    findings.notes += [f"A rival failed. {hang}" for hang in own.hangs]
