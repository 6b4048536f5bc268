"""Tiny configurations of the model families in transformers, for tests that must hold for every architecture."""

import copy
import dataclasses
import inspect
from pathlib import Path

import torch
import transformers

from support.pretrained import CHATML, tiny_tokenizer

VOCAB_SIZE = 320
WINDOW = 6

_SIZES = {
    VOCAB_SIZE: "vocab_size vocab_size_per_layer_input",
    32: "hidden_size n_embd d_model word_embed_proj_dim lru_width embedding_size attention_hidden_size",
    48: "intermediate_size ffn_dim n_inner ffn_hidden_size intermediate_size_mlp dense_intermediate_size",
    256: "max_position_embeddings n_positions max_seq_len",
    WINDOW: "sliding_window window_size attention_chunk_size attention_window_size",
    16: "moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size kv_lora_rank q_lora_rank "
    "moe_shared_expert_intermediate_size",
    8: "head_dim global_head_dim v_head_dim qk_nope_head_dim qk_rope_head_dim linear_key_head_dim "
    "linear_value_head_dim hidden_size_per_layer_input mamba_chunk_size chunk_size",
    4: "num_attention_heads n_head n_heads num_heads num_local_experts num_experts n_routed_experts moe_num_experts "
    "linear_num_value_heads mamba_d_state state_size ssm_state_size",
    2: "num_hidden_layers n_layer n_layers num_layers num_key_value_heads num_experts_per_tok moe_k "
    "linear_num_key_heads eos_token_id",
    1: "n_group topk_group first_k_dense_replace n_groups mamba_n_groups",
    0: "bos_token_id pad_token_id",
    0.2: "initializer_range",
}
"""Small values, each with the names that families use for the setting. A wide initialization exposes wrong masks."""

_SLIDING = {"layer_types": ["sliding_attention", "full_attention"]}
_LINEAR = {"layer_types": ["linear_attention", "full_attention"]}
_MLA = {"num_key_value_heads": 4}
_MAMBA_HEADS = {"mamba_n_heads": 8, "mamba_d_head": 8}
_MROPE = {
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e4,
        "partial_rotary_factor": 1.0,
        "mrope_section": [2, 1, 1],
    }
}

_TEXT = {
    # Rotary embeddings and full attention.
    "llama": {},
    "qwen2": {},
    "qwen3": {},
    "gemma": {},
    "phi": {},
    "phi3": {},
    "olmo2": {},
    "granite": {"logits_scaling": 2.0, "embedding_multiplier": 3.0, "residual_multiplier": 0.5},
    "cohere": {},
    "glm4": {},
    "gpt_neox": {},
    "gptj": {"rotary_dim": 4},
    "falcon": {},
    "stablelm": {},
    "smollm3": {"no_rope_layers": [1, 0]},
    "apertus": {},
    # Sliding windows; Gemma 2 also soft-caps, and gpt-oss has attention sinks and experts.
    "mistral": {},
    "starcoder2": {},
    "gemma2": _SLIDING | {"attn_logit_softcapping": 0.5, "final_logit_softcapping": 3.0, "query_pre_attn_scalar": 8},
    "gemma3_text": _SLIDING,
    "gemma4_text": _SLIDING | {"global_head_dim": 16},
    "cohere2": _SLIDING,
    "olmo3": _SLIDING,
    "exaone4": _SLIDING,
    "gpt_oss": _SLIDING,
    # Learned positions.
    "gpt2": {},
    "opt": {},
    "gpt_bigcode": {},
    "gpt_neo": {"attention_types": [[["global", "local"], 1]]},
    # ALiBi.
    "bloom": {},
    "mpt": {},
    # Experts; DeepSeek has multi-head latent attention.
    "mixtral": {},
    "qwen2_moe": {},
    "qwen3_moe": {},
    "olmoe": {},
    "granitemoe": {},
    "glm4_moe": {},
    "llama4_text": {"no_rope_layers": [1, 0]},
    "deepseek_v2": _MLA,
    "deepseek_v3": _MLA,
    # Recurrent, convolutional and hybrid layers.
    "mamba": {},
    "mamba2": {"num_heads": 8},
    "falcon_mamba": {},
    "falcon_h1": _MAMBA_HEADS | {"mamba_d_ssm": 64},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1, "use_mamba_kernels": False},
    "bamba": _MAMBA_HEADS | {"attn_layer_indices": [1]},
    "granitemoehybrid": _MAMBA_HEADS | {"layer_types": ["mamba", "attention"]},
    "nemotron_h": {"mamba_num_heads": 8, "mamba_head_dim": 8, "layers_block_type": ["mamba", "attention", "moe"]},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "qwen3_next": _LINEAR,
    "qwen3_5_text": _LINEAR | _MROPE,
    "recurrent_gemma": {"block_types": ["recurrent", "attention"]},
}
FAMILIES = tuple(_TEXT)
"""The `model_type` of text models, which `AutoModelForCausalLM.from_config(tiny_config(name))` builds."""

_VIT = {"hidden_size": 8, "intermediate_size": 8, "patch_size": 4, "num_hidden_layers": 1, "num_attention_heads": 2}
_QWEN_VIT = {"hidden_size": 8, "intermediate_size": 8, "patch_size": 4, "depth": 1, "num_heads": 2}
_QWEN_VIT |= {"out_hidden_size": 32, "num_position_embeddings": 16}
_VISION = {
    "qwen3_5": ("qwen3_5_text", {"vision_config": _QWEN_VIT}),
    "qwen3_vl": ("qwen3_vl_text", {"vision_config": _QWEN_VIT | {"deepstack_visual_indexes": [0]}}),
    "gemma3": ("gemma3_text", {"vision_config": _VIT | {"image_size": 16}, "mm_tokens_per_image": 4}),
    "gemma4": (
        "gemma4_text",
        {"vision_config": _VIT | {"num_key_value_heads": 2, "head_dim": 4, "position_embedding_size": 8}},
    ),
    "mistral3": ("mistral", {"vision_config": _VIT | {"image_size": 16, "head_dim": 4}}),
}
VISION_FAMILIES = tuple(_VISION)
"""The `model_type` of vision-language models, which `AutoModelForImageTextToText` builds."""


def tiny_config(model_type: str, **overrides):
    """Return a configuration with two or three layers, `VOCAB_SIZE` tokens, windows of `WINDOW` and no dropout."""
    config_class = transformers.CONFIG_MAPPING[model_type]
    if model_type in _VISION:
        text_type, others = _VISION[model_type]
        text = tiny_config(text_type, **overrides)
        tied = getattr(text, "tie_word_embeddings", False)
        return config_class(text_config=text.to_dict(), tie_word_embeddings=tied, **copy.deepcopy(others))
    if dataclasses.is_dataclass(config_class):
        fields = {field.name for field in dataclasses.fields(config_class)}
    else:  # transformers 4
        fields = set(inspect.signature(config_class).parameters)
    settings = {name: value for value, names in _SIZES.items() for name in names.split() if name in fields}
    settings |= {name: 0.0 for name in fields if name.endswith(("dropout", "pdrop", "dropout_prob"))}
    special = _TEXT.get(model_type, _MROPE if model_type == "qwen3_vl_text" else {})
    return config_class(**copy.deepcopy(settings | special | overrides))


def auto_class(model_type: str):
    """Return the class that loads the whole checkpoint of a family."""
    return transformers.AutoModelForImageTextToText if model_type in _VISION else transformers.AutoModelForCausalLM


def tiny_model(model_type: str, **overrides):
    """Return a model whose random weights are the same in every call."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        return auto_class(model_type).from_config(tiny_config(model_type, **overrides))


def tiny_checkpoint(folder: Path, model_type: str, *, dtype=torch.float32, **overrides) -> Path:
    """Save `tiny_model` with a ChatML tokenizer."""
    model = tiny_model(model_type, **overrides)
    for parameter in model.parameters():  # Buffers keep their dtype, as in published checkpoints.
        parameter.data = parameter.data.to(dtype)
    model.save_pretrained(folder)
    special = ["<s>", "<|im_start|>", "<|im_end|>"]
    tiny_tokenizer(special, bos_token="<s>", eos_token="<|im_end|>", chat_template=CHATML).save_pretrained(folder)
    return Path(folder)
