"""The models, data and published training recipes of `bench papers`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from trainingkit.core.files import write_atomic

VALIDATION_TOKENS = 65536


@dataclass(frozen=True)
class PublishedRecipe:
    """How a paper trains its model. Vectors get no weight decay.

    Attributes:
        rate: The learning rate at which the search for the best one starts.
        betas: Those of AdamW, or None for SGD with Nesterov momentum 0.9.
        warmup: The share of the steps in which the rate rises.
        final: The last rate as a share of the peak.
    """

    rate: float
    betas: tuple[float, float] | None
    weight_decay: float
    warmup: float
    decay: Literal["cosine", "linear"]
    final: float = 0.0
    eps: float = 1e-8
    clip_norm: float | None = None


GPT3 = PublishedRecipe(8e-3, (0.9, 0.95), 0.1, warmup=0.05, decay="cosine", final=0.1, clip_norm=1.0)
"""Brown et al., "Language Models are Few-Shot Learners" (2020)."""
MIXTURE = replace(GPT3, rate=4e-3)
"""DeepSeek-V3 and OLMoE use GPT-3's optimizer settings. `plain_loop` adds each model's own balancing."""
ROBERTA = PublishedRecipe(4e-3, (0.9, 0.98), 0.01, warmup=0.06, decay="linear", eps=1e-6)
"""Liu et al., "RoBERTa: A Robustly Optimized BERT Pretraining Approach" (2019)."""
BAG_OF_TRICKS = PublishedRecipe(0.2, None, 1e-4, warmup=0.05, decay="cosine")
"""He et al., "Bag of Tricks for Image Classification with Convolutional Neural Networks" (2019)."""
DEIT = PublishedRecipe(2e-3, (0.9, 0.999), 0.05, warmup=0.05, decay="cosine")
"""Touvron et al., "Training data-efficient image transformers" (2021)."""


@dataclass(frozen=True)
class Workload:
    """A model and its batches.

    Attributes:
        config: The model's configuration for transformers.
        batch: Samples per step.
        seq_len: Tokens per sample, or None for images.
    """

    config: Mapping[str, Any]
    published: PublishedRecipe
    steps: int
    batch: int
    seq_len: int | None = None

    def error(self, metrics: Mapping[str, float]) -> float:
        """Return the loss for text, and the percentage of wrong classes for images, so that lower is better."""
        return metrics["loss"] if self.seq_len else 100 * (1 - metrics["accuracy"])

    def settings(self, seed: int) -> dict[str, Any]:
        """Return the recipe keys that fix the work and its evaluation. All others keep their defaults."""
        settings = {"run.steps": self.steps, "run.seed": seed, "batch.global": self.batch, "eval.every": 0}
        if self.seq_len is None:
            return settings | {"eval.samples": 0}
        return settings | {"data.seq_len": self.seq_len, "eval.samples": VALIDATION_TOKENS // self.seq_len}


def data_path(workload: Workload, cache: Path) -> Path:
    """Return Fashion-MNIST's folder, or a file of WordNet's definitions in random order. Download them if needed."""
    from trainingkit_lab.bench.tasks import bert, debian_folder, resnet

    if workload.seq_len is None:
        return debian_folder(resnet.PACKAGE, resnet.FOLDER, cache)
    path = cache / "definitions.txt"
    if not path.exists():
        glosses = bert.read_glosses(debian_folder(bert.PACKAGE, bert.FOLDER, cache))
        write_atomic(path, "".join(f"{gloss.text}\n" for gloss in glosses))
    return path


def write_config(workload: Workload, path: Path) -> Path:
    """Write the file that `--model` names."""
    path.write_text(json.dumps(workload.config), encoding="utf-8")
    return path


_TRANSFORMER = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
_ENCODER = _TRANSFORMER | {"intermediate_size": 256, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
_DECODER = _TRANSFORMER | {"vocab_size": 512, "max_position_embeddings": 64, "num_key_value_heads": 2}
_EXPERT_WIDTH = 48
_EXPERTS = {"moe_intermediate_size": _EXPERT_WIDTH, "num_experts_per_tok": 2, "norm_topk_prob": True}

_GPT = {"model_type": "gpt2", "vocab_size": 512, "n_positions": 64, "n_embd": 64, "n_layer": 2, "n_head": 2}
_GPT |= {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0, "activation_function": "gelu"}
_BERT = _ENCODER | {"model_type": "bert", "vocab_size": 511, "max_position_embeddings": 16}
_RESNET = {"model_type": "resnet", "layer_type": "basic", "embedding_size": 16}
_RESNET |= {"hidden_sizes": [16, 32, 64], "depths": [2, 2, 2]}
_QWEN = _DECODER | {"model_type": "qwen3", "head_dim": 32, "intermediate_size": 2 * _EXPERT_WIDTH}
_QWEN_MOE = _QWEN | _EXPERTS | {"model_type": "qwen3_moe", "num_experts": 8}
_DEEPSEEK = _DECODER | _EXPERTS | {"model_type": "deepseek_v3", "intermediate_size": 3 * _EXPERT_WIDTH}
_DEEPSEEK |= {"n_routed_experts": 8, "n_shared_experts": 1, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 0}
_DEEPSEEK |= {"q_lora_rank": None, "kv_lora_rank": 32, "qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 32}

WORKLOADS = {
    "gpt": Workload(_GPT, GPT3, steps=500, batch=16, seq_len=64),
    "qwen3-moe": Workload(_QWEN_MOE, MIXTURE, steps=500, batch=16, seq_len=64),
    "deepseek-v3": Workload(_DEEPSEEK, MIXTURE, steps=500, batch=16, seq_len=64),
    "bert": Workload(_BERT, ROBERTA, steps=1200, batch=64, seq_len=16),
    "resnet": Workload(_RESNET, BAG_OF_TRICKS, steps=600, batch=64),
    "vit": Workload(_ENCODER | {"model_type": "vit", "patch_size": 7}, DEIT, steps=600, batch=64),
}
DENSE = {
    "qwen3-moe": replace(WORKLOADS["qwen3-moe"], config=_QWEN),
    "deepseek-v3": replace(WORKLOADS["deepseek-v3"], config=_DEEPSEEK | {"first_k_dense_replace": 2}),
}
"""For each mixture, the model whose MLP is as wide as the experts that one token passes through."""
