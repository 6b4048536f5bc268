"""Readers that convert a `config.json` to a model shape, one per Hugging Face `model_type`.

Each reader supplies the defaults that transformers uses for missing keys.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

from trainingkit.core.errors import ModelError
from trainingkit.planner.models.huggingface import (
    EXPERT_KEYS,
    MAX_DEFAULT_SEQ,
    MODEL_TYPES,
    Config,
    check_kv_heads,
    encoder_head,
    first_value,
    gated_decoder,
    head_type,
    label_count,
    qk_norm_params,
    unknown_head_error,
)
from trainingkit.planner.models.shapes import DEPTHS, EXPANSION, STAGE_WIDTHS, ConvNet, Transformer


# Llama, and decoders that differ from it only in norms and biases
@MODEL_TYPES.register("llama")
@MODEL_TYPES.register("granite")
def llama(name: str, c: Config) -> Transformer:
    """Read the config of Llama 1 to 3 or of a model saved in that format."""
    return _llama_like(name, c, mlp_bias=bool(c.get("mlp_bias")))


@MODEL_TYPES.register("smollm3")
def smollm3(name: str, c: Config) -> Transformer:
    """Read a SmolLM 3 config, which is Llama with tied embeddings."""
    return _llama_like(name, c, kv_heads=4, tied=True, mlp_bias=bool(c.get("mlp_bias")))


@MODEL_TYPES.register("mistral")
@MODEL_TYPES.register("ministral")
def mistral(name: str, c: Config) -> Transformer:
    """Read a Mistral config, which has no biases."""
    return gated_decoder(name, c, kv_heads=8)


@MODEL_TYPES.register("phi3")
def phi3(name: str, c: Config) -> Transformer:
    """Read a Phi 3 or 4 config, which has a fused QKV projection."""
    return gated_decoder(name, c)


@MODEL_TYPES.register("qwen2")
def qwen2(name: str, c: Config) -> Transformer:
    """Read a Qwen 2 or 2.5 config, which has QKV biases."""
    return gated_decoder(name, c, kv_heads=32, qkv_bias=True)


@MODEL_TYPES.register("qwen3")
def qwen3(name: str, c: Config) -> Transformer:
    """Read a Qwen 3 config, which has QK norms."""
    return _llama_like(name, c, kv_heads=32, head_dim=128, layer_other=qk_norm_params(c, 128))


@MODEL_TYPES.register("gemma")
def gemma(name: str, c: Config) -> Transformer:
    """Read a Gemma config, which has wide heads and tied embeddings."""
    return _llama_like(name, c, kv_heads=16, head_dim=256, tied=True)


@MODEL_TYPES.register("gemma2")
def gemma2(name: str, c: Config) -> Transformer:
    """Read a Gemma 2 config, which has norms before and after both attention and MLP."""
    return _llama_like(name, c, kv_heads=4, head_dim=256, tied=True, norms=4)


@MODEL_TYPES.register("gemma3_text")
def gemma3(name: str, c: Config) -> Transformer:
    """Read the text model of a Gemma 3 config, which adds QK norms to Gemma 2."""
    return _llama_like(name, c, kv_heads=4, head_dim=256, tied=True, norms=4, layer_other=qk_norm_params(c, 256))


@MODEL_TYPES.register("olmo2")
@MODEL_TYPES.register("olmo3")
def olmo2(name: str, c: Config) -> Transformer:
    """Read an OLMo 2 or 3 config, whose QK norms span all heads."""
    plain = gated_decoder(name, c)
    norms = (plain.heads + plain.kv_heads) * plain.head_size
    return _llama_like(name, c, layer_other=norms)


def _llama_like(name: str, c: Config, **defaults: Any) -> Transformer:
    """Build a gated decoder in which `attention_bias` applies to all four attention projections."""
    bias = bool(c.get("attention_bias"))
    return gated_decoder(name, c, qkv_bias=bias, out_bias=bias, **defaults)


# Mixture-of-experts decoders
def with_experts(
    shape: Transformer,
    *,
    experts: int,
    used: int,
    ffn: int,
    dense: Collection[int] = (),
    dense_ffn: int = 0,
    shared_ffn: int = 0,
    other: int = 0,
) -> Transformer:
    """Return `shape` with experts in all layers except those in `dense`.

    Args:
        ffn, dense_ffn, shared_ffn: Widths of a routed expert, a dense MLP and the shared expert.
        other: Extra parameters per expert layer.
    """
    if not experts or len(dense) == shape.layers:
        return replace(shape, ffn=dense_ffn or ffn)
    return replace(
        shape,
        ffn=ffn,
        experts=experts,
        experts_per_token=used,
        shared_ffn=shared_ffn,
        dense_layers=len(dense),
        dense_ffn=dense_ffn if dense else 0,
        dense_first=not dense or max(dense) < len(dense),
        expert_other=other,
    )


def expert_count(c: Config, default: int) -> int:
    """Return the number of experts per layer, whichever key the config uses for it."""
    return next((c[name] for name in EXPERT_KEYS if c.get(name) is not None), default)


@MODEL_TYPES.register("mixtral")
def mixtral(name: str, c: Config) -> Transformer:
    """Read a Mixtral config, which has experts in every layer."""
    shape = gated_decoder(name, c, kv_heads=8)
    experts, used = expert_count(c, 8), c.get("num_experts_per_tok", 2)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn)


@MODEL_TYPES.register("olmoe")
def olmoe(name: str, c: Config) -> Transformer:
    """Read an OLMoE config, which is OLMo 2 with experts in every layer."""
    shape = olmo2(name, c)
    experts, used = expert_count(c, 64), c.get("num_experts_per_tok", 8)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn)


@MODEL_TYPES.register("gpt_oss")
def gpt_oss(name: str, c: Config) -> Transformer:
    """Read a GPT-OSS config, which has experts in every layer, biases, and one attention sink per head."""
    bias = bool(c.get("attention_bias", True))
    sinks = c["num_attention_heads"]
    shape = gated_decoder(name, c, kv_heads=8, head_dim=64, qkv_bias=bias, out_bias=bias, layer_other=sinks)
    experts, used = expert_count(c, 128), c.get("num_experts_per_tok", 4)
    biases = experts * (2 * shape.ffn + shape.hidden + 1)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn, other=biases)


@MODEL_TYPES.register("qwen2_moe")
def qwen2_moe(name: str, c: Config) -> Transformer:
    """Read a Qwen 1.5 or 2 MoE config, which has a gated shared expert."""
    shape = gated_decoder(name, c, kv_heads=16, qkv_bias=bool(c.get("qkv_bias", True)))
    return with_experts(
        shape,
        experts=expert_count(c, 60),
        used=c.get("num_experts_per_tok", 4),
        ffn=c.get("moe_intermediate_size", 1408),
        dense=_dense_layer_indices(c),
        dense_ffn=shape.ffn,
        shared_ffn=c.get("shared_expert_intermediate_size", 5632),
        other=shape.hidden,
    )


@MODEL_TYPES.register("qwen3_moe")
def qwen3_moe(name: str, c: Config) -> Transformer:
    """Read a Qwen 3 MoE config."""
    shape = _llama_like(name, c, kv_heads=4, layer_other=qk_norm_params(c))
    return with_experts(
        shape,
        experts=expert_count(c, 128),
        used=c.get("num_experts_per_tok", 8),
        ffn=c.get("moe_intermediate_size", 768),
        dense=_dense_layer_indices(c),
        dense_ffn=shape.ffn,
    )


def _dense_layer_indices(c: Config) -> list[int]:
    """Return the indices of the dense layers of a Qwen MoE model."""
    named, step = c.get("mlp_only_layers") or (), c.get("decoder_sparse_step", 1)
    return [layer for layer in range(c["num_hidden_layers"]) if layer in named or (layer + 1) % step]


@MODEL_TYPES.register("llama4_text")
def llama4(name: str, c: Config) -> Transformer:
    """Read the text model of a Llama 4 config, which has routed and shared experts in every n-th layer."""
    layers = range(c["num_hidden_layers"])
    shape = _llama_like(name, c, kv_heads=8, head_dim=128)
    step, named = c.get("interleave_moe_layer_step", 1), c.get("moe_layers")
    sparse = layers[step - 1 :: step] if named is None else named
    return with_experts(
        shape,
        experts=expert_count(c, 16),
        used=c.get("num_experts_per_tok", 1),
        ffn=shape.ffn,
        dense=[layer for layer in layers if layer not in sparse],
        dense_ffn=c.get("intermediate_size_mlp", 16384),
        shared_ffn=shape.ffn,
    )


@MODEL_TYPES.register("glm4_moe")
def glm4_moe(name: str, c: Config) -> Transformer:
    """Read the config of GLM 4.5 or later, whose first layers are dense."""
    norms = qk_norm_params(c) if c.get("use_qk_norm") else 0
    shape = gated_decoder(name, c, kv_heads=8, qkv_bias=bool(c.get("attention_bias")), layer_other=norms)
    return _with_experts_after_dense(shape, c, first=1, experts=128, used=8, ffn=1408, shared=1)


@MODEL_TYPES.register("deepseek_v2")
def deepseek_v2(name: str, c: Config) -> Transformer:
    """Read a DeepSeek V2 config, which has latent attention and dense first layers."""
    bias = bool(c.get("mlp_bias"))
    return _with_experts_after_dense(
        _mla_decoder(name, c, mlp_bias=bias), c, first=0, experts=64, used=0, ffn=1407, shared=2, bias=bias
    )


@MODEL_TYPES.register("deepseek_v3")
def deepseek_v3(name: str, c: Config) -> Transformer:
    """Read a DeepSeek V3 or R1 config, excluding the multi-token prediction layers."""
    return _with_experts_after_dense(_mla_decoder(name, c), c, first=3, experts=256, used=8, ffn=2048, shared=1)


def _with_experts_after_dense(
    shape: Transformer, c: Config, *, first: int, experts: int, used: int, ffn: int, shared: int, bias: bool = False
) -> Transformer:
    """Add experts to every layer but the `first` few. The numeric arguments apply where the config has no value.

    `bias` says that dense MLPs have a bias, which `shape` already counts.
    """
    width = c.get("moe_intermediate_size", ffn)
    shared_ffn = width * (c.get("n_shared_experts", shared) or 0)
    return with_experts(
        shape,
        experts=expert_count(c, experts),
        used=c.get("num_experts_per_tok", used),
        ffn=width,
        dense=range(min(c.get("first_k_dense_replace", first) or 0, shape.layers)),
        dense_ffn=shape.ffn,
        shared_ffn=shared_ffn,
        other=2 * (shared_ffn - shape.ffn) if bias else 0,
    )


def _mla_decoder(name: str, c: Config, *, mlp_bias: bool = False) -> Transformer:
    """Build the shape of a decoder with multi-head latent attention."""
    size, values = c.get("qk_nope_head_dim", 128), c.get("v_head_dim", 128)
    rank, rope, queries = c.get("kv_lora_rank", 512), c.get("qk_rope_head_dim", 64), c.get("q_lora_rank", 1536) or 0
    heads, hidden = c["num_attention_heads"], c["hidden_size"]
    biases = queries + rank + rope + hidden if c.get("attention_bias") else 0
    wider = (values - size) * heads * (rank + hidden)
    config = {**c, "head_dim": size, "num_key_value_heads": heads}
    plain = gated_decoder(name, config, mlp_bias=mlp_bias, layer_other=biases + wider)
    return replace(plain, q_rank=queries, kv_rank=rank, rope_dim=rope, expert_islands=c.get("topk_group") or 0)


# GPT-2-style decoders, which have ungated MLPs and LayerNorm
@MODEL_TYPES.register("gpt2")
def gpt2(name: str, c: Config) -> Transformer:
    """Read a GPT-2 config."""
    hidden, heads = first_value(c, "n_embd", "hidden_size"), first_value(c, "n_head", "num_attention_heads")
    positions = first_value(c, "n_positions", "max_position_embeddings")
    return _gpt2_like(
        name,
        c,
        layers=first_value(c, "n_layer", "num_hidden_layers"),
        hidden=hidden,
        ffn=c.get("n_inner") or 4 * hidden,
        heads=heads,
        seq=positions,
        positions=positions,
        dropout=True,
    )


@MODEL_TYPES.register("gpt_neox")
def gpt_neox(name: str, c: Config) -> Transformer:
    """Read a GPT-NeoX or Pythia config."""
    hidden = c["hidden_size"]
    return _gpt2_like(
        name,
        c,
        layers=c["num_hidden_layers"],
        hidden=hidden,
        ffn=c["intermediate_size"],
        heads=c["num_attention_heads"],
        seq=min(c.get("max_position_embeddings") or 2048, MAX_DEFAULT_SEQ),
        tied=False,
        layer_other=0 if c.get("attention_bias", True) else -4 * hidden,
    )


@MODEL_TYPES.register("opt")
def opt(name: str, c: Config) -> Transformer:
    """Read an OPT config. OPT-350M has a separate embedding width and no final norm."""
    hidden, embedding_width, vocab = c["hidden_size"], c.get("word_embed_proj_dim") or c["hidden_size"], c["vocab_size"]
    bias, tied = bool(c.get("enable_bias", True)), bool(c.get("tie_word_embeddings", True))
    ffn, layers = c["ffn_dim"], c["num_hidden_layers"]
    affine_norms = c.get("layer_norm_elementwise_affine", True)
    final_norm = c.get("do_layer_norm_before", True) and not c.get("_remove_final_layer_norm")
    projections = 0
    if embedding_width != hidden:
        projections = (embedding_width - hidden) * vocab * (1 if tied else 2) + 2 * hidden * embedding_width
    return _gpt2_like(
        name,
        c,
        layers=layers,
        hidden=hidden,
        ffn=ffn,
        heads=c["num_attention_heads"],
        seq=c["max_position_embeddings"],
        positions=c["max_position_embeddings"] + 2,
        dropout=True,
        final_norm=bool(final_norm),
        layer_other=(0 if bias else -5 * hidden - ffn) + (0 if affine_norms else -4 * hidden),
        other_params=projections + (0 if affine_norms or not final_norm else -2 * hidden),
    )


@MODEL_TYPES.register("bloom")
def bloom(name: str, c: Config) -> Transformer:
    """Read a BLOOM config. BLOOM uses ALiBi and a norm after the embedding."""
    hidden, heads = first_value(c, "hidden_size", "n_embed"), first_value(c, "n_head", "num_attention_heads")
    return _gpt2_like(
        name,
        c,
        layers=first_value(c, "n_layer", "num_hidden_layers"),
        hidden=hidden,
        ffn=4 * hidden,
        heads=heads,
        seq=min(c.get("seq_length") or 2048, MAX_DEFAULT_SEQ),
        other_params=2 * hidden,
    )


@MODEL_TYPES.register("starcoder2")
def starcoder2(name: str, c: Config) -> Transformer:
    """Read a StarCoder 2 config, which has grouped-query attention."""
    hidden, heads, ffn = c["hidden_size"], c["num_attention_heads"], c["intermediate_size"]
    groups = c.get("num_key_value_heads", 2) or heads
    check_kv_heads(heads, groups)
    biases = 2 * hidden + ffn + hidden + 2 * groups * (hidden // heads)
    return _gpt2_like(
        name,
        c,
        layers=c["num_hidden_layers"],
        hidden=hidden,
        ffn=ffn,
        heads=heads,
        kv_heads=groups,
        seq=min(c.get("max_position_embeddings") or 4096, MAX_DEFAULT_SEQ),
        layer_other=0 if c.get("use_bias", True) else -biases,
    )


def _gpt2_like(name: str, c: Config, *, tied: bool = True, **sizes: Any) -> Transformer:
    """Build a shape with biases, by default a decoder with multi-head attention. The config overrides `tied`."""
    sizes = {"family": "decoder", "kv_heads": sizes["heads"], **sizes}
    tied = bool(c.get("tie_word_embeddings", tied))
    return Transformer(name=name, vocab=c["vocab_size"], tied=tied, bias=True, **sizes)


# BERT-style encoders
@MODEL_TYPES.register("bert")
@MODEL_TYPES.register("roberta")
@MODEL_TYPES.register("xlm-roberta")
@MODEL_TYPES.register("camembert")
def bert(name: str, c: Config) -> Transformer:
    """Read a BERT or RoBERTa config."""
    return _encoder(
        name,
        c,
        layers=c["num_hidden_layers"],
        hidden=c["hidden_size"],
        ffn=c["intermediate_size"],
        heads=c["num_attention_heads"],
        types=c.get("type_vocab_size", 2),
    )


@MODEL_TYPES.register("distilbert")
def distilbert(name: str, c: Config) -> Transformer:
    """Read a DistilBERT config, which has no token types and no pooler."""
    return _encoder(name, c, layers=c["n_layers"], hidden=c["dim"], ffn=c["hidden_dim"], heads=c["n_heads"], types=0)


def _encoder(name: str, c: Config, *, layers: int, hidden: int, ffn: int, heads: int, types: int) -> Transformer:
    """Build an encoder shape. Its embedding norm is counted in place of the final norm, which encoders lack."""
    positions = c.get("max_position_embeddings", 512)
    plain = _gpt2_like(
        name,
        c,
        family="encoder",
        layers=layers,
        hidden=hidden,
        ffn=ffn,
        heads=heads,
        seq=positions,
        positions=positions,
        dropout=True,
        other_params=types * hidden,
    )
    return encoder_head(plain, c)


# Vision models
@MODEL_TYPES.register("vit")
def vit(name: str, c: Config) -> Transformer:
    """Read a ViT config, with or without a classification head."""
    hidden, patch, head = c["hidden_size"], c["patch_size"], head_type(c)
    if head not in ("", "ImageClassification", "Model"):
        raise unknown_head_error(c)
    pooler = (hidden + 1) * (c.get("pooler_output_size") or hidden) if head == "Model" else 0
    patches = (c["image_size"] // patch) ** 2
    return Transformer(
        name=name,
        family="vit",
        layers=c["num_hidden_layers"],
        hidden=hidden,
        ffn=c["intermediate_size"],
        heads=c["num_attention_heads"],
        kv_heads=c["num_attention_heads"],
        vocab=0 if head == "Model" else label_count(c),
        seq=patches + 1,
        positions=patches + 1,
        bias=True,
        patch_values=c.get("num_channels", 3) * patch**2,
        layer_other=0 if c.get("qkv_bias", True) else -3 * hidden,
        other_params=hidden + pooler,
    )


@MODEL_TYPES.register("resnet")
def resnet(name: str, c: Config) -> ConvNet:
    """Read a ResNet-50, -101 or -152 config."""
    depths = tuple(c["depths"])
    layers = next((depth for depth, blocks in DEPTHS.items() if blocks == depths), None)
    if layers is None or c.get("layer_type", "bottleneck") != "bottleneck":
        raise _unknown_resnet_error(
            "depths", list(depths), "bottleneck blocks, " + ", ".join(str(list(b)) for b in DEPTHS.values())
        )
    standard = {"embedding_size": 64, "hidden_sizes": [width * EXPANSION for width in STAGE_WIDTHS], "num_channels": 3}
    for key, value in standard.items():
        if c.get(key, value) != value:
            raise _unknown_resnet_error(key, c[key], str(value))
    return ConvNet(name=name, depth=layers, classes=0 if head_type(c) == "Model" else label_count(c))


def _unknown_resnet_error(key: str, found: Any, expected: str) -> ModelError:
    return ModelError(
        "This ResNet is not known to the planner.",
        field=f"model.{key}",
        found=found,
        expected=expected,
        next_step="Plan with the nearest: resnet-50, resnet-101 or resnet-152.",
    )
