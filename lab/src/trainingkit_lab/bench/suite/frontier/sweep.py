"""Execute the uncached runs of a sweep in single-threaded processes, and find their Pareto frontier.

All schemes run with the first seed. The remaining seeds follow, optionally only for the baselines and the schemes near
the frontier. Each finished run is cached in a JSON file that is named by a hash of its settings.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import multiprocessing
import os
import time
from collections.abc import Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from types import FunctionType
from typing import Any

import torch
from pydantic import Field

from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.core.errors import StepError
from trainingkit.core.files import cache_folder
from trainingkit.core.status import ShowStatus, Status, ignore_status
from trainingkit.sync.auto.levels import Level
from trainingkit_lab.bench.result import hash_settings, require_writable
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.frontier.schemes import CATALOG, Scheme, find_scheme, reference_of
from trainingkit_lab.bench.suite.frontier.simulate import WORKERS, Outcome, simulate
from trainingkit_lab.bench.suite.frontier.tasks import LoadedTask, Metric, Task, find_task

VERSION = 1
"""Increase it when a change affects all runs. A change to one scheme increases only that scheme's `revision`."""
NOT_SETTINGS = ("label", "preset", "in_package", "spec", "tasks")
"""Fields of a scheme that do not change what it computes."""
FORMER_NAMES = {"_stats": "_known", "_normalized": "_normalised", "_start_step": "_since", "_step_samples": "_fresh"}
FORMER_NAMES |= {"_log_format_choice": "_log"}
"""Attributes and functions of `BucketFormats` enter cache keys under their first names, so cached runs stay valid."""
UNITS: dict[Metric, str] = {"loss": "%", "accuracy": "points"}
NEAR_MARGIN = 0.5
"""The largest distance from the frontier that counts as near, in percent of loss or points of accuracy."""
RELATIVE_MARGIN = 0.2
"""The margin of `near_frontier` grows by this fraction of the frontier's own gap."""


class CachedRun(Outcome):
    """The outcome of a simulated run, together with its task, scheme, seed and settings."""

    task: str = Field(description="name of the task")
    scheme: str = Field(description="name of the scheme")
    seed: int = Field(description="seed of the weights and the data order")
    seconds: float = Field(description="CPU time of the run")
    settings: dict[str, Any] = Field(description="settings of the task")
    facts: dict[str, Any] = Field(description="description of the data, with its sha256")
    torch: str = Field(default="unknown", description="torch version; missing in older cached runs")


def default_cache() -> Path:
    """Return the default cache folder for runs, data and weights."""
    return cache_folder("frontier")


def cache_path(cache: Path, task_name: str, task: Task, scheme: Scheme, seed: int, workers: int) -> Path:
    """Return the path of a run's cache file."""
    counted = {name: value for name, value in settings_to_json(scheme).items() if name not in NOT_SETTINGS}
    if not scheme.revision:
        del counted["revision"]
    settings = {
        "version": VERSION,
        "task": [task_name, task.model_dump()],
        "scheme": counted,
        "seed": seed,
        "workers": workers,
    }
    return cache / "runs" / f"{task_name}-{scheme.name}-{seed}-{hash_settings(settings)[:16]}.json"


def settings_to_json(setting: Any) -> Any:
    """Convert settings to JSON for the cache key.

    A function is represented by its name, and an object by its type and initial attributes, so coders with equal
    settings have equal keys. A scheme's factories are replaced by the coders that they create.
    """
    if setting is None or isinstance(setting, (bool, int, float, str)):
        return setting
    if isinstance(setting, dict):
        return {FORMER_NAMES.get(key, str(key)): settings_to_json(value) for key, value in setting.items()}
    if isinstance(setting, (list, tuple, set, frozenset)):
        return [settings_to_json(value) for value in setting]
    if isinstance(setting, FunctionType):
        return {"type": "function", "name": FORMER_NAMES.get(setting.__qualname__, setting.__qualname__)}
    if isinstance(setting, Level):  # the released keys hold these attributes, and no others
        released = {"every": 1, "tau": 0, "extra_steps": 0.0, "code_cost": 1.0}
        values = {"type": "Level", "codec": setting.codec, "normalise": setting.normalise, **released}
    elif isinstance(setting, Scheme):
        values = {field.name: getattr(setting, field.name) for field in dataclasses.fields(setting)}
        values["coder"] = setting.coder()
        values["warmup"] = [(share, make()) for share, make in setting.warmup]
    else:
        values = {"type": type(setting).__qualname__, **getattr(setting, "__dict__", {"text": repr(setting)})}
    return settings_to_json(values)


def gap(metric: Metric, value: float | None, dense: float | None) -> float | None:
    """Return the loss increase in percent or the accuracy drop in points, or None if either run diverged.

    >>> gap("loss", 2.02, 2.0), gap("accuracy", 89.5, 90.0), gap("loss", None, 2.0)
    (1.0, 0.5, None)
    """
    if value is None or dense is None:
        return None
    return round(100 * (value / dense - 1), 6) if metric == "loss" else round(dense - value, 6)


@dataclass(frozen=True)
class Point:
    """A scheme's bits per parameter and step, and its quality gap to uncompressed training."""

    scheme: str
    bits: float
    gap: float


def frontier(points: Sequence[Point]) -> list[Point]:
    """Return the Pareto-optimal points, sorted by bits. Fewer bits and a smaller quality gap are better.

    >>> [p.scheme for p in frontier([Point("a", 1, 5.0), Point("b", 2, 6.0), Point("c", 4, 0.1), Point("d", 4, 0.3)])]
    ['a', 'c']
    """
    optimal: list[Point] = []
    for point in sorted(points, key=lambda p: (p.bits, p.gap)):
        if not optimal or point.gap < optimal[-1].gap:
            optimal.append(point)
    return optimal


def near_frontier(points: Sequence[Point], margin: float) -> set[str]:
    """Return the names of the schemes whose quality gap is within `margin` of the Pareto frontier."""
    line = frontier(points)
    best = {point: min(other.gap for other in line if other.bits <= point.bits) for point in points}
    return {p.scheme for p in points if p.gap <= best[p] + margin + RELATIVE_MARGIN * max(0.0, best[p])}


@dataclass(frozen=True)
class RunSpec:
    """The specification of one run.

    Attributes:
        cache: The folder for cached runs, data and weights.
        steps: The length of the run, or None for the task's default.
    """

    task: str
    scheme: str
    seed: int
    cache: Path
    steps: int | None = None

    @property
    def path(self) -> Path:
        """The run's cache file."""
        task = find_task(self.task, self.steps)
        return cache_path(self.cache, self.task, task, find_scheme(self.scheme), self.seed, WORKERS)


def sweep(
    pairs: Sequence[tuple[str, str]],
    *,
    seeds: int,
    jobs: int,
    cache: Path,
    steps: int | None = None,
    only_near: bool = False,
    show: ShowStatus = ignore_status,
    store: MeasurementStore | None = None,
) -> list[CachedRun]:
    """Run the uncached configurations, and return all requested runs.

    Args:
        pairs: (task, scheme) names. Their baselines are added.
        seeds: The number of seeds, starting at 0.
        jobs: The number of parallel processes.
        steps: The length of every run, or None for each task's default.
        only_near: Whether to run further seeds only for schemes near the first seed's frontier.
        show: Called with the progress after each run.

    Raises:
        ConfigError: If a task is unknown or the cache is not writable.
        DataError: If data is missing and cannot be downloaded.
        StepError: If a worker process was killed.
    """
    require_writable(cache)
    store = store or MeasurementStore()
    all_pairs = list(dict.fromkeys([*((task, reference_of(find_scheme(name)).name) for task, name in pairs), *pairs]))
    first = _load_or_run([RunSpec(*pair, 0, cache, steps) for pair in all_pairs], jobs, "first seed", show, store)
    chosen = _select_near_frontier(first) if only_near else set(all_pairs)
    remaining = [pair for pair in all_pairs if pair in chosen]
    further = [RunSpec(*pair, seed, cache, steps) for seed in range(1, seeds) for pair in remaining]
    return first + _load_or_run(further, jobs, "further seeds", show, store)


def chosen_pairs(tasks: Sequence[str], schemes: Sequence[str] | None) -> list[tuple[str, str]]:
    """Return the requested (task, scheme) pairs, or each task's default schemes if `schemes` is None.

    Raises:
        ConfigError: If a name is unknown.
    """
    for task in tasks:
        find_task(task)
    if schemes is None:
        return [(task, name) for task in tasks for name, scheme in CATALOG.items() if task in scheme.tasks]
    return [(task, find_scheme(name).name) for task in tasks for name in schemes]


def run_one(spec: RunSpec) -> CachedRun:
    """Execute one run in this process and cache it."""
    task = find_task(spec.task, spec.steps)
    job = _open_task(spec.task, spec.cache, spec.steps)
    begin_s = time.process_time()
    outcome = simulate(task, job, find_scheme(spec.scheme), seed=spec.seed)
    about = {"task": spec.task, "scheme": spec.scheme, "seed": spec.seed}
    data = {"settings": task.model_dump(), "facts": job.facts, "torch": version("torch")}
    result = CachedRun(**about, **data, seconds=time.process_time() - begin_s, **vars(outcome))
    MeasurementStore().write(spec.path, result, job.facts["sha256"])
    return result


def _load_or_run(
    runs: Sequence[RunSpec], jobs: int, part: str, show: ShowStatus, store: MeasurementStore
) -> list[CachedRun]:
    """Return the results in order, computing uncached ones. Data is downloaded before the workers start."""
    results = {run: cached for run in runs if (cached := store.read(run.path, CachedRun)) is not None}
    remaining = [run for run in runs if run not in results]
    for task in dict.fromkeys(run.task for run in remaining):
        find_task(task).open(runs[0].cache)
    if remaining:
        show(Status(part, 0.0, text=f"{len(remaining)} runs"))
        began_s = time.monotonic()
        with contextlib.closing(_run_in_pool(remaining, jobs)) as finished:
            for count, (run, result) in enumerate(finished, start=1):
                results[run] = store.read(run.path, CachedRun) or result  # The file also holds its origin.
                left_s = (time.monotonic() - began_s) / count * (len(remaining) - count)
                figure = "diverged" if result.value is None else f"{result.value:.4g}"
                text = f"{run.task} {run.scheme} seed {run.seed}: {figure} at {result.bits:.3g} bits"
                show(Status(part, count / len(remaining), left_s, text))
    return [results[run] for run in runs]


def _run_in_pool(runs: Sequence[RunSpec], jobs: int) -> Generator[tuple[RunSpec, CachedRun], None, None]:
    """Yield runs as a process pool finishes them. An error or Ctrl-C stops the pool; finished runs stay cached."""
    others = set(multiprocessing.active_children())
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(max_workers=jobs, mp_context=context, initializer=_init_worker, initargs=(os.getpid(),))
    try:
        pending = {pool.submit(run_one, run): run for run in runs}
        for future in as_completed(pending):
            yield pending[future], future.result()
    except BaseException as error:
        for process in set(multiprocessing.active_children()) - others:
            process.terminate()
        if isinstance(error, BrokenProcessPool):
            raise StepError(
                "A process of the sweep was killed.",
                found=str(error).splitlines()[0],
                expected="about 2 GB of memory for each of the --jobs processes",
                next_step="Run the command again; finished runs are cached. Lower --jobs if memory is short.",
            ) from error
        raise
    finally:
        pool.shutdown(cancel_futures=True)


def _select_near_frontier(first_seed_runs: Sequence[CachedRun]) -> set[tuple[str, str]]:
    """Return the (task, scheme) pairs whose scheme is a baseline or is near the Pareto frontier of any task."""
    names = {reference_of(find_scheme(run.scheme)).name for run in first_seed_runs}
    for task in {run.task for run in first_seed_runs}:
        metric, runs = find_task(task).metric, {run.scheme: run for run in first_seed_runs if run.task == task}
        points = []
        for name, run in runs.items():
            if (run_gap := gap(metric, run.value, runs[reference_of(find_scheme(name)).name].value)) is not None:
                points.append(Point(name, run.bits, run_gap))
        names |= near_frontier(points, NEAR_MARGIN)
    return {(run.task, run.scheme) for run in first_seed_runs if run.scheme in names}


@functools.cache
def _open_task(task: str, cache: Path, steps: int | None) -> LoadedTask:
    return find_task(task, steps).open(cache)


def _init_worker(parent: int) -> None:
    """Make a worker single-threaded and quiet, and make it exit with its parent."""
    die_with_parent()
    if os.getppid() != parent:
        os._exit(1)
    os.environ["TRANSFORMERS_VERBOSITY"] = "error"
    from transformers.utils import logging

    torch.set_num_threads(1)
    logging.disable_progress_bar()
