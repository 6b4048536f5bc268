"""Config readers for mixture-of-experts decoders."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from trainingkit.planner.models.checking import EXPERTS
from trainingkit.planner.models.config import MODEL_TYPES, Config, gated, head_norms
from trainingkit.planner.models.transformer import Transformer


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


def experts_of(c: Config, usual: int) -> int:
    """Return the number of experts per layer, whichever key the config uses for it."""
    return next((c[name] for name in EXPERTS if c.get(name) is not None), usual)


@MODEL_TYPES.register("mixtral")
def mixtral(name: str, c: Config) -> Transformer:
    """Read a Mixtral config, which has experts in every layer."""
    shape = gated(name, c, kv_heads=8)
    experts, used = experts_of(c, 8), c.get("num_experts_per_tok", 2)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn)


@MODEL_TYPES.register("olmoe")
def olmoe(name: str, c: Config) -> Transformer:
    """Read an OLMoE config, which has experts in every layer and QK norms that span all heads."""
    bias, plain = bool(c.get("attention_bias")), gated(name, c)
    norms = (plain.heads + plain.kv_heads) * plain.head_size
    shape = gated(name, c, qkv_bias=bias, out_bias=bias, layer_other=norms)
    experts, used = experts_of(c, 64), c.get("num_experts_per_tok", 8)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn)


@MODEL_TYPES.register("gpt_oss")
def gpt_oss(name: str, c: Config) -> Transformer:
    """Read a GPT-OSS config, which has experts in every layer, biases, and one attention sink per head."""
    bias = bool(c.get("attention_bias", True))
    sinks = c["num_attention_heads"]
    shape = gated(name, c, kv_heads=8, head_dim=64, qkv_bias=bias, out_bias=bias, layer_other=sinks)
    experts, used = experts_of(c, 128), c.get("num_experts_per_tok", 4)
    biases = experts * (2 * shape.ffn + shape.hidden + 1)
    return with_experts(shape, experts=experts, used=used, ffn=shape.ffn, other=biases)


@MODEL_TYPES.register("qwen2_moe")
def qwen2_moe(name: str, c: Config) -> Transformer:
    """Read a Qwen 1.5 or 2 MoE config, which has a gated shared expert."""
    shape = gated(name, c, kv_heads=16, qkv_bias=bool(c.get("qkv_bias", True)))
    return with_experts(
        shape,
        experts=experts_of(c, 60),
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
    bias = bool(c.get("attention_bias"))
    shape = gated(name, c, kv_heads=4, qkv_bias=bias, out_bias=bias, layer_other=head_norms(c))
    return with_experts(
        shape,
        experts=experts_of(c, 128),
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
    bias, layers = bool(c.get("attention_bias")), range(c["num_hidden_layers"])
    shape = gated(name, c, kv_heads=8, head_dim=128, qkv_bias=bias, out_bias=bias)
    step, named = c.get("interleave_moe_layer_step", 1), c.get("moe_layers")
    sparse = layers[step - 1 :: step] if named is None else named
    return with_experts(
        shape,
        experts=experts_of(c, 16),
        used=c.get("num_experts_per_tok", 1),
        ffn=shape.ffn,
        dense=[layer for layer in layers if layer not in sparse],
        dense_ffn=c.get("intermediate_size_mlp", 16384),
        shared_ffn=shape.ffn,
    )


@MODEL_TYPES.register("glm4_moe")
def glm4_moe(name: str, c: Config) -> Transformer:
    """Read the config of GLM 4.5 or later, whose first layers are dense."""
    norms = head_norms(c) if c.get("use_qk_norm") else 0
    shape = gated(name, c, kv_heads=8, qkv_bias=bool(c.get("attention_bias")), layer_other=norms)
    return _with_experts_after_dense(shape, c, first=1, experts=128, used=8, ffn=1408, shared=1)


@MODEL_TYPES.register("deepseek_v2")
def deepseek_v2(name: str, c: Config) -> Transformer:
    """Read a DeepSeek V2 config, which has latent attention and dense first layers."""
    bias = bool(c.get("mlp_bias"))
    return _with_experts_after_dense(
        _latent(name, c, mlp_bias=bias), c, first=0, experts=64, used=0, ffn=1407, shared=2, bias=bias
    )


@MODEL_TYPES.register("deepseek_v3")
def deepseek_v3(name: str, c: Config) -> Transformer:
    """Read a DeepSeek V3 or R1 config, excluding the multi-token prediction layers."""
    return _with_experts_after_dense(_latent(name, c), c, first=3, experts=256, used=8, ffn=2048, shared=1)


def _with_experts_after_dense(
    shape: Transformer, c: Config, *, first: int, experts: int, used: int, ffn: int, shared: int, bias: bool = False
) -> Transformer:
    """Add experts to all layers after the first dense ones. The numeric arguments are defaults for missing keys.

    `bias` says that dense MLPs have a bias, which `shape` already counts.
    """
    width = c.get("moe_intermediate_size", ffn)
    shared_ffn = width * (c.get("n_shared_experts", shared) or 0)
    return with_experts(
        shape,
        experts=experts_of(c, experts),
        used=c.get("num_experts_per_tok", used),
        ffn=width,
        dense=range(min(c.get("first_k_dense_replace", first) or 0, shape.layers)),
        dense_ffn=shape.ffn,
        shared_ffn=shared_ffn,
        other=2 * (shared_ffn - shape.ffn) if bias else 0,
    )


def _latent(name: str, c: Config, *, mlp_bias: bool = False) -> Transformer:
    """Build the shape of a decoder with multi-head latent attention."""
    size, values = c.get("qk_nope_head_dim", 128), c.get("v_head_dim", 128)
    rank, rope, queries = c.get("kv_lora_rank", 512), c.get("qk_rope_head_dim", 64), c.get("q_lora_rank", 1536) or 0
    heads, hidden = c["num_attention_heads"], c["hidden_size"]
    biases = queries + rank + rope + hidden if c.get("attention_bias") else 0
    wider = (values - size) * heads * (rank + hidden)
    usual = {**c, "head_dim": size, "num_key_value_heads": heads}
    plain = gated(name, usual, mlp_bias=mlp_bias, layer_other=biases + wider)
    return replace(plain, q_rank=queries, kv_rank=rank, rope_dim=rope, expert_islands=c.get("topk_group") or 0)
