"""Launch the measuring ranks on this host or in netlab, and read their results.

Each rank runs `python -m trainingkit.advise.run FOLDER`, which sets up its process group, data and model, and measures
the recipe. Rank 0 writes the result.
"""

from __future__ import annotations

import contextlib
import faulthandler
import itertools
import json
import sys
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import torch
from pydantic import TypeAdapter
from torch import nn

from trainingkit.advise.codec_time import read_recipe_codec
from trainingkit.advise.facts import ForecastInputs
from trainingkit.advise.measure import ReportProgress, measure
from trainingkit.advise.step_time import StepTimer, Workload
from trainingkit.cluster.allocator import keep_freed_memory
from trainingkit.cluster.devices import find_cuda
from trainingkit.cluster.machine import has_fast_bf16, threads_per_worker
from trainingkit.cluster.rank import Place, find_place
from trainingkit.cluster.rendezvous import join, leave
from trainingkit.cluster.worker_exit import die_with_parent, run_and_exit
from trainingkit.config.recipe import Recipe, load_recipe, resolved_text
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import capture_output
from trainingkit.core.status import ProgressEstimator, ShowStatus
from trainingkit.data.contract import Corpus
from trainingkit.data.loader import Loader
from trainingkit.launch.workers.pool import launch
from trainingkit.precision.compute import choose_compute
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import all_levels
from trainingkit.sync.gradients.step_ddp import wrap_in_ddp
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.state.rng import seed_all
from trainingkit_lab.jobfolder import JobFolder, job_folder
from trainingkit_lab.netlab import Lab, LabSpec

JOIN_S, TIMEOUT_S = 120.0, 300.0
BATCHES = 4

WORKER_MODULE = "trainingkit.advise.run"
LAB_DEADLINE_S = 900.0
CRASH_MARKER = "Fatal Python error"
"""The first words of Python's crash report."""

RECIPE_FILE = "recipe.toml"
LOG_PREFIX = "rank-"
"""Name prefix of the files that capture each rank's stderr."""
OWN_LAUNCHER = "trainingkit"


@dataclass(frozen=True)
class MeasurementRequest:
    """The world size and network link for which `trainingkit advise` should forecast.

    Args:
        ranks: The world size to forecast for. By default, the number of measuring ranks.
        link: The link, or None to measure it.
    """

    ranks: int | None = None
    link: Link | None = None


def measure_recipe(recipe: Recipe, place: Place, request: MeasurementRequest, report: ReportProgress) -> ForecastInputs:
    """Join the other ranks, measure the recipe and leave the job. All ranks must call this.

    Raises:
        ConfigError: If the recipe runs on a GPU, which is not supported here.
        ClusterError: If some ranks do not join.
    """
    _require_cpu_device(recipe)
    recipe = recipe.with_equal_batches(request.ranks or place.world_size)
    threads = threads_per_worker(place.local_world_size, wanted=recipe.run.threads)
    torch.set_num_threads(threads)
    keep_freed_memory()
    joined = join(place, join_s=JOIN_S, timeout_s=TIMEOUT_S)
    assert joined is not None
    try:
        report("warm-up", 0.0)
        timer = StepTimer(build_workload(recipe, place), joined.group)
        timer.warm()
        return measure(
            timer,
            joined.group,
            all_levels(recipe.sync.max_period, embeddings=recipe.sync.embeddings is not False),
            ranks=request.ranks or place.world_size,
            link=request.link,
            report=report,
            recipe_codec=read_recipe_codec(recipe.sync),
            embeddings=recipe.sync.embeddings is not False,
        )
    finally:
        leave()


def build_workload(recipe: Recipe, place: Place) -> Workload:
    """Build this rank's model, optimizer and batches from the recipe."""
    corpus: Corpus = open_data(recipe)
    seed_all(recipe.run.seed)
    model: nn.Module = recipe.build_model(corpus.info)
    compute, _ = choose_compute(recipe.precision, torch.device("cpu"), cpu_has_bf16=has_fast_bf16())
    loader = Loader(
        corpus.train,
        batch_size=recipe.batch.size,
        seed=recipe.run.seed,
        rank=place.rank,
        world_size=place.world_size,
        threads=recipe.batch.threads,
        depth=recipe.batch.depth,
    )
    with contextlib.closing(loader):
        batches = list(itertools.islice(loader, BATCHES))
    return Workload(
        model=model.train(),
        optimizer=recipe.optimizer_section().build(model),
        batches=batches,
        wrap=partial(wrap_in_ddp, bucket_mb=recipe.sync.bucket_mb),
        accumulate=recipe.step.accumulate,
        clip_norm=recipe.step.clip_norm or None,
        compute=compute,
    )


def _require_cpu_device(recipe: Recipe) -> None:
    if recipe.run.device == "cpu" or (recipe.run.device == "auto" and find_cuda().count == 0):
        return
    raise ConfigError(
        "`advise` cannot time steps on a GPU.",
        field="run.device",
        found=recipe.run.device,
        expected="a CPU recipe, or your own measurements",
        next_step="Pass --params 7e9 --step 2.5s --link 10gbit --ranks 8; or --set run.device='\"cpu\"'.",
    )


def main(folder: str) -> None:
    """Run the measurements in one worker process. `folder` holds the request and receives the result."""
    faulthandler.enable()
    place = find_place()
    if place.launcher == OWN_LAUNCHER:
        die_with_parent()
    job = JobFolder(Path(folder))
    capture_output(job.path / f"{LOG_PREFIX}{place.rank}.txt", keep_stdout=True)
    request = TypeAdapter(MeasurementRequest).validate_json(job.spec.read_text(encoding="utf-8"))

    def report(part: str, done: float) -> None:
        if place.rank == 0:
            job.report(part=part, done=done)

    facts = measure_recipe(load_recipe(str(Path(folder) / RECIPE_FILE)), place, request, report)
    if place.rank == 0:
        job.save_measurements(facts.to_json())


def measure_on_this_host(
    recipe: Recipe, request: MeasurementRequest, *, workers: int, show: ShowStatus
) -> ForecastInputs:
    """Measure the recipe with `workers` local processes. Raise ClusterError if a process fails."""

    def start(folder: Path) -> None:
        threads = threads_per_worker(workers, wanted=recipe.run.threads)
        result = launch(("-m", WORKER_MODULE, str(folder)), workers=workers, threads=threads, grace_s=5.0)
        if result.signal is not None:
            raise KeyboardInterrupt
        if result.crashed:
            rank, end = next(iter(result.crashed.items()))
            raise _worker_error(f"rank {rank}: {end}", folder, rank)

    return _launch_and_collect(recipe, request, start, show)


def measure_in_lab(recipe: Recipe, request: MeasurementRequest, spec: LabSpec, *, show: ShowStatus) -> ForecastInputs:
    """Measure the recipe on netlab hosts. Raise ClusterError if the lab cannot be created or a rank fails."""

    def start(folder: Path) -> None:
        with Lab(spec) as lab:
            result = lab.launch(
                [sys.executable, "-m", WORKER_MODULE, str(folder)], deadline_s=LAB_DEADLINE_S, check=False
            )
        if result.first_failed is not None:
            end = result.first_failed
            raise _worker_error(f"rank {end.rank}: exit code {end.code}", folder, end.rank)
        result.check()

    return _launch_and_collect(recipe, request, start, show)


def _launch_and_collect(
    recipe: Recipe, request: MeasurementRequest, start: Callable[[Path], None], show: ShowStatus
) -> ForecastInputs:
    with job_folder(json.dumps(asdict(request))) as folder:
        write_atomic(folder.path / RECIPE_FILE, resolved_text(recipe))
        with folder.followed(ProgressEstimator(show)):
            start(folder.path)
        if not folder.measured.exists():
            raise _worker_error("no measurements were written", folder.path, 0)
        return ForecastInputs.from_json(folder.measured.read_text(encoding="utf-8"))


def _worker_error(cause: str, folder: Path, rank: int) -> ClusterError:
    """Return the error for a failed worker, quoting the relevant line of its log."""
    log = folder / f"{LOG_PREFIX}{rank}.txt"
    text = log.read_text(encoding="utf-8", errors="replace") if log.exists() else ""
    return ClusterError(
        "A measurement worker failed.",
        field="workers",
        found=f"{cause}; {failure_line(text)}",
        expected="every rank to exit successfully",
        next_step="For details, run this recipe with trainingkit train --set run.steps=3. To skip measuring, pass "
        "--params 7e9 --step 2.5s --link 1gbit --ranks 8.",
    )


def failure_line(log: str) -> str:
    """Return the log's last line or, after a crash, the lines just before the stack dump."""
    before, crash, crash_report = log.partition(CRASH_MARKER)
    lines = [line.strip() for line in before.split("\n") if line.strip()]
    if crash:
        return ", ".join([*lines[-1:], crash + crash_report.split("\n", 1)[0]])
    return lines[-1] if lines else "its log is empty"


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1]))
