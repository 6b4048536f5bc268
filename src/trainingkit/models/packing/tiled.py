"""Causal attention on a CPU, in tiles of queries that each read only the keys up to their own position.

PyTorch's CPU kernel skips masked keys in blocks of 512, so it computes the whole square for a typical chat. Tiles of 64
compute little more than half of it, and heads that share their keys share a matmul. As in FlashAttention (Dao et al.,
2022), backward recomputes the probabilities, so memory is linear in the length.

Under bf16 autocast, the scores and the softmax stay in fp32. Without AMX, PyTorch's bf16 kernel is slower than its fp32
kernel, so tiles then gain at all but the shortest lengths.

In fp32, a Numba kernel runs the same algorithm on a whole packed row at once.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.functional import scaled_dot_product_attention

from trainingkit.cluster.machine import matmul_instructions
from trainingkit.compat.tensors import softmax_backward
from trainingkit.compat.transformers import attention_implementation
from trainingkit.kernels import layers as kernels
from trainingkit.models.forward_wrappers import Forward
from trainingkit.models.fused import REFERENCE, Fusion, Trial, random_tensor
from trainingkit.models.fused_linear import without_autocast
from trainingkit.models.speedups import TALLY, TILED_ATTENTION

TILE = 64
MIN_LENGTH, MAX_LENGTH, TRIAL_LENGTH = 256, 1024, 384
"""Outside the first two lengths, PyTorch's kernel is as fast in fp32."""
MIN_BF16_LENGTH = 32
MAX_NUMBA_LENGTH = 512
NARROW_HEAD = 64
"""The Numba kernel beats PyTorch's while a head's keys and values stay in the L2 cache. That holds up to
`MAX_NUMBA_LENGTH` tokens, and up to `MAX_LENGTH` for heads of at most this size."""

_ATTRIBUTE = "_trainingkit_attention"


def find_tiled_attention(model: nn.Module) -> list[Fusion]:
    """Return one `Fusion` for all causal attention modules that use packed SDPA, or [] if there are none."""
    modules: list[Any] = [each for each in model.modules() if {"is_causal", "head_dim", "config"} <= vars(each).keys()]
    modules = [m for m in modules if m.is_causal and str(attention_implementation(m.config)).endswith("packed_sdpa")]
    if not modules:
        return []
    width = modules[0].head_dim
    return [_TiledFusion(TILED_ATTENTION, modules, _attend, width, can_compile=False)]


def find_numba_attention(model: Any) -> list[Fusion]:
    """Return `find_tiled_attention` if an fp32 model would run it in Numba, which gains without being timed."""
    fusions = find_tiled_attention(model)
    if not fusions or not all(map(kernels.can_read, fusions[0].modules[0].parameters())):
        return []
    heads = getattr(fusions[0].modules[0].config, "num_attention_heads", 1)
    token = torch.empty((1, heads, 1, fusions[0].width), dtype=torch.float32, device="cpu")
    return fusions if _numba_supports(token, token, token) else []


def tiles_speed_up_bf16() -> bool:
    """Return whether this CPU has bf16 matmuls that PyTorch's attention kernel uses poorly."""
    return matmul_instructions()[-1:] == ["avx512_bf16"]


def with_tiles(attend: Forward, module: nn.Module) -> Forward:
    """Return the tiled version of the SDPA function `attend` if tiling is enabled for `module`, or else `attend`."""
    wrapper = vars(module).get(_ATTRIBUTE)
    return attend if wrapper is None else partial(wrapper, attend)


def can_use_numba(module: nn.Module, query: Tensor, key: Tensor, value: Tensor, lengths: np.ndarray) -> bool:
    """Return whether `attend_in_numba` is enabled for `module`, and suits inputs [samples, heads, length, dim].

    Args:
        lengths: The number of keys of each sample.
    """
    if vars(module).get(_ATTRIBUTE) is None:
        return False
    max_length = MAX_LENGTH if query.shape[3] <= NARROW_HEAD else MAX_NUMBA_LENGTH
    is_short = int(lengths.max(initial=0)) <= max_length
    # In backward, a thread takes a whole key head of a sample.
    fills_threads = len(lengths) * key.shape[1] >= torch.get_num_threads()
    return is_short and fills_threads and _numba_supports(query, key, value)


def attend_in_numba(query: Tensor, key: Tensor, value: Tensor, spans: np.ndarray, scale: float | None) -> Tensor:
    """Return causal attention within the samples of a packed row; see `kernels.layers.causal_attention`."""
    if TALLY.is_counting:
        TALLY.hit(TILED_ATTENTION)
    return cast(Tensor, _NumbaAttention.apply(query, key, value, spans, scale or query.shape[-1] ** -0.5))


@dataclass(frozen=True)
class _TiledFusion(Fusion):
    """Installs tiled attention. `wrapper` wraps each module's attention function, and `width` is the head size."""

    saves_memory: ClassVar = False

    def trial(self, implementation: str, tokens: int, device: torch.device) -> Trial:
        """Return a test case that runs only the attention function, on one sample of a typical length."""
        heads = getattr(self.modules[0].config, "num_attention_heads", 1)
        shared = max(1, heads // getattr(self.modules[0], "num_key_value_groups", 1))
        inputs = [
            random_tensor((1, max(tokens, TRIAL_LENGTH), count, self.width), device, seed).requires_grad_()
            for seed, count in enumerate((heads, shared, shared))
        ]

        def forward() -> list[Any]:
            query, key, value = (each.transpose(1, 2) for each in inputs)
            if implementation != REFERENCE and _numba_supports(query, key, value):
                return [_attend_batch_in_numba(query, key, value, None)]
            if implementation != REFERENCE:
                return [_TiledAttention.apply(query, key, value, self.width**-0.5)]
            return [scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True).transpose(1, 2)]

        return Trial(forward, inputs)

    def _install_on(self, module: nn.Module, implementation: str) -> None:
        vars(module)[_ATTRIBUTE] = None if implementation == REFERENCE else self.wrapper


def _attend(attend: Forward, module: nn.Module, *args: Any, **options: Any) -> Any:
    query, key, value, mask, *rest = args
    dtype = _matmul_dtype(query)
    is_covered = (
        query.shape[2] == key.shape[2]
        and query.is_cpu
        and dtype in (torch.float32, torch.bfloat16)
        and all(each is None for each in (mask, options.get("softcap"), options.get("position_bias")))
        and not (rest or options.get("dropout"))
        and options.get("is_causal") is not False
    )
    if is_covered and can_use_numba(module, query, key, value, np.full(len(key), key.shape[2])):
        return _attend_batch_in_numba(query, key, value, options.get("scaling")), None
    min_length = MIN_BF16_LENGTH if dtype == torch.bfloat16 else MIN_LENGTH
    if not (is_covered and min_length <= query.shape[2] <= MAX_LENGTH):
        return attend(module, *args, **options)
    if TALLY.is_counting:
        TALLY.hit(TILED_ATTENTION)
    return _TiledAttention.apply(query, key, value, options.get("scaling") or query.shape[-1] ** -0.5), None


def _numba_supports(query: Tensor, key: Tensor, value: Tensor) -> bool:
    is_wide = query.shape[1] * query.shape[3] >= kernels.MIN_WIDTH
    is_fp32 = _matmul_dtype(query) == torch.float32
    return is_wide and is_fp32 and key.shape == value.shape and kernels.supports(query, key, value)


def _attend_batch_in_numba(query: Tensor, key: Tensor, value: Tensor, scale: float | None) -> Tensor:
    """Return the output [samples, length, heads, dim] for inputs [samples, heads, length, dim]."""
    samples, _, length, _ = query.shape
    lengths = np.full(samples, length)
    query, key, value = (each.transpose(1, 2).flatten(0, 1) for each in (query, key, value))
    output = attend_in_numba(query, key, value, kernels.attention_spans(lengths, lengths), scale)
    return output.unflatten(0, (samples, length))


def _matmul_dtype(query: Tensor) -> torch.dtype:
    return torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else query.dtype


class _NumbaAttention(torch.autograd.Function):
    """Implements `attend_in_numba`."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, spans: np.ndarray, scale: float) -> Tensor:
        """Return the output [tokens, heads, dim]."""
        ctx.settings = spans, scale
        ctx.save_for_backward(query, key, value)
        return kernels.causal_attention(query, key, value, spans, scale)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the queries, keys and values."""
        return *kernels.causal_attention_backward(gradients[0], *ctx.saved_tensors, *ctx.settings), None, None


class _TiledAttention(torch.autograd.Function):
    """Causal attention for inputs [samples, heads, length, dim], where keys and values may have fewer heads."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor, scale: float) -> Tensor:
        """Return the output [samples, length, heads, dim]."""
        ctx.scale, ctx.batch = scale, key.shape[:2]
        query, key, value = (each.to(_matmul_dtype(query)) for each in (query, key, value))
        output = query.new_empty((len(query), query.shape[2], query.shape[1], value.shape[3]))
        outputs = _by_key_head(output, ctx.batch)
        query = _by_key_head(query.transpose(1, 2), ctx.batch).flatten(2, 3).flatten(0, 1)
        key, value = key.flatten(0, 1).contiguous(), value.flatten(0, 1).contiguous()
        for tokens, _, weights in _tiles(query.float(), key.float() * scale):
            tile = outputs[:, :, tokens]
            tile.copy_(torch.bmm(weights.to(value.dtype), value[:, : tokens.stop]).view_as(tile))
        ctx.save_for_backward(query, key, value)
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the queries, keys and values."""
        query, key, value = ctx.saved_tensors
        gradient = _by_key_head(gradients[0], ctx.batch).flatten(2, 3).flatten(0, 1)
        grad_query = query.new_empty((*gradients[0].shape[:3], query.shape[2]))
        grad_queries = _by_key_head(grad_query, ctx.batch)
        scaled = key.float() * ctx.scale
        grad_key, grad_value = torch.zeros_like(scaled), torch.zeros_like(value, dtype=torch.float32)
        key = scaled.to(key.dtype)
        for tokens, rows, weights in _tiles(query.float(), scaled):
            end, upstream, tile = tokens.stop, gradient[:, rows], grad_queries[:, :, tokens]
            grad_value[:, :end].add_(torch.bmm(weights.to(key.dtype).mT, upstream))
            grad_scores = softmax_backward(torch.bmm(upstream, value[:, :end].mT).float(), weights).to(key.dtype)
            tile.copy_(torch.bmm(grad_scores, key[:, :end]).view_as(tile))
            grad_key[:, :end].add_(torch.bmm(grad_scores.mT, query[:, rows]), alpha=ctx.scale)
        return grad_query.transpose(1, 2), grad_key.unflatten(0, ctx.batch), grad_value.unflatten(0, ctx.batch), None


def _by_key_head(x: Tensor, batch: torch.Size) -> Tensor:
    """View [samples, length, heads, dim] as [samples, key heads, length, heads per key head, dim]."""
    return x.unflatten(2, (batch[1], -1)).transpose(1, 2)


def _tiles(query: Tensor, key: Tensor) -> Iterator[tuple[slice, slice, Tensor]]:
    """Yield each tile's token slice, slice of `query` [batch, length * heads per key head, dim] and softmax."""
    length = key.shape[1]
    heads = query.shape[1] // length
    future = query.new_full((TILE, TILE), -torch.inf).triu_(1).repeat_interleave(heads, 0)
    for start in range(0, length, TILE):
        end = min(start + TILE, length)
        rows = slice(start * heads, end * heads)
        with without_autocast("cpu"):
            scores = torch.bmm(query[:, rows], key[:, :end].mT)
        scores[:, :, start:].add_(future[: scores.shape[1], : end - start])
        yield slice(start, end), rows, scores.softmax(-1)
