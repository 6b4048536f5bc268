"""Load a run's trained model from a snapshot, for evaluation and export."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.devices import CPU, agree_device
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.core import hub
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError, ModelError, TrainingKitError
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import ProgressEstimator, ShowStatus, ignore_status
from trainingkit.data.batch import Batch, eval_batches
from trainingkit.data.contract import Source
from trainingkit.device import is_gpu
from trainingkit.models.new_tensors import restoring_snapshot
from trainingkit.models.quantization import round_to_4bit
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.updates import cast_weights
from trainingkit.recovery import SnapshotStatus, find, newest_good
from trainingkit.recovery.bucket import download_snapshot, open_run
from trainingkit.recovery.layout import list_snapshot_folders, published_paths, verify_snapshot
from trainingkit.recovery.manifest import MODEL, absent_shards
from trainingkit.recovery.pretrained import load_weights
from trainingkit.recovery.reading import best_snapshot, check_all_shards, read_improvements
from trainingkit.trainer.checkpoint.rank_state import find_newest_weights
from trainingkit.trainer.evaluate import evaluate, validation_batches
from trainingkit.trainer.resume_advice import no_snapshot_error
from trainingkit.trainer.setup.open_data import open_data, saved_data_info
from trainingkit.trainer.setup.other_data import open_held_out
from trainingkit.trainer.setup.packing_and_fusion import apply_packing
from trainingkit.trainer.setup.prepare_model import build_initial_model, prepare_local_model
from trainingkit.trainer.setup.run_data import open_run_data
from trainingkit.trainer.tuning.compute_dtype import stored_compute_dtype


@dataclass(frozen=True)
class TrainedModel:
    """A model loaded from the snapshot of `step`.

    Attributes:
        info: Describes the data that it was trained on.
        compute: The precision that the recipe runs it in.
    """

    run: RunFolder
    recipe: Recipe
    info: DataInfo
    model: nn.Module
    compute: ComputePrecision
    step: int
    device: torch.device = CPU

    def evaluate(self, batches: Iterable[Batch], *, fp32: bool = False) -> tuple[dict[str, float], int]:
        """Return the metrics over `batches` and the number of samples. With `fp32`, autocast is not used."""
        device = self.device
        compute = ComputePrecision("fp32", device) if fp32 else self.compute
        return evaluate(self.model, batches, info=self.info, group=None, compute=compute, device=device)


def load_trained(
    path: Path, *, step: int | None = None, best: bool = False, device: torch.device = CPU, deferred: bool = False
) -> TrainedModel:
    """Load a run's model from the snapshot of `step`, the best snapshot, or by default the newest intact one.

    Frozen weights that do not fit on `device` are streamed, as in training. A model-parallel run may stream any.

    Args:
        deferred: Leave the matrices on disk, for export. A 4-bit base then appears as its dequantized values.

    Raises:
        RunFolderError: If `path` is not a run folder.
        ConfigError: If the requested snapshot does not exist.
        CheckpointError: If the requested snapshot is damaged, or none is intact.
    """
    run = RunFolder.existing(open_run(path).root)
    recipe = load_run_recipe(run)
    improvements = read_improvements(run.snapshots) if best else []
    download_snapshot(run, improvements[0][0] if improvements else step, weights_only=True)
    snapshot = _find_best(run, step) if best else _find_snapshot(run, step)
    if recipe.lora.rank and step is None and not best:
        snapshot = _with_all_adapters(run, snapshot)
    info = saved_data_info(run) or open_data(recipe).info
    if recipe.freezes_weights:
        with restoring_snapshot():
            model = build_initial_model(recipe, info)
    else:
        model = recipe.build_model(info, weights=False, deferred=True)
    cast_weights(model, recipe.precision.weights)
    prefix = "model/" if best else find_newest_weights(snapshot)
    load_weights(snapshot.path, model, preferred_prefix=prefix)
    if deferred:
        if recipe.quantization:
            round_to_4bit(model, recipe.quantization)
        compute = ComputePrecision("fp32", device, model, weights=recipe.precision.weights)
    else:
        cpu_bf16 = stored_compute_dtype(run) != "fp32"
        tokens = 1 if is_gpu(device) else info.seq_len or 1  # A GPU streams more when it runs out of memory.
        if recipe.parallel.spreads and not recipe.lora.rank:
            model.requires_grad_(False)
        compute = prepare_local_model(model, recipe, device, cpu_bf16=cpu_bf16, tokens=tokens)
    return TrainedModel(run, recipe, info, model.to(device), compute, snapshot.step, device)


def check_base_is_cached(recipe: Recipe) -> None:
    """Raise ModelError if the base model is only partly cached, so that optional tasks do not download the rest."""
    section = recipe.model_section()
    folder = section.pretrained_folder() if section.is_pretrained() and section.hub_commit() else None
    if folder is not None and hub.absent_shards(recipe.model["path"], folder):
        raise ModelError(
            "This host has only its part of the base model.", next_step="`trainingkit chat` downloads the rest."
        )


def check_shards_are_local(run: RunFolder, recipe: Recipe) -> None:
    """Raise CheckpointError if other hosts have a part of a fully trained model, without reading any weights."""
    if not recipe.lora.rank and (newest := max(published_paths(run.snapshots), default=None)):
        check_all_shards(newest)


def evaluate_run(
    path: Path,
    *,
    data: str | None = None,
    step: int | None = None,
    best: bool = False,
    samples: int | None = None,
    device: str = "auto",
    show: ShowStatus = ignore_status,
) -> dict[str, Any]:
    """Evaluate a run's model on its validation data in this process, and return `step`, `metrics` and `samples`.

    Args:
        data: The path or URL of data that replaces the validation data.
        device: "cpu", "cuda" or "auto". "auto" uses a GPU unless `run.device` is "cpu" or the model does not fit.

    Raises:
        ConfigError: If `device` is "cuda" and no GPU is usable.
    """
    on_cpu = device == "cpu" or (device == "auto" and load_run_recipe(RunFolder.existing(path)).run.device == "cpu")
    chosen = agree_device("cpu" if on_cpu else "auto", None).device
    if device == "cuda" and chosen == CPU:
        raise ConfigError("There is no usable GPU.", field="--device", found="'cuda'", next_step="Use --device cpu.")
    try:
        return _evaluate_trained(load_trained(path, step=step, best=best, device=chosen), data, samples, show)
    except torch.OutOfMemoryError:
        if device == "cuda" or chosen == CPU:
            raise
    LOG.warning("The GPU ran out of memory, so the model is evaluated on the CPU.")
    return _evaluate_trained(load_trained(path, step=step, best=best), data, samples, show)


def _evaluate_trained(trained: TrainedModel, data: str | None, samples: int | None, show: ShowStatus) -> dict[str, Any]:
    if data is None:
        corpus = open_run_data(trained.recipe, trained.run)
    else:
        corpus = open_held_out(trained.recipe, trained.run, trained.info, data)
    batch_size = trained.recipe.batch.micro_size
    apply_packing(trained.model, trained.recipe, corpus, trained.device)
    total, report = min(samples or math.inf, len(corpus.validation)), ProgressEstimator(show)
    done = itertools.count(step=batch_size)

    def batches(source: Source, limit: int | None) -> Iterator[Batch]:
        for batch in eval_batches(source, batch_size, limit=limit):
            report(f"Evaluating {total:,} samples (--samples N takes fewer)", min(next(done) / total, 1.0))
            yield batch

    metrics, count = trained.evaluate(validation_batches(corpus, samples, _data_position(trained), batches))
    return {"step": trained.step, "metrics": metrics, "samples": count}


def _data_position(trained: TrainedModel) -> int:
    """Return the number of samples that the model was trained on, as its snapshot or else its recipe gives it."""
    paths = trained.run.snapshots.glob(f"step-{trained.step:08}/rank-*.json")
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads(min(paths).read_bytes())["feed"]["loader"]["samples"])
    return trained.step * trained.recipe.samples_per_step(trained.recipe.workers)


def _find_best(run: RunFolder, step: int | None) -> SnapshotStatus:
    if step is not None:
        raise ConfigError("`--best` and `--step` cannot be combined.", field="--best", next_step="Use one of them.")
    best = best_snapshot(run.snapshots)
    for best_step, _ in read_improvements(run.snapshots)[:1]:
        problem = f"The best snapshot, of step {best_step}, is missing or damaged on this host."
        if best is None:
            raise ConfigError(problem, field="--best", next_step="Use another host of the run, or omit --best.")
        if best[0].step != best_step:
            LOG.warning("%s The next best, of step %d, is used.", problem, best[0].step)
    if best is None:
        raise ConfigError(
            "This run has not kept a best snapshot.",
            field="--best",
            expected="a run with snapshot.keep_best = true that was evaluated after at least one step",
            next_step="Omit --best to use the newest snapshot.",
        )
    return best[0]


def _find_snapshot(run: RunFolder, step: int | None) -> SnapshotStatus:
    if step is None:
        good, damaged = newest_good(run.snapshots)
        for place in damaged:
            LOG.warning("The snapshot of step %d is damaged and is not used: %s", place.step, place.problem)
        if good is not None:
            return good
        raise no_snapshot_error(run, damaged)
    entries = [entry for entry in list_snapshot_folders(run.snapshots) if entry.step == step]
    at_step = [verify_snapshot(entry) for entry in entries if entry.kind not in ("partial", "removed")]
    intact = next((place for place in at_step if place.is_intact()), None)
    if intact is None:
        others = {place.step for place in find(run.snapshots) if place.problem is None}
        raise _missing_snapshot_error(step, at_step, sorted(others))
    return intact


def _with_all_adapters(run: RunFolder, newest: SnapshotStatus) -> SnapshotStatus:
    """Fall back to an earlier snapshot if the other hosts' adapters of the newest one have not arrived."""
    for each in find(run.snapshots) if absent_shards(newest.path, MODEL) else ():
        if each.is_intact() and not absent_shards(each.path, MODEL):
            LOG.warning("This host lacks some adapters of step %d, so step %d is used.", newest.step, each.step)
            return each
    return newest


def _missing_snapshot_error(step: int, at_step: list[SnapshotStatus], intact: list[int]) -> TrainingKitError:
    """Return a CheckpointError if the snapshot of `step` is damaged, or a ConfigError if it does not exist."""
    kind = CheckpointError if at_step else ConfigError
    return kind(
        f"There is no intact snapshot of step {step}.",
        field="--step",
        found=at_step[0].problem if at_step else "none",
        expected="one of " + ", ".join(map(str, intact)) if intact else "a step that was saved; none was",
        next_step="Choose one of these, or omit --step to use the newest." if intact else "Train the run first.",
    )
