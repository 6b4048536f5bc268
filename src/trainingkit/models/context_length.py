"""Declare the context length that a transformers model was trained with, where its positions allow that."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from trainingkit.compat.transformers import rope_parameters
from trainingkit.models.export_files import CONFIG, read_json, update_json

CONFIGURED_POSITIONS = "trainingkit_configured_positions"
"""The key in config.json of the context length before an export lowered it. Fine-tunes keep rows whole up to it."""
_INDEPENDENT_ROPE_TYPES = ("default", "linear", "llama3")
"""The other kinds of RoPE, such as "dynamic" and "yarn", derive their frequencies from the declared length."""


def has_open_context(config: Any) -> bool:
    """Return whether a language model's `max_position_embeddings` affects neither its weights nor its outputs."""
    if getattr(config, "position_embedding_type", None) == "absolute":  # ESM has RoPE settings also with a table.
        return False
    rope = rope_parameters(config)
    tables = [each for each in rope.values() if isinstance(each, dict)] or [rope]  # Layer types may have their own.
    kinds = [table.get("rope_type", table.get("type", "default")) for table in tables]
    return bool(rope) and all(kind in _INDEPENDENT_ROPE_TYPES for kind in kinds)


def accepted_positions(config: Any) -> int | None:
    """Return the longest sequence that a language model may be fine-tuned on or prompted with, or None for any."""
    positions = getattr(config, "max_position_embeddings", None) or getattr(config, "max_seq_len", None)
    if not positions or positions < 0:
        return None
    configured = getattr(config, CONFIGURED_POSITIONS, None)
    return max(positions, configured) if isinstance(configured, int) else positions


def declare_trained_length(folder: Path, config: Any, seq_len: int, *, is_from_scratch: bool) -> None:
    """Set the context length in an export's config.json, since servers take it for what the model can do.

    Args:
        config: The model's transformers configuration.
        seq_len: The longest samples that it was trained on, or 0 if they are not text.
        is_from_scratch: Whether it has never seen longer ones. Otherwise the length only rises.
    """
    text_config = config.get_text_config()
    declared = getattr(text_config, "max_position_embeddings", None) or 0
    # An encoder-decoder model's labels may be longer than `seq_len`.
    may_lower = is_from_scratch and not config.is_encoder_decoder
    length = seq_len if may_lower else max(seq_len, declared)
    if not (seq_len and declared > 0 and length != declared and has_open_context(text_config)):
        return
    values = read_json(folder / CONFIG)
    text = values if text_config is config else values.get("text_config")
    if not text:  # The language model's settings have another name.
        return
    text[text_config.attribute_map.get("max_position_embeddings", "max_position_embeddings")] = length
    if length < declared:
        text[CONFIGURED_POSITIONS] = accepted_positions(text_config)
    update_json(folder / CONFIG, values)
