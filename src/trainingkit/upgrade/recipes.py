"""Drop the recipe keys that no longer exist, and complete the recipes that earlier releases stored."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from trainingkit.core.coerce import coerce
from trainingkit.core.toml import Table

RETIRED_KEYS: tuple[str, ...] = (
    "data.preparation",
    "data.legacy_tables",
    "parallel.fast_step",
    "precision.auto_int8",
    "precision.fp16_base",
    "precision.fused_sampling",
    "precision.keep_fp16",
    "run.fused_version",
)
"""Keys, as `table.key`, that are accepted and ignored."""

_IMPLIED_VALUES: dict[tuple[str, str | None], Table] = {
    ("data", None): {"preprocessing": "plain"},
    ("data", "text"): {"raw": True, "truncate": True, "skip_unusable": True},
    ("data", "auto"): {"truncate": True, "skip_unusable": True, "document_attention": False},
    ("data", "hf"): {"truncate": True, "skip_unusable": True},
    ("data", "corpus"): {"skip_unusable": True, "document_attention": False, "stream": "off"},
    ("data", "tokens"): {"document_attention": False},
    ("data", "images"): {"skip_unusable": True},
    ("model", "hf"): {"whole_checkpoint": False, "balance_experts": False, "init": "eager"},
    ("model", "llama"): {"init": "eager"},
    ("lora", None): {"skip_fused": False, "train_tokens": False},
    ("optimizer", "muon"): {"ns_form": "iterated"},
    ("parallel", None): {"tied_rows": False, "boundary": "none"},
    ("precision", None): {"frozen": "exact"},
}
"""What a run did before its release had a key, by table and by `kind` (None: every kind).

Only keys that define the model's tensors, its objective or its input belong here, those whose default is lossy, and
those without which a journal does not replay. For all others, a stored run gets today's default.
"""
_FIRST_LIMITS = {"max_ratio": 10.0, "min_density": 0.05}
_URL = re.compile(r"[A-Za-z][\w+.:-]+:/")


def drop_retired_keys(recipe: Mapping[str, Any]) -> tuple[Table, list[str]]:
    """Return a recipe without its retired keys, and the names of those that it had."""
    kept = _with_exact_base(recipe)
    dropped = []
    for dotted in RETIRED_KEYS:
        name, _, key = dotted.partition(".")
        table = kept.get(name)
        if isinstance(table, Mapping) and key in table:
            kept[name] = {other: value for other, value in table.items() if other != key}
            dropped.append(dotted)
    return kept, dropped


def upgrade_recipe(stored: Mapping[str, Any]) -> Table:
    """Return a run folder's recipe as today's release would have stored it.

    A stored recipe lists all defaults, so a missing key is one that its release did not have.
    """
    recipe = _with_local_paths(stored)
    if (sync := recipe.get("sync", {})).items() >= _FIRST_LIMITS.items() and "owners" not in sync:
        # Version 0.1 stored its default limits, and its journals of "auto" have the embeddings in bf16.
        embeddings = {"embeddings": False} if sync.get("codec") == "auto" else {}
        recipe["sync"] = embeddings | {key: value for key, value in sync.items() if key not in _FIRST_LIMITS}
    if "model" not in recipe:  # A script builds its own model and data.
        return drop_retired_keys(recipe)[0]
    if (precision := recipe.get("precision")) and "auto_fp16" not in precision:
        # Up to 0.3.0, `frozen = "auto"` never chose int8. Today's recipes lack `auto_int8` too, but have `auto_fp16`.
        recipe["precision"] = {"auto_int8": False, "auto_fp16": True, **precision}
    for name, implied in _implied_values(recipe).items():
        recipe[name] = implied | recipe[name]
    return drop_retired_keys(recipe)[0]


def defining_settings(recipe: Mapping[str, Any]) -> dict[str, Table]:
    """Return the settings of an upgraded recipe that a repeated command must take from it, by table.

    The command does not name them, and today's defaults would give it another model or another input.
    """
    settings = {name: {key: recipe[name][key] for key in keys} for name, keys in _implied_values(recipe).items()}
    data = recipe.get("data", {})
    # The stored length may be a former default, or one that the launcher has chosen for the memory.
    if data.get("kind") in ("auto", "text", "hf") and "seq_len" in data:
        settings["data"]["seq_len"] = data["seq_len"]
    return settings


def _with_exact_base(recipe: Mapping[str, Any]) -> Table:
    """Turn `precision.auto_int8 = false` into `frozen = "exact"`, because ignoring it would allow a lossy format."""
    precision = recipe.get("precision")
    if (
        not isinstance(precision, Mapping)
        or coerce(precision.get("auto_int8", True), bool, name="auto_int8") is not False
    ):
        return dict(recipe)
    precision = {key: value for key, value in precision.items() if key != "auto_int8"}
    if precision.get("frozen", "auto") == "auto":
        precision["frozen"] = "exact"
    return {**recipe, "precision": precision}


def _with_local_paths(stored: Mapping[str, Any]) -> Table:
    """Spell out output paths that look like URLs. Up to 0.7.0, `s3://bucket` named the local folder `s3:/bucket`."""
    recipe = copy.deepcopy(dict(stored))
    outputs = [(recipe.get("run", {}), "folder"), *((tracker, "log_dir") for tracker in recipe.get("trackers", ()))]
    for table, key in outputs:
        if _URL.match(table.get(key, "")):
            table[key] = str(Path(table[key]).absolute())
    return recipe


def _implied_values(recipe: Mapping[str, Any]) -> dict[str, Table]:
    """Return the entries of `_IMPLIED_VALUES` that apply to a recipe, by table."""
    tables: dict[str, Table] = {}
    for (name, kind), values in _IMPLIED_VALUES.items():
        if name in recipe and kind in (None, recipe[name].get("kind")):
            tables[name] = tables.get(name, {}) | values
    return tables
