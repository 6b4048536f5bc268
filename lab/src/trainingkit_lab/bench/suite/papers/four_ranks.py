"""Train a mixture of experts with `cluster` on two simulated hosts, and kill one worker on the way.

Each host has one replica, whose two ranks divide the experts.
"""

from __future__ import annotations

import shutil
import tempfile
from functools import partial
from pathlib import Path

from trainingkit.config.local_settings import as_overrides
from trainingkit.core.records import EXPERTS_EVENT, EventRecord, read_records
from trainingkit.core.section import Section
from trainingkit.core.status import Status
from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.launcher import DIRECT, RUN_FOLDER, Hang, lab_spec
from trainingkit_lab.bench.suite.chaos.lab_run import LabRun, Step, open_lab_run
from trainingkit_lab.bench.suite.chaos.settings import Findings
from trainingkit_lab.bench.suite.cluster import DATA, FINISH_S, HEALTHY, MODEL, VICTIM, wait_for_final_loss
from trainingkit_lab.bench.suite.papers.runs import Runs, derived_settings
from trainingkit_lab.bench.suite.papers.workloads import Workload, data_path, write_config

RANKS = 4
WORKERS = ("--workers", "2")
LAYOUT = {"parallel.shard": 2, "parallel.expert": 2, "run.threads": 1, "run.folder": RUN_FOLDER}
KILL_AT = 0.2
"""The share of the steps after which a worker is killed."""


class ClusterOutcome(Section):
    """The end of one run.

    Attributes:
        least_load: The tokens of the idlest expert of any layer, relative to an equal share.
        steps_alone: The steps that one replica took while the other was being replaced.
    """

    loss: float
    least_load: float
    steps_alone: int


def train_through_kill(runs: Runs, workload: Workload, seed: int, link: str, delay: str) -> ClusterOutcome:
    """Return the outcome of a run, from the cache if it is there.

    Raises:
        ClusterError: If this machine cannot simulate hosts, or the run fails.
    """
    recipe = runs.recipe(workload, seed)
    path, digest = runs.path("cluster", workload, recipe, [derived_settings(recipe), link, delay])
    return runs.context.store.get(path, ClusterOutcome, partial(_train, runs, workload, seed, link, delay), digest)


def _train(runs: Runs, workload: Workload, seed: int, link: str, delay: str) -> ClusterOutcome:
    name = workload.config["model_type"]
    runs.context.show(Status(name, text=f"four ranks, seed {seed}"))
    spec = lab_spec(DIRECT, [link] * 2, delay_s=parse_seconds(delay, field="--delay"))
    settings = [word for each in as_overrides(workload.settings(seed) | LAYOUT) for word in ("--set", each)]
    arguments = ["cluster", "--model", MODEL, "--data", f"{DATA}.txt", "--no-tune", *WORKERS, *settings]
    with (
        tempfile.TemporaryDirectory(prefix="papers-") as folder,
        open_lab_run(spec, {}, Path(folder, "run"), name, Findings(), DIRECT) as run,
    ):
        for host in run.lab.hosts:
            work = run.lab.disk(host).work
            write_config(workload, work / MODEL)
            shutil.copy(data_path(workload, runs.downloads), work / f"{DATA}.txt")
            run.share_caches(host, ["corpora", "kernels", "numba"])
        try:
            run.launch("1:2", [list, lambda argv: [*argv, *WORKERS]], arguments)
            _kill_worker(run, round(KILL_AT * workload.steps))
            loss = wait_for_final_loss(run)
        except Hang as error:
            raise run.failure(VICTIM, str(error)) from error
        steps_alone = sum(step.world_size < RANKS for step in run.history.steps())
        return ClusterOutcome(loss=loss, least_load=_final_load(run).detail["least"], steps_alone=steps_alone)


def _kill_worker(run: LabRun, number: int) -> None:
    """Kill the last rank once all ranks have taken the step `number` together."""

    def due_step() -> Step | None:
        return next((step for step in run.history.steps() if step.number >= number and step.world_size == RANKS), None)

    step = run.until(due_step, "steps of both hosts", deadline_s=FINISH_S)
    assert step is not None
    run.kill_worker(VICTIM, step.attempt, rank=RANKS - 1)


def _final_load(run: LabRun) -> EventRecord:
    """Return the last record of the experts' load."""
    paths = run.run_folder(HEALTHY).metrics_folder.glob("rank-*.jsonl")
    events = [record for path in paths for record in read_records(path)[0] if isinstance(record, EventRecord)]
    return max((event for event in events if event.event == EXPERTS_EVENT), key=lambda event: event.step)
