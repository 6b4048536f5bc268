"""Expand a recipe's `[pretrain]` table into ordinary settings, with the rules in `sizing` and `pretrain_images`.

A run stores and shares only the expanded recipe, so neither a resume nor a joining host applies the rules again.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import Field, model_validator

from trainingkit.config import sizing
from trainingkit.config.pretrain_images import expand_for_images, holds_images
from trainingkit.config.saved import resumable_table, with_stored_defaults
from trainingkit.config.schema import Recipe
from trainingkit.core import hub, toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, DataError, ModelError
from trainingkit.core.files import user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section, check, choose
from trainingkit.core.textfile import read_text
from trainingkit.core.units import format_bytes, format_count, format_plural, parse_count
from trainingkit.core.url_files import cached_copy
from trainingkit.core.urls import is_url
from trainingkit.data.remote import listing_once
from trainingkit.data.sources.corpus import CorpusData
from trainingkit.data.sources.images import ImagesData
from trainingkit.data.text.token_cache import vocabulary_digest
from trainingkit.data.text.token_folder import read_manifest
from trainingkit.data.text.tokenizer import (
    KNOWN_MASKS,
    MIN_BPE_VOCAB,
    WORDPIECE_FILE,
    find_separator,
    load_tokenizer,
    prompt_prefix,
    vocabulary_size,
)
from trainingkit.models import MODELS
from trainingkit.models.config_changes import check_rope_base, updated_config
from trainingkit.models.model_folder import config_folder, model_folder
from trainingkit.tasks.pretrained import Family, Pretrained

EXAMPLE = "trainingkit train pretrain --data corpus/ --size 30M"
LIMITS = {"size": (10**5, 10**11), "tokens": (10**3, 10**14)}
MAX_CONFIG_BYTES = 1 << 22
"""The configuration of an image classifier lists all of its classes twice."""
VOCABULARY_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json")
KNOWN_PADS = ("<pad>", "[PAD]")
MIN_DEFAULT_SIZE = 10**6
BYTES_PER_TOKEN = 4
"""The estimate for a corpus that has no tokenizer yet."""
MIN_VALIDATION_TOKENS = 16
EVALUATIONS, EVALUATED_SHARE = 4, 0.05
"""A short run has up to this many evaluations, which together read this fraction of the number of training samples."""
MAX_EVAL_INTERVAL = 500
MIN_EVAL_SAMPLES, MAX_EVAL_SAMPLES = 64, 2048


class PretrainSection(Section):
    """The `[pretrain]` table, from which all settings that a recipe leaves open are derived."""

    size: int | None = Field(default=None, description="parameters, such as '30M'; default: from the corpus size")
    tokens: int | None = Field(
        default=None, description="tokens to train on; default: 20 per parameter, up to four epochs"
    )

    @model_validator(mode="before")
    @classmethod
    def _parse_counts(cls, values: dict[str, Any]) -> dict[str, Any]:
        return values | {
            key: _parse_count(str(values[key]), f"--{key}", *LIMITS[key]) for key in LIMITS if key in values
        }


def _parse_count(text: str, option: str, low: int, high: int) -> int:
    count = parse_count(text, field=option)
    if not low <= count <= high:
        raise ConfigError(
            f"`{option}` is out of range.",
            field=option,
            found=text,
            expected=f"{format_count(low)} to {format_count(high)}",
            next_step=f"Write the number with its unit, such as {option} 30M.",
        )
    return round(count)


def without_pretrain(table: toml.Table) -> toml.Table:
    """Return a recipe's other tables, for decisions that must be made before any data is read."""
    return {key: value for key, value in table.items() if key != "pretrain"}


@listing_once()
def expand_pretrain(table: toml.Table, run: RunFolder | None = None) -> toml.Table:
    """Replace `[pretrain]`, if present, with derived settings. The recipe's own settings take precedence.

    This prepares the corpus, because the token budget depends on its length. If `run` or `run.folder` holds a
    run, the corpus is prepared by that run's rules, and its optimizer is kept.

    Raises:
        ConfigError, DataError, ModelError: If a setting, the text or the model's configuration is invalid.
    """
    if "pretrain" not in table:
        return table
    own = without_pretrain(table)
    given = check(Recipe, own, options=True)
    expanded = _derive_settings(own, given, _read_target(table["pretrain"], given), run)
    if stored := resumable_table(given, run).get("optimizer"):
        # The snapshot has this optimizer's state. Another length or release may derive other settings.
        expanded["optimizer"] = toml.overlay({"optimizer": stored}, own)["optimizer"]
    return expanded


def _derive_settings(own: toml.Table, given: Recipe, target: PretrainSection, run: RunFolder | None) -> toml.Table:
    """Return the settings in `own`, together with derived ones for everything that they leave open."""
    model = dict(given.model)
    path, revision, changes = model.pop("path", None), model.pop("revision", None), model.pop("config", {})
    config = None if path is None else _read_config(str(path), revision)
    family = None if config is None else _find_family(updated_config(config, changes))
    # `given` defaults to "adamw", so the recipe itself must name the kind.
    uses_adamw = "kind" in own.get("optimizer", {}) and given.optimizer["kind"] == "adamw"
    if _trains_on_images(given, target, family):
        return expand_for_images(own, given, config, target.size, uses_adamw=uses_adamw)

    data: CorpusData = with_stored_defaults(given, run).data_section()
    if config is None:
        size, data = _size_and_vocabulary(target.size, data)
        data, token_settings = _prepare_tokenizer(data, is_masked=False)
        config = _derive_config(size, token_settings["vocab_size"], data, is_required=target.size is not None)
    else:
        is_masked = family == "encoder"
        data = _with_model_vocabulary(data, str(path), revision, config, is_masked=is_masked)
        data, token_settings = _prepare_tokenizer(data, is_masked=is_masked)
    config = updated_config(_with_tokens(config, token_settings), changes)
    check_rope_base(config, changes)
    model["config"] = json.dumps(config)

    pairs = data.model_copy(update={"seq_len": 2}).open().info
    # Each source needs a window in both splits.
    validation = min((each["validation_samples"] for each in pairs.sources), default=pairs.validation_samples)
    if path is None and not changes:
        parameters = sizing.parameter_count(config)
    else:
        parameters = choose(MODELS, model | {"from_scratch": True}, field="model").parameter_count(pairs)
    plan = _plan(given, target, config, parameters, 2 * pairs.train_samples, 2 * validation)
    own |= {"model": model, "data": given.data | data.model_dump(exclude_unset=True, exclude_none=True)}
    base = {"model": {"kind": "hf"}, "data": {"kind": "corpus"}, "eval": _evaluation(plan)}
    derived = plan.tables(is_decoder=family != "encoder", uses_adamw=uses_adamw)
    expanded = toml.overlay(toml.overlay(base, derived), own)
    expanded["batch"]["global"] = plan.global_batch  # `batch.size` limits micro-batches, and leaves the budget alone.
    return expanded


def _read_target(values: object, given: Recipe) -> PretrainSection:
    has_own_sources = given.model.get("kind") == "hf" and given.data.get("kind") in ("corpus", "images")
    if not isinstance(values, Mapping) or not has_own_sources:
        raise ConfigError(
            "`--size`, `--tokens` and the table [pretrain] work only with the pretrain recipe and its model and data.",
            field="pretrain",
            next_step=f'Remove them, add extends = "pretrain" to your recipe, or run: {EXAMPLE}',
        )
    target = check(PretrainSection, values, field="pretrain")
    if given.data.keys().isdisjoint(("path", "sources")):
        raise ConfigError("No data was given.", field="data.path", next_step=f"Pass --data, for example: {EXAMPLE}")
    if not isinstance(given.model.get("config", {}), dict):
        advice = "Pass a whole configuration as --model, or set single values: --set model.config.num_hidden_layers=8"
        raise ConfigError("`model.config` must be a table here.", field="model.config", next_step=advice)
    conflicts = {
        ("--size", "--model"): target.size and "path" in given.model,
        ("--tokens", "run.steps"): target.tokens and given.run.steps,
        ("--tokens", "run.epochs"): target.tokens and given.run.epochs,
        ("--tokenizer", "data.vocab_size"): "tokenizer" in given.data and "vocab_size" in given.data,
    }
    for (option, other), is_conflict in conflicts.items():
        if is_conflict:
            problem = f"`{option}` cannot be combined with `{other}`."
            raise ConfigError(problem, field=option, next_step="Remove one of them.")
    return target


def _find_family(config: dict[str, Any]) -> Family:
    folder = config_folder(json.dumps(config))
    return Pretrained(folder, folder).family


def _trains_on_images(given: Recipe, target: PretrainSection, family: Family | None) -> bool:
    """Return whether the model or the data asks for images, and refuse the options that apply only to text."""
    text_options = {"--tokens": target.tokens, "--tokenizer": given.data.get("tokenizer")}
    option = next((name for name, value in text_options.items() if value), None)
    asks_for_images = given.data["kind"] == "images" or family == "vision"
    if not asks_for_images and (option is not None or not holds_images(given.data.get("path"))):
        return False
    if option is not None:
        advice = "Remove it. To choose the length of the run, add for example --set run.epochs=10."
        raise ConfigError(f"`{option}` does not apply to images.", field=option, next_step=advice)
    if family not in (None, "vision"):
        advice = "Pass the configuration of a model such as ResNet or ViT, or omit --model."
        raise ConfigError("This model cannot classify images.", field="--model", next_step=advice)
    return True


def _size_and_vocabulary(size: int | None, data: CorpusData) -> tuple[int, CorpusData]:
    text_bytes = data.text_bytes()
    size = size or max(MIN_DEFAULT_SIZE, text_bytes // BYTES_PER_TOKEN // sizing.TOKENS_PER_PARAMETER)
    if "vocab_size" not in data.model_fields_set:
        data = data.model_copy(update={"vocab_size": sizing.vocab_size_for(size, text_bytes)})
    return size, data


def _config_file(name: str) -> Path | None:
    """Return the local file if `--model` names a configuration, and not a folder or a Hub model."""
    if Path(name).suffix.lower() != ".json":
        return None
    file = cached_copy(name, field="model.path") if is_url(name) else user_path(name)
    return file if file.is_file() else None


def _read_config(name: str, revision: str | None) -> dict[str, Any]:
    """Return the configuration that `--model` names, without the entries that describe its weights."""
    file = _config_file(name) or model_folder(user_path(name), revision) / "config.json"
    try:
        config = json.loads(read_text(file, field="--model", max_bytes=MAX_CONFIG_BYTES))
        if not isinstance(config, dict) or "model_type" not in config:
            raise ValueError("it has no model_type")
    except (OSError, ValueError, RecursionError) as error:
        raise ModelError(
            f"The model's configuration cannot be used: {error}.",
            field="--model",
            found=str(file),
            next_step="Pass the config.json of a transformers model, or use --size instead.",
        ) from error
    about_weights = ("quantization_config", "dtype", "torch_dtype", "_name_or_path", "auto_map")
    return {key: value for key, value in config.items() if key not in about_weights}


def _with_model_vocabulary(
    data: CorpusData, name: str, revision: str | None, config: dict[str, Any], *, is_masked: bool
) -> CorpusData:
    """Return the data settings with the tokenizer or the vocabulary size of `--model`, unless they have their own."""
    if {"tokenizer", "vocab_size"} & data.model_fields_set or data.token_folder():
        return data
    files = (*VOCABULARY_FILES, WORDPIECE_FILE) if is_masked else VOCABULARY_FILES
    if not _config_file(name) and hub.matching_files(model_folder(user_path(name), revision), files):
        return data.model_copy(update={"tokenizer": name, "tokenizer_revision": revision})
    if isinstance(entries := config.get("vocab_size"), int):
        return data.model_copy(update={"vocab_size": min(max(entries, MIN_BPE_VOCAB), 1 << 20)})
    return data


def _prepare_tokenizer(data: CorpusData, *, is_masked: bool) -> tuple[CorpusData, dict[str, Any]]:
    """Return the data settings with their tokenizer pinned, and the tokenizer's entries for config.json."""
    data = data.pinned()
    path = data.tokenizer_path()
    tokenizer = load_tokenizer(path)
    tokens = data.token_folder()
    end = read_manifest(user_path(tokens.path)).separator_id if tokens else find_separator(tokenizer, path, None)[1]
    entries = vocabulary_size(tokenizer)
    update: dict[str, Any] = {"vocab_digest": vocabulary_digest(tokenizer)}
    if tokens or data.tokenizer:
        update["vocab_size"] = max(entries, MIN_BPE_VOCAB)
    prefix = prompt_prefix(tokenizer)
    start = prefix[0] if prefix else end
    settings = {"vocab_size": entries, "bos_token_id": start, "eos_token_id": end, "pad_token_id": None}
    if is_masked:  # The tokenizer gets the same tokens in `tasks.kinds.masked_lm.add_missing_tokens`.
        vocabulary = tokenizer.get_vocab()
        if vocabulary.keys().isdisjoint(KNOWN_MASKS):
            settings["vocab_size"] = entries + 1
        settings["pad_token_id"] = next((vocabulary[name] for name in KNOWN_PADS if name in vocabulary), end)
    return data.model_copy(update=update), settings


def _with_tokens(config: dict[str, Any], settings: dict[str, Any]) -> dict[str, Any]:
    """Add the tokenizer's settings to a configuration. An embedding that is already large enough keeps its size."""
    if isinstance(config.get("text_config"), dict):
        return config | {"text_config": _with_tokens(config["text_config"], settings)}
    rows = config.get("vocab_size")
    return config | settings | {"vocab_size": max(settings["vocab_size"], rows if isinstance(rows, int) else 0)}


def _derive_config(size: int, vocab_size: int, data: CorpusData, *, is_required: bool) -> dict[str, Any]:
    config = sizing.model_config(size, vocab_size)
    if is_required and (smallest := sizing.parameter_count(config)) > 1.25 * size:
        raise ConfigError(
            "`--size` is too small for the vocabulary.",
            field="--size",
            found=f"{format_count(size)} parameters and {vocab_size:,} tokens",
            next_step=f"Use at least --size {math.ceil(smallest / 1e6)}M, or a smaller tokenizer.",
        )
    return config | {"max_position_embeddings": max(config["max_position_embeddings"], data.seq_len)}


def _plan(
    given: Recipe, target: PretrainSection, config: dict[str, Any], parameters: int, train: int, validation: int
) -> sizing.TrainingPlan:
    """Plan the run, keeping the recipe's explicit settings. `train` and `validation` are token counts."""
    if min(train, validation) < MIN_VALIDATION_TOKENS:
        found = f"{train} training and {validation} validation tokens"
        raise DataError(
            "There is too little text to pretrain on.", field="data.path", found=found, next_step="Add text."
        )
    tokens = target.tokens or round((given.run.epochs or 0) * train) or sizing.token_budget(parameters, train)
    if "seq_len" in given.data:
        seq_len = given.data_section().seq_len
    else:
        longest = 1 << (min(train, validation).bit_length() - 1)
        seq_len = min(sizing.plan_training(config, parameters, tokens).seq_len, longest)
    plan = sizing.plan_training(config, parameters, tokens, seq_len, given.batch.global_size)
    if given.run.steps is None:
        return plan
    tokens = given.run.steps * plan.global_batch * seq_len
    return sizing.plan_training(config, parameters, tokens, seq_len, plan.global_batch)


def _evaluation(plan: sizing.TrainingPlan) -> dict[str, int]:
    affordable = int(EVALUATED_SHARE * plan.steps * plan.global_batch / MIN_EVAL_SAMPLES)
    every = min(math.ceil(plan.steps / min(max(affordable, 1), EVALUATIONS)), MAX_EVAL_INTERVAL)
    samples = round(EVALUATED_SHARE * every * plan.global_batch)
    return {"every": every, "samples": min(max(samples, MIN_EVAL_SAMPLES), MAX_EVAL_SAMPLES)}


def with_pretraining_plan(recipe: Recipe, info: DataInfo, parameters: int | None) -> DataInfo:
    """Add the summary and the warnings of a pretraining run to `info`. For other runs, return it unchanged."""
    if "config" not in recipe.model or not parameters:
        return info
    if recipe.data.get("kind") == "images":
        return _with_image_plan(recipe, info, parameters)
    if recipe.data.get("kind") != "corpus" or not info.seq_len:
        return info
    steps = recipe.total_steps(info, recipe.workers)
    batch = recipe.samples_per_step(recipe.workers)
    tokens = steps * batch * info.seq_len
    corpus = info.train_samples * info.seq_len
    lines = [
        _describe_model(recipe, parameters),
        f"Budget:     {format_count(tokens)} tokens, {tokens / parameters:.3g} per parameter, "
        f"{tokens / corpus:.3g} epochs",
        f"Batch:      {format_plural(steps, 'step')} of batch.global = {batch} sequences of {info.seq_len} tokens",
        *_describe_optimization(recipe, steps),
    ]
    warnings = []
    needed = sizing.TOKENS_PER_PARAMETER * parameters / sizing.MAX_EPOCHS
    if corpus < 0.9 * needed and recipe.phase.run is None:
        suitable = float(f"{parameters * corpus / needed:.2g}")
        smaller = f", or use --size {format_count(suitable).replace(' ', '')}" if suitable >= LIMITS["size"][0] else ""
        warnings.append(
            f"The corpus is too small for {format_count(parameters)} parameters: it has {format_count(corpus)} tokens, "
            f"and this size needs {format_count(needed)} (about {format_bytes(needed * (info.bytes_per_token or 1))}). "
            f"For a full run, add text{smaller}."
        )
    epochs = {each["name"]: steps * batch * each["share"] / each["train_samples"] for each in info.sources}
    if epochs:
        lines.insert(2, f"Epochs:     {', '.join(f'{name} {count:.3g}' for name, count in epochs.items())}")
        warnings += [
            f"The run repeats {name} {count:.3g} times, so the model may memorize it."
            for name, count in epochs.items()
            if count > 1.1 * sizing.MAX_EPOCHS
        ]
    elif tokens > 1.1 * sizing.MAX_EPOCHS * corpus:
        warnings.append(f"The run repeats the corpus {tokens / corpus:.3g} times, so the model may memorize it.")
    return replace(info, overview=(*info.overview, *lines), warnings=(*info.warnings, *warnings))


def _with_image_plan(recipe: Recipe, info: DataInfo, parameters: int) -> DataInfo:
    steps = recipe.total_steps(info, recipe.workers)
    batch = recipe.samples_per_step(recipe.workers)
    shape = " x ".join(map(str, info.image_shape or ()))
    data: ImagesData = recipe.data_section()
    techniques = list(data.methods)
    if data.smoothing:
        techniques.append(f"label smoothing {data.smoothing:g}")
    if recipe.averages_weights:
        techniques.append("averaged weights")
    augmentation = ", ".join(techniques) or "none; for photos, add --set data.augment=photos"
    lines = [
        f"Images:     {info.train_samples:,} for training and {info.validation_samples:,} for validation, "
        f"{shape}, in {info.classes} classes",
        f"Augment:    {augmentation}",
        _describe_model(recipe, parameters),
        f"Batch:      {format_plural(steps, 'step')} of batch.global = {batch} images, "
        f"{steps * batch / info.train_samples:.3g} epochs",
        *_describe_optimization(recipe, steps),
    ]
    return replace(info, overview=(*info.overview, *lines))


def _describe_model(recipe: Recipe, parameters: int) -> str:
    config = json.loads(recipe.model["config"])
    labels = {"num_hidden_layers": "{} layers", "hidden_size": "width {}", "num_attention_heads": "{} heads"}
    shape = "".join(f", {label.format(config[key])}" for key, label in labels.items() if key in config)
    weights = "random weights" if recipe.phase.run is None else f"weights of step {recipe.phase.step}"
    return f"Model:      {config.get('model_type')} with {format_count(parameters)} parameters{shape}; {weights}"


def _describe_optimization(recipe: Recipe, steps: int) -> list[str]:
    optimizer = recipe.optimizer_section().model_dump()
    rates = ", ".join(f"{key} {value:.3g}" for key, value in optimizer.items() if key.endswith("lr") and value)
    schedule = recipe.schedule_section()
    phases = f"warm-up until step {schedule.warmup(steps):,}"
    if decay := schedule.decay_start(steps):
        phases += f", decay after step {decay:,}"
    elif decay == 0:
        phases = "decay from the first step"
    return [f"Optimizer:  {recipe.optimizer['kind']}, {rates}", f"Schedule:   {recipe.schedule['kind']}, {phases}"]
