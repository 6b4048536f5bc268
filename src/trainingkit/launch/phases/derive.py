"""Derive the recipe of a phase. What the user sets takes precedence over each of these rules.

The batch keeps its tokens, the phase has a tenth of the earlier training, and the learning rate falls linearly to zero
from where the snapshot left it.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any

from trainingkit.config import sizing
from trainingkit.config.local_settings import flatten
from trainingkit.config.phase import PhaseSection, can_change_in_phase
from trainingkit.config.pretrain import PretrainSection
from trainingkit.config.recipe import Recipe, resolve_recipe
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.launch.phases.earlier_run import EarlierRun, absolute_location
from trainingkit.launch.phases.inherited import given_settings, inherited_settings
from trainingkit.launch.phases.model_config import with_context
from trainingkit.trainer.setup.other_data import INPUT_FIELDS, open_with_tokenizer, require_same_inputs

LENGTH_SHARE = 0.1
"""A decay over a tenth of the tokens is enough (Hu et al., "MiniCPM", 2024)."""
MIN_RATE_SHARE = 0.1
"""A model whose rate has decayed further is warmed up to this fraction of its first peak, or it would barely change."""
WARMUP_SHARE = 0.1
MIN_SEQUENCES = 8
"""Longer sequences make the batch smaller, but it can still be split over this many ranks."""
_TRAINED_TOKEN_FIELDS = ("input_token_ids", "target_token_ids", "listed_token_ids")
"""These select the embedding rows that LoRA trains."""


def phase_table(name: str, overrides: Sequence[str]) -> toml.Table:
    """Return the complete recipe of the phase that a recipe and its overrides ask for. This opens the data.

    Raises:
        ConfigError, DataError: If the settings or the data do not fit the snapshot.
    """
    given = given_settings(name, overrides)
    phase = check(PhaseSection, given["phase"], field="phase")
    earlier = EarlierRun.open(phase)
    target = check(PretrainSection, given.pop("pretrain", {}), field="pretrain")
    config_changes = _take_config_changes(given, earlier)
    inherited = inherited_settings(earlier, name, given)
    _check_fixed_settings(given, inherited)

    recipe, corpus = open_with_tokenizer(_combine(inherited, given), earlier.folder)
    token_fields = _TRAINED_TOKEN_FIELDS if recipe.lora.rank and recipe.lora.train_tokens else ()
    require_same_inputs(corpus, earlier.folder, earlier.info, (*INPUT_FIELDS, *token_fields))
    info = corpus.info

    derived: toml.Table = {"phase": _describe_start(earlier, info, recipe)}
    if phase.continues_data is False:  # No single source continues either.
        derived["phase"]["earlier_sources"] = []
    if "config" in recipe.model:
        config = json.loads(recipe.model["config"])
        trained_len = earlier.recipe.phase.longest_seq_len or earlier.info.seq_len or 0
        config = with_context(config, seq_len=info.seq_len or 0, trained_len=trained_len, changes=config_changes)
        derived["model"] = {"config": json.dumps(config)}
    if not derived["phase"]["continues_data"]:
        # With the same seed, a corpus whose place cannot be continued would repeat its first samples.
        derived["run"] = {"seed": (earlier.recipe.run.seed + 1) % 2**63}
    derived = toml.overlay(derived, _derive_training(earlier, info, recipe, given, target.tokens))

    table = toml.overlay(toml.overlay(inherited, derived), given)
    table["data"] = recipe.data
    table["phase"]["run"] = earlier.location
    table["batch"] = derived["batch"] | table["batch"]  # `batch.size` alone would discard `batch.global`.
    _check_size(_combine(table, {}), earlier, info, target.size)
    return table


def _combine(inherited: toml.Table, given: toml.Table) -> Recipe:
    return resolve_recipe(check(Recipe, toml.overlay(inherited, given), options=True))


def _take_config_changes(given: toml.Table, earlier: EarlierRun) -> dict[str, Any]:
    """Remove the entries of `model.config` from the given settings, and return them."""
    changes = given.get("model", {}).pop("config", {})
    if changes and not ("config" in earlier.recipe.model and isinstance(changes, dict)):
        raise ConfigError(
            "A phase can change only single entries of `model.config`, and only after `pretrain` or `cluster`.",
            field="model.config",
            next_step="Remove it, or set one entry, such as --set model.config.rope_theta=500000.",
        )
    return changes


def _check_fixed_settings(given: toml.Table, inherited: toml.Table) -> None:
    before = flatten(inherited)
    after = flatten(toml.overlay(inherited, given))
    for key, value in after.items():
        # Other pretrained weights are recognized by their digests, so the base may have moved.
        is_open = can_change_in_phase(key) or (key == "model.path" and key in before)
        if not is_open and value != before.get(key):
            raise ConfigError(
                "This setting cannot change in a phase, because the snapshot's tensors depend on it.",
                field="--model" if key == "model.path" else key,
                found=repr(value),
                expected=f"{before[key]!r}, as in the earlier run" if key in before else "the earlier run's model",
                next_step="Remove it. A phase inherits the model and the kind of optimizer.",
            )


def _check_size(recipe: Recipe, earlier: EarlierRun, info: DataInfo, size: int | None) -> None:
    """Raise ConfigError if `model.config` or `--size` asks for other tensors than the snapshot has."""
    if size is None and recipe.model.get("config") == earlier.recipe.model.get("config"):
        return
    expected = earlier.recipe.model_section().parameter_count(info) or 0
    found = size or recipe.model_section().parameter_count(info) or 0
    # `pretrain` meets --size only roughly, and a repeated command may still name it.
    if not math.isclose(found, expected, rel_tol=0.25 if size else 0):
        raise ConfigError(
            "A phase cannot change the size of the model.",
            field="--size" if size else "model.config",
            found=f"{found:,} parameters",
            expected=f"{expected:,}, as in the earlier run",
            next_step="Remove this setting.",
        )


def _describe_start(earlier: EarlierRun, info: DataInfo, recipe: Recipe) -> dict[str, Any]:
    before = earlier.info
    has_same_samples = (info.sha256, info.train_samples) == (before.sha256, before.train_samples)
    lengths = (info.seq_len, before.seq_len, earlier.recipe.phase.longest_seq_len)
    return {
        "step": earlier.snapshot.step,
        "snapshot_time": earlier.snapshot.time_s,
        "continues_data": has_same_samples and recipe.run.seed == earlier.recipe.run.seed,
        "earlier_sources": _match_sources(recipe, earlier.recipe, has_same_samples=has_same_samples),
        "longest_seq_len": max(filter(None, lengths), default=None),
    }


def _match_sources(recipe: Recipe, earlier: Recipe, *, has_same_samples: bool) -> list[int]:
    """Return the number that each source had in the earlier run, or -1. A wrong match only changes the order."""
    sources = _identify_sources(recipe)
    if recipe.run.seed != earlier.run.seed:  # The user asks for another order.
        return [-1] * len(sources)
    if has_same_samples:
        return list(range(len(sources)))
    before = _identify_sources(earlier)
    return [before.index(source) if source in before else -1 for source in sources]


def _identify_sources(recipe: Recipe) -> list[tuple[str, str | None]]:
    sources = recipe.data.get("sources") or [recipe.data]
    # A stored recipe has absolute paths, and the user may repeat them as relative ones.
    return [(absolute_location(str(source.get("path"))).rstrip("/"), source.get("subset")) for source in sources]


def _derive_training(
    earlier: EarlierRun, info: DataInfo, recipe: Recipe, given: toml.Table, tokens: int | None
) -> toml.Table:
    """Return the batch, the length, the rates, the schedule and the evaluations."""
    growth = 1.0  # of the tokens in a sample
    if info.seq_len and earlier.info.seq_len and not info.variable_length:
        growth = info.seq_len / earlier.info.seq_len
    samples = _scaled_batch(earlier.samples_per_step, growth)
    if "global" in given.get("batch", {}):
        samples = recipe.batch.global_size or samples
    batch = {"global": samples}
    if earlier.recipe.batch.has_size and not earlier.layout_choice:
        batch["size"] = max(1, int(earlier.recipe.batch.size / growth))

    steps_so_far = earlier.snapshot.step + (earlier.recipe.phase.earlier_steps or 0)
    earlier_steps = steps_so_far * earlier.samples_per_step / (samples * growth)
    has_length = not {"steps", "epochs"}.isdisjoint(given.get("run", {}))
    if tokens is not None and (has_length or not info.seq_len):
        raise ConfigError(
            "`--tokens` applies only to text, and cannot be combined with `run.steps` or `run.epochs`.",
            field="--tokens",
            next_step="Remove it.",
        )
    if has_length:
        steps = recipe.run.steps or math.ceil((recipe.run.epochs or 0) * info.train_samples / samples)
    elif tokens is not None:
        steps = max(1, tokens // (samples * (info.seq_len or 1)))
    else:
        steps = max(1, min(math.ceil(LENGTH_SHARE * earlier_steps), sizing.MAX_EPOCHS * info.train_samples // samples))

    table = _derive_rates(earlier, recipe, given, steps, has_longer_samples=growth > 1)
    table["phase"]["earlier_steps"] = earlier_steps
    evaluation: dict[str, Any] = {"first_step": 0, "every": min(recipe.eval.every, math.ceil(steps / 2))}
    if isinstance(recipe.eval.samples, int):
        evaluation["samples"] = math.ceil(recipe.eval.samples / growth)
    if earlier.recipe.batch.global_size is None:  # Its accumulation is a part of `samples` now.
        table["step"] = {"accumulate": 1}
    return table | {"batch": batch, "run": {"steps": steps}, "eval": evaluation}


def _scaled_batch(samples: int, growth: float) -> int:
    if growth == 1:
        return samples
    unit = min(samples, MIN_SEQUENCES)
    return unit * max(1, round(samples / growth / unit))


def _derive_rates(
    earlier: EarlierRun, recipe: Recipe, given: toml.Table, steps: int, *, has_longer_samples: bool
) -> toml.Table:
    """Return the peak rates, and a schedule that takes them to zero."""
    earlier_share = earlier.recipe.phase.rate_share or 1.0
    share_at_snapshot = earlier_share * earlier.rate_factor
    share = max(share_at_snapshot, MIN_RATE_SHARE)
    settings = earlier.recipe.optimizer_section().model_dump()
    peaks = {key: value for key, value in settings.items() if key.endswith("lr") and value}
    rates = {key: float(f"{peak * share / earlier_share:.6g}") for key, peak in peaks.items()}

    chosen = recipe.optimizer_section().model_dump()
    raises_rate = any(chosen[key] > rate for key, rate in rates.items() if key in given.get("optimizer", {}))
    # The optimizer's moments suit neither a higher rate nor positions that the model has never seen.
    needs_warmup = share > share_at_snapshot or raises_rate or has_longer_samples
    warmup = math.ceil(WARMUP_SHARE * steps) if needs_warmup else 0
    schedule = {"kind": "wsd", "warmup_steps": warmup, "decay_share": 1.0, "decay": "linear", "final": 0.0}
    if "kind" in given.get("schedule", {}):
        schedule = {"kind": recipe.schedule["kind"], "warmup_steps": warmup}
    return {"optimizer": rates, "schedule": schedule, "phase": {"rate_share": share}}
