"""Train a loss curve over loopback. Curves do not depend on timing, so other work may run meanwhile.

The ranks are forked from a process that has imported torch and transformers, which would otherwise take a third of a
short curve's CPU time.
"""

from __future__ import annotations

import multiprocessing
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch.multiprocessing.spawn import ProcessExitedException, ProcessRaisedException, start_processes

from trainingkit.bench.cache import read_kept
from trainingkit.bench.headline.measurements import Run
from trainingkit.bench.headline.spec import Job
from trainingkit.bench.headline.stock_rank import ALONE, StockRank
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.jobfolder import JobFolder, job_folder
from trainingkit.netlab.job import rank_variables
from trainingkit.trainer.trainer import Trainer

PRELOADED = [__name__, "transformers.models.llama.modeling_llama", "transformers.models.gpt2.modeling_gpt2"]
POLL_S = 0.5


def train_curve(job: Job, watch: Callable[[Run], None]) -> Run:
    """Train the job's loss curve, and pass the run so far to `watch` now and then.

    Raises:
        ClusterError: If a rank fails.
    """
    job = job.for_curve().with_local_model()
    ranks = 1 if job.trial.method == ALONE else job.case.hosts
    multiprocessing.set_forkserver_preload(PRELOADED)
    with job_folder(job.model_dump_json()) as folder:
        launched_s = time.time()
        arguments = (job, folder, ranks, _free_port(), launched_s)
        workers: Any = start_processes(_work, arguments, ranks, False, start_method="forkserver")
        try:
            while not workers.join(POLL_S):
                watch(read_run(job, folder, launched_s))
        except (ProcessExitedException, ProcessRaisedException) as error:
            raise ClusterError(
                "A benchmark worker failed.", field=job.trial.method, found=str(error), next_step="See its error above."
            ) from error
        finally:
            for process in workers.processes:
                process.kill()
                process.join()
        return read_run(job, folder, launched_s)


def run_folder(folder: JobFolder) -> Path:
    """Return the run folder of `trainingkit train` within a job's folder."""
    return folder.path / "run"


def read_run(job: Job, folder: JobFolder, launched_s: float) -> Run:
    """Read what a job's rank 0 has recorded so far."""
    if job.trial.method == "ours":
        return Run.from_metrics(RunFolder(run_folder(folder)).metrics(0), launched_s)
    return read_kept(folder.measured, Run) or Run(losses=[], clock_s=[], sent_bytes=0.0)


def _work(rank: int, job: Job, folder: JobFolder, ranks: int, port: int, launched_s: float) -> None:
    os.environ.update(rank_variables(rank, ranks, "127.0.0.1", port), GLOO_SOCKET_IFNAME="lo")

    def train() -> None:
        if job.trial.method == "ours":
            Trainer(job.recipe(), run=RunFolder(run_folder(folder))).fit(capture=True)
        else:
            StockRank(job).train(job, folder, launched_s)

    with open(os.devnull, "w", encoding="utf-8") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    run_and_exit(train)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]
