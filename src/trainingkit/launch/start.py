"""What `train` and `resume` do after parsing their options: start a new run or continue one, on one host or several."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from trainingkit.cli.recipe_options import HostOptions
from trainingkit.cli.train.output import print_line, report_changes, run_interruptibly, run_recipe
from trainingkit.cluster.rank import find_place
from trainingkit.config.changed_settings import SettingChange, resumed_recipe
from trainingkit.config.local_settings import as_overrides, covered_by, flatten
from trainingkit.config.recipe import Recipe, bundled_recipes, find_recipe, load_recipe, read_recipe
from trainingkit.core import toml
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.section import check
from trainingkit.launch.checks import announce_checks, check_resume, check_start, has_snapshots, show_warnings
from trainingkit.launch.fork_server import stop_fork_server
from trainingkit.launch.host_record import HostRecord
from trainingkit.launch.hosts import coordinate_run
from trainingkit.launch.supervisor import preload_workers
from trainingkit.launch.worker_count import (
    file_sets_workers,
    fit_workers_to_devices,
    load_for_devices,
    note_idle_devices,
    with_host_workers,
    workers_given,
)
from trainingkit.trainer.resume_advice import no_snapshot_error
from trainingkit.trainer.setup.open_data import open_data_once

RUNS = Path("runs")


def load_for_host(name: str, overrides: Sequence[str], hosts: HostOptions | None) -> Recipe:
    """Load a recipe and fit its number of workers to this host."""
    preload_workers(read_recipe(name, overrides), multi_host=hosts is not None)
    if hosts is not None:
        return with_host_workers(load_recipe(name, overrides), overrides, keep=file_sets_workers(name))
    recipe = load_for_devices(name, overrides)
    note_idle_devices(recipe, overrides)
    return recipe


def start_run(recipe: Recipe, hosts: HostOptions | None) -> int:
    """Start a new run and return its exit code."""
    run = RunFolder((recipe.run.folder or new_run_path(RUNS, recipe.name)).absolute())
    return _check_and_run(recipe, run, hosts, resuming=False)


def start_or_resume(name: str, overrides: Sequence[str], hosts: HostOptions | None) -> int:
    """Continue the run in `run.folder` or runs/NAME if it has a snapshot, and start it there otherwise."""
    # Not resolved, so that a Hub name keeps the commit that the run recorded.
    table = toml.apply_overrides(toml.load(find_recipe(name), named=bundled_recipes()), overrides)
    given = check(Recipe, table, options=True)
    run = RunFolder((given.run.folder or RUNS / given.name).absolute())
    if has_snapshots(run) and run.recipe.is_file():
        chosen = ("parallel", "batch.size", "step.accumulate") if given.parallel.auto else ()
        stored = (
            "name",
            "run.folder",
            "workers",
            "model.revision",
            "data.revision",
            "data.validation_revision",
            "data.tokenizer_revision",
            *chosen,
        )
        settings = flatten(given.model_dump(mode="json", exclude_none=True))
        changes = as_overrides({key: value for key, value in settings.items() if not covered_by(key, stored)})
        _note_kept_settings(given, run, ignore=(*chosen, *(["workers"] if hosts or workers_given(overrides) else [])))
        return resume_run(run, [*changes, *workers_given(overrides)], hosts)
    recipe = load_for_host(name, overrides, hosts)
    return _check_and_run(recipe, run, hosts, resuming=True)  # another host may have a snapshot


def resume_run(run: RunFolder, overrides: Sequence[str], hosts: HostOptions | None) -> int:
    """Continue a run with `overrides` applied to its stored recipe, and return its exit code."""
    recipe, changes = resumed_recipe(run, overrides)
    preload_workers(recipe, multi_host=hosts is not None)
    if hosts is None and find_place().world_size == 1 and not has_snapshots(run):
        raise no_snapshot_error(run, [])
    if hosts is None:
        recipe = fit_workers_to_devices(recipe, overrides)
        check_resume(recipe)
    else:
        recipe = with_host_workers(recipe, overrides, keep=HostRecord.read(run).hosts > 1)

    return _run(recipe, run, hosts, resuming=True, changes=changes)


def _note_kept_settings(given: Recipe, run: RunFolder, *, ignore: Sequence[str]) -> None:
    """Name the stored settings that `train --resume` keeps although the recipe now omits or changes them."""
    place, stored = find_place(), flatten(toml.load(run.recipe))
    for key, value in flatten(given.model_dump(mode="json")).items():
        kept = value is None or key.endswith("revision") or (key == "workers" and place.alone)
        relevant = place.local_rank == 0 and not covered_by(key, ("run.folder", "run.steps", "run.epochs", *ignore))
        if kept and relevant and stored.get(key, value) != value:
            print_line(f"Note: The resumed run keeps its stored {key} = {stored[key]!r}.")


def _check_and_run(recipe: Recipe, run: RunFolder, hosts: HostOptions | None, *, resuming: bool) -> int:
    trains_here = hosts is None and recipe.workers == 1
    with open_data_once() if trains_here else contextlib.nullcontext():
        if hosts is None:
            announce_checks()
            show_warnings(check_start(recipe, run, resuming=resuming))
            recipe.model_section().download()
        return _run(recipe, run, hosts, resuming=resuming)


def _run(
    recipe: Recipe, run: RunFolder, hosts: HostOptions | None, *, resuming: bool, changes: Sequence[SettingChange] = ()
) -> int:
    def begin() -> None:
        report_changes(run, changes)
        record = HostRecord.read(run)
        if record.hosts > 1 and find_place().world_size == 1:
            if resuming:
                print_line(f"Note: Continuing on this host alone. To use all hosts again, add --hosts {record.option}.")
            replace(record, hosts=1, min_hosts=0).write(run)

    def train() -> int:
        if hosts is None:
            if recipe.workers == 1:  # it trains in this process
                stop_fork_server()
            return run_recipe(recipe, run, resuming=resuming, on_begin=begin)
        return coordinate_run(recipe, run, hosts, resuming=resuming, changes=changes)

    return run_interruptibly(run, train, otherwise="train again")
