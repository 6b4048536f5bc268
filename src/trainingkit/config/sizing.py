"""Derive a pretraining run from a model size and an amount of text, without importing torch.

The size determines the shape, the vocabulary and the sequence length. The token budget determines the batch size, and
the resulting number of steps determines the learning rates. See docs/reference/recipes.md for the rule's limits.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

TOKENS_PER_PARAMETER = 20
"""The compute-optimal budget (Hoffmann et al., "Training Compute-Optimal Large Language Models", 2022)."""
MAX_EPOCHS = 4
"""Further repeats add little (Muennighoff et al., "Scaling Data-Constrained Language Models", 2023)."""

RESERVING_CONTEXTS = frozenset(2**power + 2 for power in range(4, 16))
"""RoBERTa and its relatives list two positions more than they accept, such as 514."""

_BASE_SIZE, _BASE_WIDTH, _BASE_TOKENS, _BASE_STEPS = 1e6, 128, 1e6, 200
"""The scale at which the constants of the power laws below were tuned."""
_ENCODER_RATE_SHARE = 0.2
"""Masked language models and image classifiers take this share of a decoder's rate for AdamW. At the sizes of BERT-base
and ViT-B, that gives rates of the order of their papers'."""
_ADAMW_RATE = 3e-3
"""The rate of a narrow decoder that trains with AdamW alone."""
_ADAMW_WIDTH = 256
"""The width above which that rate falls."""
_BYTES_PER_VOCABULARY_ENTRY = 250
_MAX_BATCH_TOKENS = 1 << 22
_MIN_BATCH_TOKENS_PER_WIDTH = 16
"""Muon's share of a step is proportional to the width over the batch's tokens. This keeps it below about a tenth."""
_MIN_SEQUENCES = 8
"""A batch can always be split over this many ranks."""


def vocab_size_for(size: int, corpus_bytes: int | None = None) -> int:
    """Return the vocabulary size for a model of `size` parameters, reduced if the corpus is too small to train it."""
    entries = 2048 * (size / _BASE_SIZE) ** 0.55
    if corpus_bytes is not None:
        entries = min(entries, corpus_bytes / _BYTES_PER_VOCABULARY_ENTRY)
    return _power_of_two(entries, low=512, high=65536)


def sequence_length(size: int) -> int:
    """Return a sequence length near the model's width, at which attention is a small part of the computation."""
    return _power_of_two(128 * (size / _BASE_SIZE) ** 0.42, low=64, high=2048)


def token_budget(parameters: int, corpus_tokens: int) -> int:
    """Return the number of tokens to train on."""
    return min(TOKENS_PER_PARAMETER * parameters, MAX_EPOCHS * corpus_tokens)


def model_config(size: int, vocab_size: int) -> dict[str, Any]:
    """Return the config.json of a Qwen3 model with about `size` parameters, including its tied embedding.

    Qwen3 is Llama with QK norm. The result exceeds `size` if the vocabulary is too large for even the narrowest model.
    """
    shapes, width = [], 64
    while not shapes or 24 * width**2 + vocab_size * width <= size:
        shapes.append(_config_of_width(size, vocab_size, width))
        width += _power_of_two(width / 5, low=32, high=256)

    def distance_from_usual_depth(config: Mapping[str, Any]) -> float:
        depth = 3.5 * (config["hidden_size"] / _BASE_WIDTH) ** 0.72
        return abs(math.log(config["num_hidden_layers"] / depth))

    return min(shapes, key=distance_from_usual_depth)


def _config_of_width(size: int, vocab_size: int, width: int) -> dict[str, Any]:
    """Choose the depth for an MLP of three times the width, then adjust the MLP to match the size."""
    head_dim = 32 if width < 256 else 64 if width < 1024 else 128
    in_layers, attention = size - vocab_size * width, 4 * width**2
    layers = max(2, round(in_layers / (attention + 9 * width**2)))
    mlp_width, multiple = (in_layers / layers - attention) / (3 * width), head_dim // 2
    return {
        "model_type": "qwen3",
        "architectures": ["Qwen3ForCausalLM"],
        "vocab_size": vocab_size,
        "hidden_size": width,
        "intermediate_size": max(width, multiple * round(mlp_width / multiple)),
        "num_hidden_layers": layers,
        "num_attention_heads": width // head_dim,
        "num_key_value_heads": width // head_dim,
        "head_dim": head_dim,
        "max_position_embeddings": 2048,
        "tie_word_embeddings": True,
    }


def parameter_count(config: Mapping[str, Any]) -> int:
    """Return the exact number of parameters of a configuration from `model_config`."""
    width, head_dim = config["hidden_size"], config["head_dim"]
    attention = 2 * width * head_dim * (config["num_attention_heads"] + config["num_key_value_heads"])
    layer = attention + 3 * width * config["intermediate_size"] + 2 * (width + head_dim)
    return config["num_hidden_layers"] * layer + (config["vocab_size"] + 1) * width


@dataclass(frozen=True)
class TrainingPlan:
    """The batch size and length of a pretraining run, from which its optimizer settings follow.

    Attributes:
        width: The model's hidden size.
        global_batch: Sequences per step, summed over all ranks.
    """

    width: int
    seq_len: int
    global_batch: int
    steps: int

    @property
    def tokens(self) -> int:
        """The number of tokens in the whole run."""
        return self.steps * self.global_batch * self.seq_len

    def tables(self, *, is_decoder: bool = True, uses_adamw: bool = False) -> dict[str, dict[str, Any]]:
        """Return the plan as recipe settings, by section."""
        if uses_adamw:
            optimizer = adamw_settings(self.width, is_decoder=is_decoder)
        else:
            optimizer = muon_settings(self.width, self.steps, is_decoder=is_decoder)
        warmup = math.ceil(0.02 * self.steps)  # A number of steps, unlike a share, stays when the run is extended.
        return {
            "model": {"from_scratch": True},
            "data": {"seq_len": self.seq_len},
            "batch": {"global": self.global_batch},
            "run": {"steps": self.steps},
            "optimizer": optimizer,
            "schedule": {"kind": "wsd", "warmup_steps": warmup, "decay_share": 0.5, "decay": "linear", "final": 0.0},
        }


def muon_settings(width: int, steps: int, *, is_decoder: bool) -> dict[str, Any]:
    """Return the [optimizer] table for a new model. Longer runs get lower rates and more momentum.

    Muon's update has the same spectral norm at any width, so its rate ignores the width. For AdamW, muP keeps an
    embedding's rate constant and divides a head's by the width. Both get the geometric mean, since they may be tied.
    """
    length = max(1.0, steps / _BASE_STEPS)
    rate = 0.02 * length**-0.3
    adamw_rate = rate * math.sqrt(_BASE_WIDTH / width)
    if not is_decoder:
        adamw_rate *= _ENCODER_RATE_SHARE
    momentum = round(min(0.95, 1 - 0.2 / math.sqrt(length)), 2)
    return {
        "kind": "muon",
        "muon_lr": float(f"{rate:.2g}"),
        "lr": float(f"{adamw_rate:.2g}"),
        "momentum": momentum,
        "beta1": min(momentum, 0.9),
        "ns_polynomials": "polar_express",
        # A wider matrix has smaller normalized singular values, which take more iterations to reach 1.
        "ns_steps": 3 if width <= 256 else 4 if width <= 512 else 5,
    }


def adamw_settings(width: int, *, is_decoder: bool) -> dict[str, Any]:
    """Return the [optimizer] table for a new language model that trains with AdamW alone.

    The rate is inversely proportional to the width, as in muP. That is within a factor of two of the rates of GPT-3
    (Brown et al., "Language Models are Few-Shot Learners", 2020) and Llama (Touvron et al., "LLaMA", 2023).
    """
    rate = _ADAMW_RATE * min(1.0, _ADAMW_WIDTH / width)
    if not is_decoder:
        rate *= _ENCODER_RATE_SHARE
    return {"kind": "adamw", "lr": float(f"{rate:.2g}")}


def model_width(config: Mapping[str, Any], default: int) -> int:
    """Return a model's hidden size, or that of its widest stage, or `default` if the configuration names neither."""
    return _first_positive(config, "hidden_size", "n_embd", "d_model") or max(config.get("hidden_sizes") or [default])


def plan_training(
    config: Mapping[str, Any], parameters: int, tokens: int, seq_len: int | None = None, global_batch: int | None = None
) -> TrainingPlan:
    """Plan a run of about `tokens` tokens.

    Args:
        config: The config.json of any causal language model.
        seq_len: Overrides the derived sequence length.
        global_batch: Overrides the derived number of sequences per step.
    """
    config = config.get("text_config") or config
    usual_width = round(_BASE_WIDTH * (parameters / _BASE_SIZE) ** 0.38)
    width = model_width(config, usual_width)
    if seq_len is None:
        positions = _first_positive(config, "max_position_embeddings", "n_positions", "max_seq_len")
        if positions is not None and positions in RESERVING_CONTEXTS:
            positions -= 2
        seq_len = min(sequence_length(parameters), positions or sequence_length(parameters))
    if global_batch is None:
        batch_tokens = max(
            min(2048 * (tokens / _BASE_TOKENS) ** 0.6, _MAX_BATCH_TOKENS), _MIN_BATCH_TOKENS_PER_WIDTH * width
        )
        global_batch = _MIN_SEQUENCES * max(1, round(batch_tokens / seq_len / _MIN_SEQUENCES))
    return TrainingPlan(width, seq_len, global_batch, steps=max(1, tokens // (global_batch * seq_len)))


def _first_positive(config: Mapping[str, Any], *keys: str) -> int | None:
    return next((config[key] for key in keys if isinstance(config.get(key), int) and config[key] > 0), None)


def _power_of_two(value: float, *, low: int, high: int) -> int:
    return 2 ** round(math.log2(min(max(value, low), high)))
