"""Decide which settings may change when a run is resumed, and report the changes.

A setting follows the rule with the longest matching dotted prefix. `NEUTRAL` settings do not affect results. `REPORTED`
settings do, and the user is told how. `LOCKED` settings are refused, as the snapshot or the data order would silently
override them.
"""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from trainingkit.config.local_settings import SOURCE_PATHS, as_overrides, flatten
from trainingkit.config.phase import can_change_in_phase
from trainingkit.config.recipe import (
    KitConfig,
    Recipe,
    check_recipe_file,
    load_kit_config,
    load_run_recipe,
    resolved_text,
)
from trainingkit.config.saved import read_upgraded_table
from trainingkit.core import decisions
from trainingkit.core.bucket_state import run_url
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.records import last_start
from trainingkit.core.runfolder import RunFolder

NEUTRAL = (
    "run.log_every",
    "run.show_choices",
    "run.grace_s",
    "run.restarts",
    "run.min_workers",
    "batch.threads",
    "batch.depth",
    "data.cache_size",
    "data.check_tokenizer",
    "data.truncate",
    "data.skip_unusable",
    "eval.prompt",
    "eval.answers",
    "snapshot",
    "journal",
    "membership",
    "trackers",
    "memory",
    "script.allow_lost_state",
    "sync.residuals",
    "sync.timeout_s",
    "sync.join_s",
)
REPORTED = {
    "run.steps": "the learning-rate schedule now uses this length",
    "run.epochs": "the learning-rate schedule now uses this length",
    "optimizer.lr": "the learning-rate schedule now uses this peak",
    "optimizer.muon_lr": "the learning-rate schedule now uses this peak",
    "data.validation_revision": "evaluation now reads this revision",
    "data.validation_path": "evaluation now reads this path",
    "workers": "the global batch size changes, and error-feedback residuals are redistributed",
    "gpus_per_worker": "sums may be rounded differently",
    "balance": "batches are split differently, and sums are rounded differently from here on",
    "parallel": "the model is sharded differently; sums are rounded differently from here on",
    "run.threads": "sums may be rounded differently",
    "memory.chunked_loss": "sums may be rounded differently",
    "run.tune": "sums may be rounded differently",
    "run.deterministic": "sums may be rounded differently",
    "run.compile": "sums may be rounded differently",
    "run.fused_kernels": "sums may be rounded differently",
    "batch.packing": "sums may be rounded differently",
    "model.attn_implementation": "sums may be rounded differently",
    "run.device": "sums may be rounded differently",
    "script": "sums may be rounded differently",
    "script.skip_slow_bf16": "later steps may use a different precision",
    "script.int8": "later steps use a different precision",
    "precision": "later steps use a different precision",
    "step.accumulate": "the global batch size changes",
    "step.clip_norm": "gradients are clipped differently from here on",
    "step.clip": "gradients are clipped differently from here on",
    "step.spikes": "different steps may be skipped",
    "step.rollbacks": "consecutive loss spikes may be handled differently",
    "step.max_aborts": "consecutive aborted steps may end training at another step",
    "batch.size": "the global batch size changes",
    "batch.global": "each step has this many samples on any layout",
    "schedule": "the learning rate follows another schedule from here on",
    "snapshot.keep_stable": "an extended run may continue at another step",
    "eval.every": "eval.patience counts evaluations, so training may end at another step",
    "eval.first_step": "eval.patience counts evaluations, so training may end at another step",
    "eval.patience": "training may end at another step",
    "eval.samples": "later evaluations use different samples",
    "sync.codec": "gradients are compressed and exchanged differently from here on",
    "sync.warmup_steps": "gradients are compressed and exchanged differently from here on",
    "sync.normalise": "gradients are compressed and exchanged differently from here on",
    "sync.embeddings": "gradients are compressed and exchanged differently from here on",
    "sync.adaptive": "gradients are compressed and exchanged differently from here on",
    "sync.islands": "sums are rounded differently from here on",
    "sync.owners": "sums may be rounded differently",
    "sync.max_ratio": "the automatic choice of compression may differ from here on",
    "sync.min_density": "the automatic choice of compression may differ from here on",
    "sync.max_every": "the automatic choice of compression may differ from here on",
    "sync.replay": "the automatic choice of compression may differ from here on",
    "sync.bucket_mb": "sums may be rounded differently",
    "data.path": "the number of samples must be the same; other content gives a warning",
    "data.encoding": "the number of samples must be the same; other content gives a warning",
    "data.extra_paths": "the number of samples must be the same; other content gives a warning",
}
LOCKED = {
    "name": "the run stays in its folder",
    "run.folder": "the run stays in its folder",
    "run.seed": "it determines the data order",
    "model": "the snapshot holds this model's tensors",
    "lora": "the snapshot holds adapters that were trained with these settings",
    "data": "the saved data position would refer to different samples",
    "optimizer": "the optimizer settings are restored from the snapshot",
    "precision.weights": "the snapshot's parameters have this dtype",
    "phase": "it describes how the run began",
}
NEUTRAL_REASON = "results stay the same"
SCRIPT_REASONS = {"run.steps": "the script's learning-rate scheduler keeps its own settings"}
"""Explanations that replace the usual ones when a custom script resumes."""
GLOBAL_BATCH_REASONS = {
    "workers": "the samples are dealt differently, and error-feedback residuals are redistributed",
    "batch.size": "micro-batches change, so sums are rounded differently",
    "step.accumulate": "micro-batches change, so sums are rounded differently",
}
"""Explanations that replace the usual ones in a run that has `batch.global` before and after the change."""
FOLDER_SETTINGS = ("name", "run.folder")
"""Settings that are not compared for scripts, because the same folder can be spelled in several ways."""


@dataclass(frozen=True)
class SettingChange:
    """One setting that is changed on resume."""

    setting: str
    old: Any
    new: Any
    reason: str

    def __str__(self) -> str:
        return f"{self.setting}: {self.old} -> {self.new} ({self.reason})"


def resumed_recipe(run: RunFolder, overrides: Iterable[str]) -> tuple[Recipe, list[SettingChange]]:
    """Return the recipe to resume with and its differences from the saved one.

    Args:
        overrides: `section.key=value` strings to apply to the saved recipe.

    Raises:
        RunFolderError, ConfigError: If there is no recipe, or an override is invalid or not allowed.
    """
    old = load_run_recipe(run)
    new = _with_same_batch(load_run_recipe(run, overrides), old, run)
    before, after = _flatten_settings(old), _flatten_settings(new)
    return new, _check_changes(before, after, partial(_new_run_command, run, before, after))


def _new_run_command(run: RunFolder, before: Mapping[str, Any], after: Mapping[str, Any], setting: str) -> str:
    """Return the command that trains with a setting that a resume refuses. A phase keeps what the run has learned."""
    changed = {key: value for key, value in after.items() if value != before.get(key)}
    is_phase_setting = setting.startswith(("data.", "optimizer.", "run.seed"))
    if is_phase_setting and all(map(can_change_in_phase, changed)):
        # A phase counts its own steps, whereas a resume takes the total.
        settings = {key: value for key, value in changed.items() if key not in ("run.steps", "run.epochs")}
        options = [word for override in as_overrides(settings) for word in ("--set", override)]
        return shlex.join(["trainingkit", "train", "--from", run_url(run) or short_path(run.root), *options])
    command = f"trainingkit train {shlex.quote(str(run.recipe))} --set run.folder=NEW"
    return command if setting == "run.folder" else f"{command} --set {setting}=..."


def _with_same_batch(new: Recipe, old: Recipe, run: RunFolder) -> Recipe:
    """Set `batch.global` if a new layout would otherwise change the samples per step of a run with `batch.size`."""
    has_same_settings = (new.batch.size, new.step.accumulate) == (old.batch.size, old.step.accumulate)
    if new.batch.global_size or not (old.batch.has_size and has_same_settings):
        return new
    # A repeated command names `batch.size` again, after an earlier resume has set this.
    samples = old.batch.global_size
    # The ranks of a tensor group or a pipeline share one batch, whereas each shard adds its own.
    old_sharing, new_sharing = (each.parallel.replica_ranks // each.parallel.shard for each in (old, new))
    if samples is None and new_sharing != old_sharing and (start := last_start(run.metrics(0))):
        samples = old.samples_per_step(max(1, start.world_size // old_sharing))
    return new.model_copy(update={"batch": new.batch.model_copy(update={"global": samples})})


def script_setting_changes(run: RunFolder, config: KitConfig) -> list[SettingChange]:
    """Compare a resuming script's settings with those saved in the run folder.

    Settings that the saved recipe lacks count as defaults. Settings that do not exist are ignored.

    Raises:
        ConfigError: If a change is not allowed, or the saved recipe was edited.
    """
    check_recipe_file(run.recipe)
    after = _flatten_settings(config)
    stored = flatten(read_upgraded_table(run))
    lacks_recipe_keys = isinstance(config, Recipe) and "model.kind" in stored and after.keys() - stored.keys()
    defaults = load_run_recipe(run) if lacks_recipe_keys else load_kit_config(None)
    before = {**_flatten_settings(defaults), **stored}
    for name in [name for name in before if name not in after and find_resume_rule(name) is None]:
        del before[name]
    for name in FOLDER_SETTINGS:
        before[name] = after.get(name)
    changes = _check_changes(before, after, lambda setting: f"name another run.folder, and set {setting} there.")
    return [replace(each, reason=SCRIPT_REASONS.get(each.setting, each.reason)) for each in changes]


def record_setting_changes(run: RunFolder, changes: Iterable[SettingChange], *, step: int) -> None:
    """Record the changes in the run's decision log.

    Args:
        step: The step of the snapshot that the run resumes from.

    Raises:
        RunFolderError: If the log cannot be written.
    """
    for change in changes:
        reason = f"set on resume instead of {change.old}: {change.reason}"
        with run.written():
            decisions.record(
                run.decisions, required=True, step=step, choice=change.setting, value=change.new, reason=reason
            )


def find_resume_rule(setting: str) -> str | None:
    """Return the longest prefix of `setting` that has a rule, or None."""
    parts = setting.split(".")
    names = [".".join(parts[:count]) for count in range(len(parts), 0, -1)]
    return next((name for name in names if name in NEUTRAL or name in REPORTED or name in LOCKED), None)


def _check_changes(
    before: Mapping[str, Any], after: Mapping[str, Any], new_run_advice: Callable[[str], str]
) -> list[SettingChange]:
    """Validate and return all differences. `new_run_advice` builds the next step to suggest for a locked setting."""
    before, after = _with_source_paths_apart(before), _with_source_paths_apart(after)
    differing = sorted(name for name in {*before, *after} if before.get(name) != after.get(name))
    changes = [_check_change(name, before.get(name), after.get(name), new_run_advice(name)) for name in differing]
    reasons = GLOBAL_BATCH_REASONS if "batch.global" in before and "batch.global" in after else {}
    return [replace(each, reason=reasons.get(each.setting, each.reason)) for each in changes]


def _with_source_paths_apart(settings: Mapping[str, Any]) -> Mapping[str, Any]:
    """Move the paths of weighted sources to the keys of a single source, because they may change, unlike weights."""
    if not (sources := settings.get("data.sources")):
        return settings
    paths = {f"data.{key}": [source.get(key) for source in sources] for key in SOURCE_PATHS}
    others = [{key: value for key, value in source.items() if key not in SOURCE_PATHS} for source in sources]
    return {**settings, **paths, "data.sources": others}


def _check_change(setting: str, old: Any, new: Any, new_run_advice: str) -> SettingChange:
    rule = find_resume_rule(setting)
    if rule in NEUTRAL:
        return SettingChange(setting, old, new, NEUTRAL_REASON)
    if rule in REPORTED:
        return SettingChange(setting, old, new, REPORTED[rule])
    reason = LOCKED[rule] if rule is not None else "changing it is not supported"
    raise ConfigError(
        f"This setting cannot change when a run is resumed: {reason}.",
        field=setting,
        found=repr(new),
        expected=f"{old!r}, as the run began",
        next_step=f"Leave it as it was, or start a new run: {new_run_advice}",
    )


def _flatten_settings(recipe: KitConfig) -> dict[str, Any]:
    """Flatten a resolved recipe into a dict with dotted keys."""
    return flatten(tomllib.loads(resolved_text(recipe)))
