"""Adapt the config.json of a model to a phase, which may train it on longer sequences."""

from __future__ import annotations

import json

from trainingkit.compat.transformers import rope_parameters
from trainingkit.core.errors import ConfigError
from trainingkit.models.config_changes import Config, check_rope_base, updated_config
from trainingkit.models.context_length import has_open_context
from trainingkit.models.model_folder import config_folder, read_config


def with_context(config: Config, *, seq_len: int, trained_len: int, changes: Config) -> Config:
    """Return a configuration for sequences of `seq_len` tokens.

    Args:
        trained_len: The longest sequences that the model has been trained on.
        changes: The user's own entries, which take precedence.

    Raises:
        ConfigError: If the model cannot take sequences of that length, or would ignore its new `rope_theta`.
    """
    updated = updated_config(config, changes)
    check_rope_base(updated, changes)
    is_nested = isinstance(config.get("text_config"), dict)
    own = changes.get("text_config", {}) if is_nested else changes
    text = _text_changes(updated, seq_len, trained_len, own) | own
    longer = updated_config(config, (changes | {"text_config": text}) if is_nested else text)
    check_rope_base(longer, text)
    return longer


def _text_changes(whole: Config, seq_len: int, trained_len: int, own: Config) -> Config:
    if seq_len <= trained_len:
        return {}
    parsed = read_config(config_folder(json.dumps(whole))).get_text_config()
    rope = rope_parameters(parsed)
    key = parsed.attribute_map.get("max_position_embeddings", "max_position_embeddings")
    if not has_open_context(parsed):
        _check_declared_length(getattr(parsed, key, None), seq_len, key, has_rope=bool(rope))
        return {}
    derived: Config = {key: seq_len}
    sets_rope = any(name.startswith("rope_") or name == "rotary_emb_base" for name in own)
    if "rope_theta" in rope and rope.get("rope_type", "default") == "default" and not sets_rope:
        head_dim = getattr(parsed, "head_dim", None) or parsed.hidden_size // parsed.num_attention_heads
        rotated = max(4, head_dim * rope.get("partial_rotary_factor", 1.0))
        # The slowest rotation then turns as far over the new length as it did over the old one ("NTK-aware" scaling
        # in B. Peng et al., "YaRN", 2023).
        theta = rope["rope_theta"] * (seq_len / trained_len) ** (rotated / (rotated - 2))
        derived["rope_theta"] = float(f"{theta:.3g}")
    return derived


def _check_declared_length(limit: int | None, seq_len: int, key: str, *, has_rope: bool) -> None:
    if not limit or limit < 0 or seq_len <= limit:
        return
    if has_rope:
        problem = "This model's RoPE scaling is made for shorter sequences."
        advice = f"Set model.config.{key}={seq_len}, and the scaling in model.config.rope_parameters."
    else:
        problem = "This model has a table of positions, which cannot grow."
        advice = f"Use --max_length {limit}. For longer sequences, pretrain a model with RoPE, as --size does."
    raise ConfigError(problem, field="data.seq_len", found=seq_len, expected=f"at most {limit}", next_step=advice)
