"""Drop the recipe keys that no longer exist, and complete the recipes that earlier releases stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trainingkit.core.toml import Table

RETIRED_KEYS: tuple[str, ...] = (
    "data.preparation",
    "data.legacy_tables",
)
"""Keys, as `table.key`, that are accepted and ignored."""

_IMPLIED_VALUES: dict[tuple[str, str | None], Table] = {
    ("data", None): {"preprocessing": "plain"},
    ("data", "text"): {"raw": True, "truncate": True},
    ("data", "auto"): {"truncate": True},
    ("data", "hf"): {"truncate": True},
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


def drop_retired_keys(recipe: Mapping[str, Any]) -> tuple[Table, list[str]]:
    """Return a recipe without its retired keys, and the names of those that it had."""
    kept = dict(recipe)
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
    recipe = dict(stored)
    if "model" not in recipe:  # A script builds its own model and data.
        return drop_retired_keys(recipe)[0]
    for name, implied in _implied_values(recipe).items():
        recipe[name] = implied | recipe[name]
    return drop_retired_keys(recipe)[0]


def defining_settings(recipe: Mapping[str, Any]) -> dict[str, Table]:
    """Return the settings of an upgraded recipe that a repeated command must take from it, by table.

    The command does not name them, and today's defaults would give it another model or another input.
    """
    return {name: {key: recipe[name][key] for key in keys} for name, keys in _implied_values(recipe).items()}


def _implied_values(recipe: Mapping[str, Any]) -> dict[str, Table]:
    """Return the entries of `_IMPLIED_VALUES` that apply to a recipe, by table."""
    tables: dict[str, Table] = {}
    for (name, kind), values in _IMPLIED_VALUES.items():
        if name in recipe and kind in (None, recipe[name].get("kind")):
            tables[name] = tables.get(name, {}) | values
    return tables
