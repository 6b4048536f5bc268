"""Apply `model.config` to the entries of a config.json, in which RoPE's settings have several places.

transformers 4 reads `rope_theta` and the table `rope_scaling`. transformers 5 reads `rope_scaling` or else
`rope_parameters`, and takes `rope_theta` only if that table has none. GPT-NeoX calls that key `rotary_emb_base`.
"""

from __future__ import annotations

import json
from typing import Any

from trainingkit.compat.transformers import rope_parameters
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.models.model_folder import config_folder, read_config

Config = dict[str, Any]
_ROPE_TABLES = ("rope_scaling", "rope_parameters")


def rope_table(config: Config) -> Config:
    """Return the table of RoPE settings that transformers 5 reads, or an empty one."""
    return next((config[key] for key in _ROPE_TABLES if config.get(key) and isinstance(config[key], dict)), {})


def updated_config(config: Config, changes: Config) -> Config:
    """Apply changes. Those of `text_config` and RoPE keep the other entries, and reach each place of a setting."""
    updated = config | changes
    if isinstance(config.get("text_config"), dict) and isinstance(changes.get("text_config"), dict):
        updated["text_config"] = updated_config(config["text_config"], changes["text_config"])

    given = rope_table(changes)
    theta = changes.get("rope_theta") or changes.get("rotary_emb_base") or given.get("rope_theta")
    if not given and theta is None:
        return updated
    rope = toml.overlay(rope_table(config), given)
    if "type" in given:  # This older name would lose against an existing `rope_type`.
        rope["rope_type"] = given["type"]
    if theta is not None:
        updated["rope_theta"] = theta
        if "rotary_emb_base" in updated:
            updated["rotary_emb_base"] = theta
        if "rope_theta" in rope:
            rope["rope_theta"] = theta
    return updated | {key: rope for key in _ROPE_TABLES if isinstance(updated.get(key), dict)}


def check_rope_base(config: Config, changes: Config) -> None:
    """Check that the model uses the `rope_theta` of `changes`, which have been applied to `config`.

    Raises:
        ConfigError: If the model reads its base from another place.
    """
    theta = changes.get("rope_theta")
    if theta is None:
        return
    rope = rope_parameters(read_config(config_folder(json.dumps(config))).get_text_config())
    by_layer_type = {name: table for name, table in rope.items() if isinstance(table, dict)}
    if not rope or any(table.get("rope_theta") == theta for table in (rope, *by_layer_type.values())):
        return
    parent = "model.config.text_config" if "text_config" in config else "model.config"
    keys = [f"{parent}.rope_parameters.{name}.rope_theta" for name in by_layer_type]
    raise ConfigError(
        "This model would ignore `rope_theta`.",
        field="model.config.rope_theta",
        next_step=f"Set {' or '.join(keys) or f'{parent}.rope_parameters.rope_theta'} instead.",
    )
