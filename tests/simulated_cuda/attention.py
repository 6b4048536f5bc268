"""Give device tensors the CPU's fused attention kernel, so that results equal the CPU's and attention is one operator.

ATen would otherwise choose its unfused form, because CUDA's fused kernels are not loaded. The variable-length
flash kernel is simulated with a dense mask on the host, and has the real one's requirements and memory use.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor

from simulated_cuda.library import as_device_kernel

CUDNN_VERSION = 92801
aten = torch.ops.aten
_library = torch.library.Library("aten", "IMPL")


def register_attention() -> None:
    """Replace the decomposition of `scaled_dot_product_attention` on the device."""
    _library.impl("scaled_dot_product_attention", _attention, "AutogradCUDA")
    _library.impl("_flash_attention_forward", as_device_kernel(_varlen_forward, "flash_forward"), "CUDA")
    _library.impl("_flash_attention_backward", as_device_kernel(_varlen_backward, "flash_backward"), "CUDA")
    # PyTorch then chooses cuDNN where it would on a real GPU, and fails, because that has no simulated kernel.
    torch.backends.cudnn.version = lambda: CUDNN_VERSION


def _attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Run the CPU's flash attention for inputs that have a fused kernel, and the math fallback otherwise."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.full_like(attn_mask, -math.inf, dtype=query.dtype).masked_fill(attn_mask, 0.0)
    dense = all(x.dim() == 4 and x.stride(-1) == 1 and x.size(-1) == query.size(-1) for x in (query, key, value))
    plain_mask = attn_mask is None or (attn_mask.dim() in (2, 4) and not attn_mask.requires_grad)
    if dense and plain_mask and not dropout_p and torch.backends.cuda.flash_sdp_enabled():
        return aten._scaled_dot_product_flash_attention_for_cpu(
            query, key, value, 0.0, is_causal, attn_mask=attn_mask, scale=scale
        )[0]
    return aten._scaled_dot_product_attention_math(
        query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa
    )[0]


def _has_flash(query: Tensor) -> bool:
    return torch.cuda.get_device_capability() >= (8, 0) and query.element_size() == 2


def _varlen_weights(query: Tensor, key: Tensor, offsets: tuple[Tensor, Tensor], causal: bool, scale: float) -> Tensor:
    """Return the attention weights [heads, queries, keys] for inputs of shape [tokens, heads, dim]."""
    if not _has_flash(query):
        raise RuntimeError("FlashAttention needs compute capability 8.0 and fp16 or bf16 inputs.")
    assert all(each.dtype == torch.int32 for each in offsets) and query.dtype == key.dtype
    rows, columns = (torch.arange(len(each), device=query.device) for each in (query, key))
    allowed = (rows[:, None] >= offsets[0]).sum(1)[:, None] == (columns[:, None] >= offsets[1]).sum(1)
    if causal:
        allowed &= rows[:, None] >= columns
    scores = torch.einsum("qhd,khd->hqk", query.float(), key.float()) * scale
    return scores.masked_fill(~allowed, -math.inf).softmax(-1)


def _varlen_forward(query, key, value, query_offsets, key_offsets, max_q, max_k, _dropout, causal, *_, **options):
    """Implement `_flash_attention_forward` for packed sequences. All results but the first are placeholders."""
    causal = causal or options.get("window_size_right") == 0
    assert options.get("window_size_left") in (None, -1) or options["window_size_left"] >= max(max_q, max_k)
    with torch.autocast("cpu", enabled=False):
        scale = options.get("scale") or query.shape[-1] ** -0.5
        weights = _varlen_weights(query, key, (query_offsets, key_offsets), causal, scale)
        output = torch.einsum("hqk,khd->qhd", weights, value.float()).to(query.dtype).contiguous()
    return output, weights.new_zeros(weights.shape[:2]), *(weights.new_zeros(2) for _ in range(3))


def _varlen_backward(gradient, query, key, value, _output, _lse, *rest, **options):
    """Implement `_flash_attention_backward` for packed sequences."""
    scale = options.get("scale") or query.shape[-1] ** -0.5
    causal = rest[5] or options.get("window_size_right") == 0
    weights = _varlen_weights(query, key, rest[:2], causal, scale)
    grad_weights = torch.einsum("qhd,khd->hqk", gradient.float(), value.float())
    grad_scores = weights * (grad_weights - (weights * grad_weights).sum(-1, keepdim=True)) * scale
    gradients = (
        torch.einsum("hqk,khd->qhd", grad_scores, key.float()),
        torch.einsum("hqk,qhd->khd", grad_scores, query.float()),
        torch.einsum("hqk,qhd->khd", weights, gradient.float()),
    )
    return tuple(each.to(query.dtype).contiguous() for each in gradients)
