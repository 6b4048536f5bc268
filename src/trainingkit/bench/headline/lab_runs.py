"""Time runs and steps on the lab's shaped links, with one freshly started process on each host."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait

from trainingkit.bench.headline.curves import read_run, run_folder
from trainingkit.bench.headline.measurements import DELAY_S, FAST, FREE, Run, StepTimes
from trainingkit.bench.headline.spec import Job
from trainingkit.bench.jobs import run_in_lab
from trainingkit.config.local_settings import as_overrides
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import OnReport, job_folder
from trainingkit.netlab import Lab, LabSpec

WORKER = "trainingkit.bench.headline.worker"
DEADLINE_S = 3600.0
POLL_S = 1.0
ONE_THREAD = {"OMP_NUM_THREADS": "1"}


def run_by_the_clock(job: Job, link: str, watch: Callable[[Run], None], *, limit_s: float = DEADLINE_S) -> Run:
    """Launch a job, and end it at the target loss, at the end of its schedule or after `limit_s`.

    Raises:
        ClusterError: If the lab cannot be created or a rank fails.
    """
    job = job.with_local_model()
    with job_folder(_spec([job])) as folder, ThreadPoolExecutor(1) as pool, _lab(job, link) as lab:
        launched_s = time.time()
        arguments = [WORKER, str(folder.path), "train", str(launched_s)]
        if job.trial.method == "ours":
            settings = [*job.overrides(), *as_overrides({"run.folder": str(run_folder(folder))})]
            arguments = ["trainingkit", "train", job.case.recipe, *(f"--set={each}" for each in settings)]
        ranks = pool.submit(lab.launch, [sys.executable, "-m", *arguments], env=ONE_THREAD)
        while True:
            ended = bool(wait([ranks], POLL_S).done)
            run = read_run(job, folder, launched_s)
            watch(run)
            if ended:
                ranks.result()
            if ended or run.steps_to(job.case.target, 1) is not None or time.time() - launched_s > limit_s:
                return run


def time_steps(jobs: Sequence[Job], on_report: OnReport) -> list[StepTimes]:
    """Time a few steps of each of one case's rivals in a single launch. After Ctrl-C, later jobs are missing.

    Raises:
        ClusterError: If the lab cannot be created or a rank fails.
    """
    with job_folder(_spec([job.with_local_model() for job in jobs])) as folder, _lab(jobs[0], FAST) as lab:
        arguments = ["time", str(time.time())]
        run_in_lab(lab, WORKER, folder, deadline_s=DEADLINE_S, on_report=on_report, arguments=arguments, env=ONE_THREAD)
        return [check(StepTimes, each) for each in json.loads(folder.measured.read_text(encoding="utf-8"))]


def _spec(jobs: Sequence[Job]) -> str:
    return json.dumps([job.model_dump() for job in jobs])


def _lab(job: Job, link: str) -> Lab:
    return Lab(LabSpec(hosts=job.case.hosts, link=link, delay_s=0.0 if link == FREE else DELAY_S))
