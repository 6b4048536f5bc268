"""Check a run before any worker starts, so that bad input fails quickly and with one message.

The findings that are not errors are printed: an overview of the data, warnings, and the settings that a resume changes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import shlex
from collections.abc import Sequence
from pathlib import Path

from trainingkit.cluster.channel import printable
from trainingkit.cluster.devices import require_working_driver
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.rendezvous import joined_before
from trainingkit.config.changed_settings import NEUTRAL_REASON, SettingChange, record_setting_changes
from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.pretrain import with_pretraining_plan
from trainingkit.config.recipe import Recipe
from trainingkit.core import hub
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, ModelError, RunFolderError
from trainingkit.core.files import short_path
from trainingkit.core.logging import Detail, print_detail, print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes, format_plural
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.recovery import newest_good
from trainingkit.recovery.diskspace import check_download
from trainingkit.recovery.in_memory import has_snapshot_in_memory
from trainingkit.recovery.layout import newest_complete_step, published_paths
from trainingkit.trainer.memory.check import check_memory
from trainingkit.trainer.resume_advice import describe_how_to_resume, require_same_length
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.run_data import open_run_data
from trainingkit.upgrade.data_position import has_upgraded_samples


def check_start(
    recipe: Recipe, run: RunFolder, *, hosts: int = 1, resuming: bool = False, may_split: bool = False
) -> DataInfo:
    """Check the settings, run folder, data, model and memory of a new run. Weights are not downloaded.

    Args:
        hosts: The number of hosts to assume in a dry run.
        resuming: Accept a run folder that already has snapshots.
        may_split: See `check_memory`.

    Returns:
        The description of the data. Its warnings include those about the model.

    Raises:
        DataError, ModelError, ConfigError, RunFolderError: The first problem found.
    """
    place = find_place()
    check_compatibility(recipe, world_size=recipe.workers * hosts if place.alone else place.world_size)
    if _has_disk_snapshots(run) and not resuming and not joined_before(place, join_s=recipe.sync.join_s):
        raise folder_taken(run)
    return _check_inputs(recipe, run, hosts=hosts, may_split=may_split)


def check_resume(recipe: Recipe) -> None:
    """Check the settings of a resumed run, and download the frozen weights that its snapshots omit."""
    place = find_place()
    check_compatibility(recipe, world_size=recipe.workers if place.alone else place.world_size)
    if recipe.freezes_weights:
        download_weights(recipe, hosts=1)


def check_resumed_data(recipe: Recipe, run: RunFolder) -> None:
    """Raise DataError if the data cannot be read, or if the newest snapshot's data position does not fit it."""
    info = open_run_data(recipe, run).info
    snapshots = published_paths(run.snapshots)
    if not snapshots:
        return
    files = list(max(snapshots).glob("rank-*.json"))
    if files and not recipe.data_section().per_host:
        with contextlib.suppress(OSError, ValueError, AttributeError):  # The workers deal with a damaged snapshot.
            state = json.loads(min(files).read_bytes())
            if not has_upgraded_samples(run, state, info):
                require_same_length(state, info, run, recipe)


def download_weights(recipe: Recipe, *, hosts: int) -> None:
    """Download the pretrained weights. In a multi-host pipeline, the workers fetch their own layers later."""
    section = recipe.model_section()
    if _is_multi_host_pipeline(recipe, hosts=hosts):
        section.download_common()
    else:
        section.download()


def check_host(
    recipe: Recipe, run: RunFolder, *, resuming: bool, may_split: bool = False, shows_data: bool = True
) -> DataInfo:
    """Check and download the inputs of one host of a multi-host run, so that no rank has to wait for them later."""
    if _has_disk_snapshots(run):
        if not resuming:
            raise folder_taken(run)
        if not recipe.freezes_weights:
            with contextlib.suppress(ModelError, ConfigError):  # the snapshot replaces all weights
                download_weights(recipe, hosts=2)
            return open_data(recipe).info
    # The number of hosts is not known yet, but it is at least two.
    info = _check_inputs(recipe, run, hosts=2, may_split=may_split, shows_data=shows_data)
    show_warnings(info)  # The download may take hours.
    download_weights(recipe, hosts=2)
    return dataclasses.replace(info, overview=(), warnings=())


def has_snapshots(run: RunFolder) -> bool:
    """Return whether the run has any snapshot, complete or not, on disk or in this host's memory."""
    return _has_disk_snapshots(run) or (run.snapshots.is_dir() and has_snapshot_in_memory(run.snapshots))


def announce_checks() -> None:
    """Print once per host that checks are starting, because checking data and downloading a model can be slow."""
    if find_place().local_rank == 0:
        print_detail("Checking the data and the model, and downloading what is missing.", brief="Checking the inputs.")


def announce_folder(run: RunFolder) -> None:
    """Print the run folder when training starts, because `watch` and `stop` need it before the run ends."""
    folder = shlex.quote(short_path(run.root))
    watch = printable(f"trainingkit watch {folder}")
    text = printable(f"The run folder is {folder}. For live charts, run this in another terminal:")
    print_detail(f"{text}\n  {watch}", brief=f"Live charts: {watch}")


def announce_loading() -> None:
    """Explain the pause before the first step."""
    text = "The workers load the model and compile uncached kernels, which can take a minute."
    print_detail(text, brief="Loading the model.")


def show_warnings(info: DataInfo) -> None:
    """Print the overview of the data and the warnings, once per host."""
    if find_place().local_rank == 0:
        for line in info.overview:
            print_line(line)
        for warning in info.warnings:
            print_line(f"Note: {warning}")


def report_changes(run: RunFolder, changes: Sequence[SettingChange], *, record: bool = True) -> None:
    """Print the settings that changed on resume, and `record` them among the run's decisions."""
    if changes and record:
        record_setting_changes(run, changes, step=newest_complete_step(run.snapshots) or 0)
    changed = {each.setting: "" for each in changes if each.reason != NEUTRAL_REASON and each.setting != "workers"}
    if changed:
        hosts = HostRecord.read(run)
        if hosts.origin:  # the first command no longer describes this run
            dataclasses.replace(hosts, origin=hosts.origin | changed).write(run)
    for change in changes:
        print_line(printable(f"Changed: {change}"))


def folder_taken(run: RunFolder, *, option: str = "run.folder") -> RunFolderError:
    """Build the error for a folder that already holds a run. It suggests resuming only if that can work."""
    complete, _ = newest_good(run.snapshots)
    choose = f"choose another {option}."
    advice = f"{describe_how_to_resume(run)}, or {choose}" if complete else choose
    return RunFolderError(
        "This run folder already holds snapshots of a run.",
        field=option,
        found=str(run.root) + ("" if complete else ", none of them whole"),
        expected="a new folder, or `train --resume` (in Python, resume=True)",
        next_step=advice[0].upper() + advice[1:],
    )


def _has_disk_snapshots(run: RunFolder) -> bool:
    with run.written():  # an invalid folder name first fails here
        return any(run.snapshots.glob("step-*"))


def _check_inputs(recipe: Recipe, run: RunFolder, *, hosts: int, may_split: bool, shows_data: bool = True) -> DataInfo:
    require_working_driver(recipe.run.device, resuming=_has_disk_snapshots(run))
    model = recipe.model_section()
    if recipe.freezes_weights or not _has_disk_snapshots(run):  # Otherwise, a snapshot replaces all weights.
        model.check_local_weights()
    info = open_data(recipe).info
    if not shows_data:
        info = dataclasses.replace(info, overview=(), warnings=())
    parameters = model.parameter_count(info)
    if shows_data:
        info = with_pretraining_plan(recipe, info, parameters)
    overview = list(info.overview)
    if shows_data and model.is_pretrained():
        overview.insert(0, Detail("", brief=_describe_finetune(recipe, info)))
    # Under a launcher every rank checks, so that none is left waiting for a rank that has refused.
    notes = check_memory(
        recipe, info, parameters, hosts=hosts, show=overview.append, may_split=may_split, place=find_place()
    )
    overview += _check_download(recipe, hosts=hosts)
    warnings = (*info.warnings, *model.training_warnings(info), *notes)
    return dataclasses.replace(info, overview=tuple(overview), warnings=warnings)


def _describe_finetune(recipe: Recipe, info: DataInfo) -> str:
    model = Path(str(recipe.model.get("path", ""))).name or "the model"
    samples = format_plural(info.train_samples, "chat" if info.is_chat else "sample")
    return printable(f"Fine-tuning {model} on {info.name} ({samples}, and {info.validation_samples} for validation).")


def _check_download(recipe: Recipe, *, hosts: int) -> list[str]:
    """Return a line about the weights that will be downloaded. Raise ConfigError if the disk has no room for them."""
    model = recipe.model_section()
    folder = model.pretrained_folder() if model.is_pretrained() and model.hub_commit() else None
    if folder is None:
        return []
    size = hub.missing_weight_bytes(recipe.model["path"], folder)
    if not size:
        return []
    if _is_multi_host_pipeline(recipe, hosts=hosts):
        return [f"Download: this host's part of {format_bytes(size)} of weights."]
    return [check_download(size, folder)]


def _is_multi_host_pipeline(recipe: Recipe, *, hosts: int) -> bool:
    """Return whether other hosts may hold some of the model's layers."""
    place = find_place()
    return recipe.parallel.pipeline > 1 and (hosts > 1 or place.world_size > place.local_world_size)
