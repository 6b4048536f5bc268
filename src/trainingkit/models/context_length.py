"""Declare the context length that a transformers model was trained with, where its positions allow that."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from trainingkit.compat.transformers import rope_parameters
from trainingkit.models.export_files import CONFIG, read_json, update_json
from trainingkit.models.model_folder import read_config

_INDEPENDENT_ROPE_TYPES = ("default", "linear", "llama3")
"""The other kinds of RoPE, such as "dynamic" and "yarn", derive their frequencies from the declared length."""


def has_open_context(config: Any) -> bool:
    """Return whether a language model's `max_position_embeddings` affects neither its weights nor its outputs."""
    rope = rope_parameters(config)
    tables = [each for each in rope.values() if isinstance(each, dict)] or [rope]  # Layer types may have their own.
    kinds = [table.get("rope_type", table.get("type", "default")) for table in tables]
    return bool(rope) and all(kind in _INDEPENDENT_ROPE_TYPES for kind in kinds)


def declare_trained_length(folder: Path, seq_len: int) -> None:
    """Raise the context length in an export's config.json to `seq_len`, since servers refuse longer prompts."""
    if not (folder / CONFIG).is_file():  # An adapter has no configuration of its own.
        return
    values = read_json(folder / CONFIG)
    text = values.get("text_config") or values
    declared = text.get("max_position_embeddings") or 0
    if 0 < declared < seq_len and has_open_context(read_config(folder).get_text_config()):
        text["max_position_embeddings"] = seq_len
        update_json(folder / CONFIG, values)
