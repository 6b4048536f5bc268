"""Load a recipe from TOML and overrides. This module also exports the public names of `schema` and `saved`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from trainingkit.config.pretrain import expand_pretrain, without_pretrain
from trainingkit.config.saved import (
    check_recipe_file,
    read_stored_recipe,
    resolved_text,
    save_recipe,
    with_stored_defaults,
)
from trainingkit.config.schema import KitConfig, Recipe
from trainingkit.core import toml
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.files import user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.data import SOURCES

__all__ = [
    "KitConfig",
    "Recipe",
    "bundled_recipes",
    "check_recipe_file",
    "find_recipe",
    "load_kit_config",
    "load_recipe",
    "load_run_recipe",
    "resolved_text",
    "save_recipe",
]

BUNDLED = (Path(__file__).parents[1] / "recipes", Path(__file__).parents[3] / "recipes")
"""The locations of the bundled recipes in an installed wheel and in a source checkout."""

ATTACH_DEFAULTS: toml.Table = {
    "run": {"threads": None, "tune": False, "fused_kernels": "off"},
    "step": {"clip_norm": 0.0},
    "precision": {"compute": "fp32", "auto_fp16": False},
    "memory": {"chunked_loss": "off"},
}
"""Defaults for `attach` that differ from a recipe's, because the script's own code decides these things."""
RECIPE_ONLY_KEYS = {*Recipe.model_fields, "pretrain"} - KitConfig.model_fields.keys()
"""Recipe keys that `attach` does not accept, because the script builds those objects itself."""


def bundled_recipes() -> dict[str, Path]:
    """Return the path of each bundled recipe, by name."""
    recipes: dict[str, Path] = {}
    for folder in BUNDLED:
        for path in sorted(folder.glob("*.toml")):
            recipes.setdefault(path.stem, path)
    return recipes


def find_recipe(name: str) -> Path:
    """Return the file for a recipe path or the name of a bundled recipe.

    Raises:
        ConfigError: If `name` is neither.
    """
    path = user_path(name)
    if path.suffix == ".toml" or path.is_file():
        return path
    known = bundled_recipes()
    if name in known:
        return known[name]
    close = nearest(name, known)
    next_step = f"Did you mean {close!r}?" if close else "Choose one of these, or write a file."
    if "/" in name or (path / "config.json").is_file():
        next_step = f"If this is a model, use: finetune --model {name} --data FILE"
    raise ConfigError(
        f"There is no recipe called {name!r}.",
        field="RECIPE",
        found=repr(name),
        expected="a .toml file, or one of: " + ", ".join(sorted(known)),
        next_step=next_step,
    )


def load_recipe(name: str, overrides: Iterable[str] = ()) -> Recipe:
    """Read a recipe, apply `section.key=value` overrides, and resolve it with `resolve_recipe`.

    Raises:
        ConfigError: If the file or a setting is invalid.
    """
    overrides = list(overrides)
    recipe = read_recipe(name, overrides)
    return resolve_recipe(with_stored_defaults(recipe, None, inherits_batch=inherits_global_batch(name, overrides)))


def inherits_global_batch(name: str, overrides: Sequence[str]) -> bool:
    """Return whether a recipe has a `batch.global` that is only the default of a bundled recipe."""
    path, bundled = find_recipe(name), bundled_recipes()
    table = toml.apply_overrides(toml.load(path, named=bundled), overrides)
    if not isinstance(batch := table.get("batch"), dict) or "global" not in batch:
        return False
    own = toml.apply_overrides({} if path in bundled.values() else toml.read(path), overrides)
    defaults = [toml.read(each).get("batch", {}).get("global") for each in bundled.values()]
    return "global" not in own.get("batch", {}) and batch["global"] in defaults


def read_recipe(
    name: str, overrides: Iterable[str] = (), *, derive: bool = True, run: RunFolder | None = None
) -> Recipe:
    """Read a recipe and apply overrides, without resolving it.

    Args:
        derive: Whether to expand a `[pretrain]` table, which reads the data. Otherwise the table is ignored.
        run: The run folder, if it is not `run.folder`. A stored run there determines how the data is prepared.
    """
    path, overrides = find_recipe(name), list(overrides)
    table = toml.apply_overrides(toml.load(path, named=bundled_recipes()), overrides)
    recipe = check(Recipe, expand_pretrain(table, run) if derive else without_pretrain(table), options=True)
    if recipe.step.accumulate > 1 and inherits_global_batch(name, overrides):
        # Accumulation asks for a larger batch, which the default of `batch.global` must not cancel.
        return recipe.with_batch_size(recipe.batch.micro_size, accumulate=recipe.step.accumulate)
    return recipe


def resolve_recipe(recipe: Recipe) -> Recipe:
    """Validate every section, pin Hub names to commits, and fill in the learning rate for pretrained weights.

    Raises:
        ConfigError: If a setting is invalid or a Hub name cannot be resolved.
    """
    _require_sources(recipe)
    model, data, optimizer = recipe.model_section(), recipe.data_section(), recipe.optimizer_section()
    recipe.schedule_section()
    if (recipe.run.steps is None) == (recipe.run.epochs is None):
        raise ConfigError(
            "A recipe must say how long to train, with either `run.steps` or `run.epochs`.",
            field="run.steps",
            found="nothing" if recipe.run.steps is None else "both settings",
            expected="a number of steps or a number of epochs",
            next_step="Set one of them, for example with --set run.steps=100.",
        )
    update: dict[str, Any] = {}
    if commit := model.hub_commit():
        update["model"] = {**recipe.model, "revision": commit}
    revisions = {"revision", "validation_revision", "tokenizer_revision", "chat_template_revision", "sources"}
    if commits := data.pinned().model_dump(include=revisions, exclude_none=True):
        update["data"] = {**recipe.data, **commits}
    lora = recipe.lora
    if lora.adapter is not None:
        lora = update["lora"] = lora.resolved()
    supports_4_bits = recipe.parallel.weight_shards == 1 and not recipe.parallel.splits_layers
    if lora.rank and supports_4_bits and (stored := model.stored_quantization()):
        update["model"] = {"quantization": stored, **update.get("model", recipe.model)}
    if model.is_pretrained() and optimizer.FINETUNING_RATES.keys() - recipe.optimizer.keys():
        rates = optimizer.finetuning_rates(model.pretraining_lr(), lora=bool(lora.rank))
        update["optimizer"] = {**rates, **recipe.optimizer}
    return recipe.model_copy(update=update)


def _require_sources(recipe: Recipe) -> None:
    """Name the missing option if a recipe such as `finetune` is used without `--model` or `--data`."""
    for name, table, kind in (("model", recipe.model, "hf"), ("data", recipe.data, "auto")):
        has_source = "config" in table or nearest("path", table)  # A misspelled key gets its own error later.
        if table.get("kind") == kind and not has_source:
            raise ConfigError(
                f"No {name} was given.",
                field=f"{name}.path",
                found="nothing",
                expected="a local path or a Hugging Face Hub name",
                next_step=f"Pass --{name} or --set {name}.path=..., for example: trainingkit train finetune "
                "--model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl",
            )


def source_overrides(recipe: str, *, model: str | None = None, data: str | Sequence[str] | None = None) -> list[str]:
    """Translate the `--model` and `--data` options into overrides for the named recipe."""
    overrides: list[str] = []
    if model is not None:
        overrides += ["model.kind=hf", f"model.path={_quote_path(model)}"]
    if data is not None:
        table = toml.load(find_recipe(recipe), named=bundled_recipes()).get("data")
        kind = SOURCES.find(str(table.get("kind"))) if isinstance(table, dict) else None
        if kind is None or "path" not in SOURCES.get(kind, field="data.kind").model_fields:
            overrides.append("data.kind=auto")
        paths = list(map(_quote_path, [data] if isinstance(data, str) else data))
        is_list = len(paths) > 1 or (isinstance(table, dict) and "extra_paths" in table)
        overrides.append(f"data.path=[{', '.join(paths)}]" if is_list else f"data.path={paths[0]}")
    return overrides


def _quote_path(path: str) -> str:
    """Quote a path as a TOML string. `./name` becomes absolute so that it is never taken for a Hub name."""
    return json.dumps(str(Path(path).absolute()) if path.startswith("./") else path, ensure_ascii=False)


def load_run_recipe(run: RunFolder, overrides: Iterable[str] = ()) -> Recipe:
    """Load the resolved recipe from a run folder, and apply `section.key=value` overrides.

    Raises:
        RunFolderError: If the run was created by `attach`, so that only its script can resume it.
        ConfigError: If the file was edited or is invalid.
    """
    check_recipe_file(run.recipe)
    table = read_stored_recipe(run)
    if "model" not in table:
        raise RunFolderError(
            "This run was made by a script of your own, so only that script can rebuild its model and data.",
            field="RUN",
            found=str(run.root),
            expected="a run that `trainingkit train` made",
            next_step="To continue it, start that script again with the same run.folder.",
        )
    table = expand_pretrain(toml.apply_overrides(table, overrides), run)
    return resolve_recipe(check(Recipe, table, options=True))


def load_kit_config(
    source: str | Path | Mapping[str, Any] | KitConfig | None, defaults: toml.Table = ATTACH_DEFAULTS
) -> KitConfig:
    """Load the settings for `attach` from a TOML file or a mapping, on top of `defaults`.

    If the settings extend a recipe, they inherit only the keys that apply to a custom loop.

    Raises:
        ConfigError: If the file is missing or a setting is invalid.
    """
    if isinstance(source, Recipe):
        return source
    if isinstance(source, KitConfig):
        given = source.model_dump(exclude_unset=True)
    elif isinstance(source, Mapping):
        given = toml.extend(source, Path("these settings"), named=bundled_recipes())
        given = _drop_inherited_recipe_keys(source, given)
    elif source is None:
        given = {}
    else:
        remedy = "Pass the path of a TOML file, a mapping, or nothing for the defaults."
        path = user_path(source)
        given = toml.load(path, field="config", remedy=remedy, named=bundled_recipes())
        given = _drop_inherited_recipe_keys(toml.read(path), given)
    config = check(KitConfig, toml.overlay(defaults, given))
    if config.run.epochs is not None:
        raise ConfigError(
            "`run.epochs` does not apply to a custom training loop.",
            field="run.epochs",
            found=config.run.epochs,
            next_step="Loop over kit.epochs(N) in the script, or set run.steps.",
        )
    return config


def _drop_inherited_recipe_keys(explicit: Mapping[str, Any], merged: toml.Table) -> toml.Table:
    """Drop recipe-only settings that were inherited. Explicit ones are kept, so that validation rejects them."""
    if isinstance(merged.get("run"), dict) and "epochs" not in explicit.get("run", {}):
        merged = {**merged, "run": {key: value for key, value in merged["run"].items() if key != "epochs"}}
    if isinstance(batch := merged.get("batch"), dict) and (
        RECIPE_ONLY_KEYS & merged.keys() or batch.keys() - {"global"}
    ):
        merged = {**merged, "batch": explicit.get("batch", {})}  # A recipe's batch suits its own model and data.
    return {key: value for key, value in merged.items() if key in explicit or key not in RECIPE_ONLY_KEYS}
