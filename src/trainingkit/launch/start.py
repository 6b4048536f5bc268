"""Start a new run or continue one: what `train` and `resume` do after parsing their options.

A run with `--hosts` or `--invite` continues in `hosts`. Otherwise it trains in one of three ways: a single worker in
this process, several under a `Supervisor`, or this process as one rank of an external launcher's job.
"""

from __future__ import annotations

import atexit
import contextlib
import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from trainingkit.cluster.rank import Place, find_place
from trainingkit.config.changed_settings import SettingChange, resumed_recipe
from trainingkit.config.chosen_layout import chosen_settings, with_layout_open
from trainingkit.config.local_settings import as_overrides, covered_by, flatten
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.pretrain import without_pretrain
from trainingkit.config.recipe import (
    Recipe,
    bundled_recipes,
    find_recipe,
    inherits_global_batch,
    load_recipe,
    read_recipe,
    resolved_text,
    save_recipe,
)
from trainingkit.config.saved import with_stored_defaults
from trainingkit.core import exitcodes, outcome, toml
from trainingkit.core.bucket_state import BucketState
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.files import write_atomic
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.records import StepRecord, records_backward
from trainingkit.core.runfolder import RunFolder, list_ranks, new_run_path
from trainingkit.core.section import check
from trainingkit.launch import console
from trainingkit.launch.checks import (
    announce_checks,
    announce_folder,
    check_resume,
    check_resumed_data,
    download_weights,
    has_snapshots,
    report_changes,
    show_warnings,
)
from trainingkit.launch.extension import repeated_overrides, rewind_if_extended
from trainingkit.launch.hosts.continuation import RUNS, describe_origin, started_run
from trainingkit.launch.hosts.host_record import HostOptions, HostRecord
from trainingkit.launch.hosts.layout import check_with_layout, record_layout
from trainingkit.launch.hosts.roles import coordinate_run
from trainingkit.launch.phases.command import asks_for_phase, default_folder_name, phase_recipe, repeated_settings
from trainingkit.launch.phases.export_note import note_discarded_weights
from trainingkit.launch.workers.fork_server import preload_workers, stop_fork_server
from trainingkit.launch.workers.restarts import train_on_this_host
from trainingkit.launch.workers.supervisor import Conclude, ignore_stop_signals, interruptible
from trainingkit.launch.workers.worker_count import (
    file_sets_workers,
    fit_workers_to_devices,
    load_for_devices,
    note_idle_devices,
    with_host_workers,
    workers_given,
)
from trainingkit.recovery.bucket import refresh, replace_records
from trainingkit.trainer.memory.sample_length import with_fitting_length
from trainingkit.trainer.resume_advice import no_snapshot_error
from trainingkit.trainer.setup.open_data import open_data_once
from trainingkit.trainer.setup.run_data import restore_tokenizer


def load_for_host(name: str, overrides: Sequence[str], hosts: HostOptions | None) -> Recipe:
    """Load a recipe and fit its number of workers to this host."""
    given = read_recipe(name, overrides, derive=False)
    if given.run.folder is not None:  # A stored run there determines some defaults, and `start_run` must find it.
        refresh(RunFolder(given.run.folder.absolute()))
    if asks_for_phase(given):
        preload_workers(multi_host=hosts is not None)
        with phase_recipe(name, overrides) as file:
            return _load_with_workers(file, workers_given(overrides), hosts)
    preload_workers(given, multi_host=hosts is not None)
    recipe = _load_with_workers(name, overrides, hosts)
    note_discarded_weights(given, recipe)
    return recipe


def _load_with_workers(name: str, overrides: Sequence[str], hosts: HostOptions | None) -> Recipe:
    if hosts is not None:
        return with_host_workers(load_recipe(name, overrides), overrides, keep=file_sets_workers(name))
    recipe = load_for_devices(name, overrides)
    note_idle_devices(recipe, overrides)
    return recipe


def start_run(recipe: Recipe, hosts: HostOptions | None, conclude: Conclude) -> int:
    """Start a new run, or continue the open run that the same command has left unfinished. Return the exit code."""
    check_output_paths(recipe)
    if hosts is not None and hosts.is_open and hosts.invite is not None:
        invite = hosts.invite
        origin = describe_origin(recipe)
        unfinished = None if invite.new else started_run(origin, recipe.run.folder)
        if unfinished is not None:
            if unfinished.recipe.is_file():
                return resume_run(unfinished, _worker_overrides(recipe, unfinished), hosts, conclude)
            return _check_and_run(recipe, unfinished, hosts, conclude, resuming=True)
        hosts = replace(hosts, invite=replace(invite, origin=origin))
    run = RunFolder((recipe.run.folder or new_run_path(RUNS, recipe.name)).absolute())
    return _check_and_run(recipe, run, hosts, conclude, resuming=False)


def _worker_overrides(recipe: Recipe, run: RunFolder) -> list[str]:
    """Return the settings with which a stored run continues on the GPUs or CPU workers that `recipe` uses."""
    if recipe.gpus_per_worker:
        return [f"workers={recipe.workers}", f"gpus_per_worker={recipe.gpus_per_worker}"]
    gpus_per_worker = toml.read(run.recipe).get("gpus_per_worker", 1)
    return [f"workers={max(1, recipe.workers // gpus_per_worker)}"]


def start_or_resume(name: str, overrides: Sequence[str], hosts: HostOptions | None, conclude: Conclude) -> int:
    """Continue the run in `run.folder` or runs/NAME if it has a snapshot, and start it there otherwise."""
    # Not resolved, so that a Hub name keeps the commit that the run recorded.
    table = toml.apply_overrides(toml.load(find_recipe(name), named=bundled_recipes()), overrides)
    given = check(Recipe, without_pretrain(table), options=True)
    folder_name = default_folder_name(name, overrides) if asks_for_phase(given) else given.name
    run = RunFolder((given.run.folder or RUNS / folder_name).absolute())
    refresh(run)
    check_output_paths(given, None if given.run.folder else run)
    if has_snapshots(run) and run.recipe.is_file():
        planned = ("parallel", "batch.size", "step.accumulate") if given.parallel.auto else ()
        if asks_for_phase(given):
            changes = repeated_overrides(repeated_settings(name, overrides, run), run)
            return resume_run(run, [*changes, *workers_given(overrides)], hosts, conclude)
        if "pretrain" in table:
            changes = repeated_overrides(table, run, planned)
            return resume_run(run, [*changes, *workers_given(overrides)], hosts, conclude)
        if given.parallel.auto:
            planned += ("batch.global",)
        planned += tuple(f"parallel.{key}" for key in chosen_settings(given, run))
        inherits_batch = inherits_global_batch(name, overrides)
        if inherits_batch and "global" not in toml.load(run.recipe).get("batch", {}):
            planned += ("batch.global",)  # A run that began with batch.size keeps it.
        unchanged = (
            "name",
            "run.folder",
            "workers",
            "model.revision",
            "data.revision",
            "data.validation_revision",
            "data.tokenizer_revision",
            *planned,
        )
        resumed = with_stored_defaults(given, run, inherits_batch=inherits_batch)
        settings = flatten(resumed.model_dump(mode="json", exclude_none=True))
        changes = as_overrides({key: value for key, value in settings.items() if not covered_by(key, unchanged)})
        ignored = list(planned)
        if hosts or workers_given(overrides):
            ignored.append("workers")
        _note_kept_settings(given, run, ignore=ignored)
        return resume_run(run, [*changes, *workers_given(overrides)], hosts, conclude)
    recipe = load_for_host(name, overrides, hosts)
    return _check_and_run(recipe, run, hosts, conclude, resuming=True)  # another host may have a snapshot


def resume_run(run: RunFolder, overrides: Sequence[str], hosts: HostOptions | None, conclude: Conclude) -> int:
    """Continue a run with `overrides` applied to its stored recipe, and return its exit code."""
    refresh(run)
    recipe, changes = resumed_recipe(run, overrides)
    check_output_paths(recipe, run)
    preload_workers(recipe, multi_host=hosts is not None)
    place = find_place()
    if hosts is None:
        if place.world_size == 1 and not has_snapshots(run):
            raise no_snapshot_error(run, [])
        recipe = fit_workers_to_devices(recipe, overrides)
        ranks = recipe.workers if place.alone else place.world_size
    else:
        recipe = with_host_workers(recipe, overrides, keep=HostRecord.read(run).hosts > 1)
        ranks = recipe.workers * hosts.count
    sets_layout = any(each.setting.startswith("parallel.") for each in changes)
    # Hosts may have unequal numbers of workers, so only fewer or more of them show that the layout may not fit.
    has_same_hosts = hosts is not None and (hosts.is_open or hosts.count == HostRecord.read(run).hosts)
    if not (sets_layout or has_same_hosts):
        recipe = with_layout_open(recipe, run, ranks)
    if hosts is None:
        check_resume(recipe)
    restore_tokenizer(run, recipe)
    trains_here = hosts is None and recipe.workers == 1 and find_place().alone
    with open_data_once() if trains_here else contextlib.nullcontext():
        # The workers check the data too. Here it is opened only if that is free, or if the run is to use other paths.
        if any(each.setting.startswith("data.") for each in changes) or (trains_here and "path" in recipe.data):
            check_resumed_data(recipe, run)
        rewind_if_extended(run, recipe)
        stored = run.recipe.read_text(encoding="utf-8")
        earlier_job = BucketState.read(run).job
        began_s = time.time()
        code = exitcodes.DONE
        try:
            code = _start_training(recipe, run, hosts, conclude, resuming=True, changes=changes)
        except TrainingKitError as error:
            code = error.exit_code
            raise
        finally:
            if changes and code == exitcodes.BAD_INPUT:
                _restore_recipe(run, stored, refused=recipe, changes=changes, began_s=began_s)
                if place.local_rank == 0:  # The workers may have uploaded the refused recipe.
                    replace_records(run, earlier_job=earlier_job)
    return code


def _restore_recipe(
    run: RunFolder, stored: str, *, refused: Recipe, changes: Sequence[SettingChange], began_s: float
) -> None:
    """Undo the changes of a resume that the workers have refused before its first step, so that the run can resume."""
    place = find_place()
    # Under torchrun or srun, every rank gets here, and all have taken the same steps.
    ranks = [place.rank] if place.world_size > 1 else list_ranks(run.metrics_folder, ".jsonl")
    has_trained = any(_has_step_since(run.metrics(rank), began_s) for rank in ranks)
    if not has_trained and run.recipe.read_text(encoding="utf-8").endswith(resolved_text(refused)):
        write_atomic(run.recipe, stored)
        undone = [SettingChange(each.setting, each.new, each.old, "the resume was refused") for each in changes]
        report_changes(run, undone)


def _has_step_since(metrics: Path, time_s: float) -> bool:
    last = next((each for each in records_backward(metrics) if isinstance(each, StepRecord)), None)
    return last is not None and last.time_s >= time_s


def _note_kept_settings(given: Recipe, run: RunFolder, *, ignore: Sequence[str]) -> None:
    """Print the saved settings that `train --resume` keeps, although the given recipe omits or changes them."""
    place = find_place()
    stored = flatten(toml.load(run.recipe))
    for key, value in flatten(given.model_dump(mode="json")).items():
        is_kept = value is None or key.endswith("revision") or (key == "workers" and place.alone)
        relevant = place.local_rank == 0 and not covered_by(key, ("run.folder", "run.steps", "run.epochs", *ignore))
        if is_kept and relevant and stored.get(key, value) != value:
            print_line(f"Note: The resumed run keeps its stored {key} = {stored[key]!r}.")


def _check_and_run(
    recipe: Recipe, run: RunFolder, hosts: HostOptions | None, conclude: Conclude, *, resuming: bool
) -> int:
    trains_here = hosts is None and recipe.workers == 1
    with open_data_once() if trains_here else contextlib.nullcontext():
        if hosts is None:
            announce_checks()
            with open_data_once():
                if not has_snapshots(run):
                    recipe = with_fitting_length(recipe)
                layout, info = check_with_layout(recipe, run, resuming=resuming)
            recipe = layout.apply(recipe)
            show_warnings(info)
            download_weights(recipe, hosts=1)
            record_layout(layout, run)
        return _start_training(recipe, run, hosts, conclude, resuming=resuming)


def _start_training(
    recipe: Recipe,
    run: RunFolder,
    hosts: HostOptions | None,
    conclude: Conclude,
    *,
    resuming: bool,
    changes: Sequence[SettingChange] = (),
) -> int:
    with interruptible(run):
        if hosts is not None:
            return coordinate_run(recipe, run, hosts, conclude, resuming=resuming, changes=changes)
        if recipe.workers == 1:  # it trains in this process
            stop_fork_server()
        return run_recipe(recipe, run, conclude, resuming=resuming, changes=changes)


def run_recipe(
    recipe: Recipe, run: RunFolder, conclude: Conclude, *, resuming: bool, changes: Sequence[SettingChange]
) -> int:
    """Train without `--hosts`, and return the exit code.

    Args:
        run: The run folder. Under an external launcher, the ranks of a new run choose theirs together instead.
        resuming: Use exactly this folder.
        changes: The settings that this resume changes.
    """
    place = find_place()
    if place.launcher not in ("none", "trainingkit"):
        if resuming and place.rank == 0:
            run.create()
            _record_start(recipe, run, resuming=resuming, changes=changes)
        return _train_as_rank(recipe, run if resuming else None, place, conclude)
    run.create()
    with run.locked(wait_s=RELEASE_WAIT_S, shared=True):
        outcome.clear(run)
        console.record(run)
        _record_start(recipe, run, resuming=resuming, changes=changes)
        announce_folder(run)
        if recipe.workers == 1 and recipe.run.restarts:
            print_line("Note: `run.restarts` has no effect with one worker. After a crash, run `trainingkit resume`.")
        console.detach()
        if recipe.workers == 1:
            return conclude(run, _train_in_process(recipe, run))
        return conclude(run, train_on_this_host(recipe, run))


def _record_start(recipe: Recipe, run: RunFolder, *, resuming: bool, changes: Sequence[SettingChange]) -> None:
    """Save the recipe and log its changes. Update hosts.json if the run now has one host. Call once per job."""
    save_recipe(run, recipe)
    report_changes(run, changes)
    record = HostRecord.read(run)
    if record.hosts > 1 and find_place().world_size == 1:
        if resuming:
            options = " ".join(record.resume_options)
            print_line(f"Note: Continuing on this host alone. To use all hosts again, add {options}.")
        replace(record, hosts=1, min_hosts=0).write(run)


def _train_in_process(recipe: Recipe, run: RunFolder) -> Verdict:
    from trainingkit.trainer.trainer import Trainer

    try:
        Trainer(recipe, run=run).fit(joins=True)
    except Exception as error:
        outcomes = outcome.read(run) or {0: outcome.write_failure(run, 0, 0, error)}
        return outcome.verdict(outcomes, 1, {})
    return outcome.verdict(outcome.read(run), 1, {})


def _train_as_rank(recipe: Recipe, run: RunFolder | None, place: Place, conclude: Conclude) -> int:
    """Train as one rank of an external launcher's job. Errors propagate, so that the launcher sees them.

    The lowest rank on each disk reports the outcomes found there. A missing outcome is not a failure here, because a
    shared file system may show the file late.
    """
    from trainingkit.trainer.trainer import Trainer

    result = Trainer(recipe, run=run).fit()
    console.report_result(folder=str(result.run.root))
    # When the first rank exits with 75, `srun --kill-on-bad-exit` sends SIGTERM to those that are still exiting.
    atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)
    if place.rank != 0 and not result.leads_disk:
        return result.exit_code
    with ignore_stop_signals():
        here = {rank: each for rank, each in outcome.read(result.run).items() if rank < place.world_size}
        code = conclude(result.run, outcome.verdict(here, 0, {}))
    return result.exit_code if code == exitcodes.PREEMPTED else code
