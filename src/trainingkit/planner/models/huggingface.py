"""Convert a Hugging Face `config.json` to a model shape.

The sizes are validated first. The reader that `model_types` registers for the config's `model_type` then builds the
shape, whose output head is the one that `architectures` names, such as a classifier instead of an LM head.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from trainingkit.core.errors import ModelError
from trainingkit.core.registry import Registry
from trainingkit.planner.models.shapes import ConvNet, Transformer

EXPERT_KEYS = ("num_local_experts", "num_experts", "n_routed_experts")
SIZE_KEYS = (
    "num_attention_heads",
    "n_head",
    "n_heads",
    "hidden_size",
    "n_embd",
    "n_embed",
    "dim",
    "num_hidden_layers",
    "n_layer",
    "n_layers",
    "num_key_value_heads",
    "intermediate_size",
    "intermediate_size_mlp",
    "moe_intermediate_size",
    "n_inner",
    "hidden_dim",
    "ffn_dim",
    "vocab_size",
    "max_position_embeddings",
    "n_positions",
    "seq_length",
    "patch_size",
    "image_size",
    "num_channels",
    "head_dim",
    "qk_nope_head_dim",
    "v_head_dim",
    "kv_lora_rank",
    "q_lora_rank",
    "word_embed_proj_dim",
    "decoder_sparse_step",
    "interleave_moe_layer_step",
)
COUNT_KEYS = (
    *EXPERT_KEYS,
    "num_experts_per_tok",
    "shared_expert_intermediate_size",
    "n_shared_experts",
    "first_k_dense_replace",
    "qk_rope_head_dim",
    "type_vocab_size",
    "topk_group",
)
LIST_KEYS = ("depths", "mlp_only_layers", "moe_layers", "hidden_sizes")
MAX_SIZE = 10**9

Config = Mapping[str, Any]
Reader = Callable[[str, Config], Transformer | ConvNet]
MODEL_TYPES: Registry[Reader] = Registry("model type", "trainingkit.planner.models.model_types")
MAX_DEFAULT_SEQ = 8192
"""The cap on the default sequence length."""

_HEAD = re.compile(r"For([A-Z]\w*)$|(LMHead|DoubleHeads|)Model$")
LM_HEADS = ("CausalLM", "MaskedLM", "LMHead")


def from_config(name: str, config: Config) -> Transformer | ConvNet:
    """Return the shape that a config describes.

    Raises:
        ModelError: If the model type or head is unknown, or a size is missing or invalid.
    """
    kind = str(config.get("model_type", ""))
    if kind not in MODEL_TYPES.names():
        raise _unknown_type_error(kind, config)
    config = with_integer_sizes(config)
    check_sizes(config)
    try:
        shape = MODEL_TYPES.get(kind)(name, config)
    except KeyError as error:
        raise ModelError(
            "The model's configuration lacks a required dimension.",
            field=f"model.{error.args[0]}",
            found="nothing",
            expected="a whole number",
            next_step="Add it to config.json.",
        ) from error
    if not isinstance(shape, Transformer):
        return shape
    shape = replace(shape, model_type=kind)
    return decoder_head(shape, config) if shape.family == "decoder" else shape


def _unknown_type_error(kind: str, config: Config) -> ModelError:
    """Build the error for an unknown model type. Similar names are not suggested, as they are different models."""
    parts = [key for key in ("text_config", "llm_config") if isinstance(config.get(key), dict)]
    return ModelError(
        "This kind of model is not known to the planner.",
        field="model.model_type",
        found=repr(kind),
        expected="one of " + ", ".join(MODEL_TYPES.names()),
        next_step=f"Its {parts[0]} may be supported: save that section as a separate config.json."
        if parts
        else "If a supported model type has the same layers, describe the model with that type.",
    )


def with_integer_sizes(config: Mapping[str, Any]) -> dict[str, Any]:
    """Convert sizes written as floats, such as 4096.0, to integers."""
    return {
        key: int(value) if type(value) is float and value.is_integer() and key in (*SIZE_KEYS, *COUNT_KEYS) else value
        for key, value in config.items()
    }


def check_sizes(config: Mapping[str, Any]) -> None:
    """Raise ModelError if a size is not an integer in range, or is inconsistent with another size."""
    for names, minimum in ((SIZE_KEYS, 1), (COUNT_KEYS, 0)):
        for name in names:
            value = config.get(name)
            if value is not None and not (type(value) is int and minimum <= value <= MAX_SIZE):
                raise _size_error(name, repr(value), f"a whole number from {minimum} to {MAX_SIZE:,}")
    for name in LIST_KEYS:
        value = config.get(name)
        if value is not None and not (isinstance(value, list) and all(type(one) is int and one >= 0 for one in value)):
            raise _size_error(name, repr(value), "a list of whole numbers")
    experts = next((config[name] for name in EXPERT_KEYS if config.get(name)), 0)
    active = config.get("num_experts_per_tok") or 0
    if experts and not 1 <= active <= experts:
        raise _size_error("num_experts_per_tok", str(active or "nothing"), f"1 to {experts}, the number of experts")


def check_kv_heads(heads: int, groups: int) -> None:
    """Raise ModelError if the number of key/value heads does not divide the number of attention heads."""
    if heads % groups:
        raise _size_error("num_key_value_heads", str(groups), f"a divisor of the {heads} attention heads")


def _size_error(name: str, found: str, expected: str) -> ModelError:
    return ModelError(
        "A dimension in the model's configuration is invalid.",
        field=f"model.{name}",
        found=found,
        expected=expected,
        next_step="Change it in config.json.",
    )


def gated_decoder(
    name: str,
    config: Config,
    *,
    kv_heads: int | None = None,
    head_dim: int | None = None,
    tied: bool = False,
    qkv_bias: bool = False,
    out_bias: bool = False,
    mlp_bias: bool = False,
    norms: int = 2,
    layer_other: int = 0,
) -> Transformer:
    """Build the shape of a decoder with gated MLPs, RMSNorm and rotary embeddings.

    Args:
        kv_heads, head_dim, tied: Defaults for missing keys. None derives the value from the number of heads.
        qkv_bias, out_bias, mlp_bias: Which projections have a bias.
        norms: Norm weight vectors of size `hidden` per layer.
        layer_other: Any additional parameters per layer.
    """
    hidden, heads, ffn = config["hidden_size"], config["num_attention_heads"], config["intermediate_size"]
    groups = config.get("num_key_value_heads", kv_heads) or heads
    check_kv_heads(heads, groups)
    biases = (hidden if out_bias else 0) + (2 * ffn + hidden if mlp_bias else 0)
    return Transformer(
        name=name,
        family="decoder",
        layers=config["num_hidden_layers"],
        hidden=hidden,
        ffn=ffn,
        heads=heads,
        kv_heads=groups,
        head_dim=config.get("head_dim", head_dim) or hidden // heads,
        vocab=config["vocab_size"],
        seq=min(config.get("max_position_embeddings") or 2048, MAX_DEFAULT_SEQ),
        gated=True,
        tied=bool(config.get("tie_word_embeddings", tied)),
        qkv_bias=qkv_bias,
        rms=True,
        layer_other=layer_other + biases + (norms - 2) * hidden,
    )


def first_value(config: Config, *keys: str) -> int:
    """Return the config's value for the first of the given keys that is set, and raise an error if none is."""
    for key in keys:
        if config.get(key) is not None:
            return config[key]
    raise KeyError(keys[0])


def qk_norm_params(config: Config, head_dim: int | None = None) -> int:
    """Return the parameter count of one layer's per-head query and key norms."""
    return 2 * (config.get("head_dim", head_dim) or config["hidden_size"] // config["num_attention_heads"])


def label_count(config: Config) -> int:
    """Return the number of classes of a classification head."""
    return int(config.get("num_labels") or len(config.get("id2label") or {}) or 2)


def head_type(config: Config) -> str:
    """Return the head type, such as "CausalLM". "" means the default head, and "Model" means no head."""
    for name in config.get("architectures") or ():
        match = _HEAD.search(str(name))
        if match:
            return match[1] or match[2] or "Model"
    return ""


def decoder_head(shape: Transformer, config: Config) -> Transformer:
    """Replace the LM head of a decoder shape with the head that the config names."""
    head, hidden, labels = head_type(config), shape.hidden, label_count(config)
    if head in ("", *LM_HEADS):
        return shape
    sizes = {
        "Model": (0, 0),
        "SequenceClassification": (labels, hidden * labels),
        "TokenClassification": (labels, hidden * labels + labels),
        "QuestionAnswering": (2, 2 * hidden + 2),
    }
    return _with_head(shape, config, head, sizes)


def encoder_head(shape: Transformer, config: Config) -> Transformer:
    """Add the head that the config names to a bare encoder shape."""
    head, hidden, labels = head_type(config) or "MaskedLM", shape.hidden, label_count(config)
    dense_layer = hidden * hidden + hidden
    is_distilbert = config["model_type"] == "distilbert"
    lm_head = dense_layer + 2 * hidden + shape.vocab * (1 if shape.tied or is_distilbert else 2)
    if head in LM_HEADS:
        return replace(shape, other_params=shape.other_params + lm_head)
    if head == "PreTraining":
        return replace(shape, other_params=shape.other_params + lm_head + dense_layer + 2 * hidden + 2)
    sizes = {
        "Model": (0, 0 if is_distilbert else dense_layer),
        "SequenceClassification": (labels, dense_layer + hidden * labels + labels),
        "TokenClassification": (labels, hidden * labels + labels),
        "QuestionAnswering": (labels, hidden * labels + labels),
        "MultipleChoice": (1, dense_layer + hidden + 1),
        "NextSentencePrediction": (2, dense_layer + 2 * hidden + 2),
    }
    return _with_head(shape, config, head, sizes)


def _with_head(shape: Transformer, config: Config, head: str, sizes: dict[str, tuple[int, int]]) -> Transformer:
    if head not in sizes:
        raise unknown_head_error(config)
    classes, params = sizes[head]
    return replace(shape, classes=classes, other_params=shape.other_params + params)


def unknown_head_error(config: Config) -> ModelError:
    """Build the error for a head that the planner cannot size."""
    return ModelError(
        "The head of this model is not known to the planner.",
        field="model.architectures",
        found=", ".join(str(name) for name in config.get("architectures") or ()),
        expected="a language model, or a sequence or token classifier",
        next_step="Remove `architectures` from config.json to plan with the default head.",
    )
