"""CPU kernels for the fused layers in fp32: an MLP's gate, RMSNorm, rotary embeddings, LoRA, attention and the loss.

Each replaces several PyTorch operations with one pass over memory, and agrees with them up to rounding. They run on
PyTorch's threads and are compiled on first use, so callers check `supports` first.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.cluster.contention import gnu_openmp
from trainingkit.core.logging import LOG
from trainingkit.kernels.tile_sizes import CHUNK_ELEMENTS, LANES, QUERY_TILE, RANK_LANES, chunk_rows

MAX_RANK = 32
MIN_WIDTH = 512
"""Layers with fewer features are too quick to repay compiling a kernel."""
GATE_POLYNOMIALS = {"silu": (1.0, 0.0), "gelu": (math.sqrt(8 / math.pi), 0.044715 * math.sqrt(8 / math.pi))}
"""The linear and cubic coefficients of the polynomial p for which an activation is x * sigmoid(p(x))."""


def can_read(tensor: Tensor, dtype: torch.dtype = torch.float32) -> bool:
    """Return whether a tensor's values are in host memory in `dtype`. Subclasses, such as fake tensors, have none."""
    return type(tensor) in (Tensor, nn.Parameter) and tensor.is_cpu and tensor.dtype == dtype


def supports(*tensors: Tensor, dtype: torch.dtype = torch.float32) -> bool:
    """Return whether the rows of these inputs are whole vectors, and the kernels can run."""
    if torch.compiler.is_compiling():
        return False
    if not all(can_read(each, dtype) and each.shape[-1] % LANES == 0 for each in tensors):
        return False
    return can_use_all_threads() and are_available()


def can_use_all_threads() -> bool:
    """Return whether the kernels would have as many threads as PyTorch's operators."""
    return torch.get_num_threads() == 1 or _has_gnu_openmp()


@functools.cache
def _has_gnu_openmp() -> bool:
    return gnu_openmp() is not None


def has_avx2() -> bool:
    """Return whether this CPU has the instructions for which the kernels are tuned."""
    return torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


@functools.cache
def are_available() -> bool:
    """Return whether this CPU has AVX2, and Numba can compile a kernel."""
    if not has_avx2():
        return False
    try:
        softmax_in_place(torch.zeros((1, LANES), dtype=torch.float32, device="cpu"))
    except ImportError:  # Numba is optional, and also raises this if it does not support the installed NumPy.
        return False
    except Exception as error:  # Numba may be disabled, or have no writable cache.
        LOG.warning("The layers run without their Numba kernels, which cannot be compiled: %s", error)
        return False
    return True


def supports_rank(rank: int) -> bool:
    """Return whether `low_rank_products` accepts a rank, and is faster than PyTorch's matmuls."""
    return rank % RANK_LANES == 0 and rank <= MAX_RANK


def gated_product(gate: Tensor, up: Tensor, activation: str) -> Tensor:
    """Return `activation(gate) * up`, for "silu" or the tanh approximation "gelu"."""
    from trainingkit.kernels.numba.gate import forward

    assert gate.shape == up.shape
    product = gate.new_empty(gate.shape)
    tensors = gate.contiguous(), up.contiguous(), product
    forward(gate.numel(), CHUNK_ELEMENTS, _addresses(tensors), *GATE_POLYNOMIALS[activation])
    return product


def gate_backward(gradient: Tensor, gate: Tensor, up: Tensor, activation: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return `activation(gate) * up`, and the gradients of `gate` and `up`. `gradient` is overwritten."""
    from trainingkit.kernels.numba.gate import backward

    assert gradient.shape == gate.shape == up.shape
    product = gate.new_empty(gate.shape)
    grad_gate = gradient.contiguous()
    grad_up = torch.empty_like(product)
    tensors = gate.contiguous(), up.contiguous(), product, grad_gate, grad_up
    backward(gate.numel(), CHUNK_ELEMENTS, _addresses(tensors), *GATE_POLYNOMIALS[activation])
    return product, grad_gate, grad_up


def rms_norm(x: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    """Return `x * inverse * weight`, and `inverse` [..., 1], which is each row's `rsqrt(mean(x^2) + eps)`."""
    from trainingkit.kernels.numba.norm import forward

    assert weight.shape == x.shape[-1:]
    output = x.new_empty(x.shape)
    inverse = x.new_empty((*x.shape[:-1], 1))
    tensors = x.contiguous(), weight.contiguous(), inverse, output
    forward(inverse.numel(), chunk_rows(len(weight)), _addresses(tensors), len(weight), float(eps))
    return output, inverse


def rms_norm_backward(gradient: Tensor, x: Tensor, weight: Tensor, inverse: Tensor) -> Tensor:
    """Return the gradient of the input of `rms_norm`."""
    from trainingkit.kernels.numba.norm import backward

    assert gradient.shape == x.shape == (*inverse.shape[:-1], len(weight))
    grad_x = x.new_empty(x.shape)
    tensors = x.contiguous(), weight.contiguous(), inverse.contiguous(), gradient.contiguous(), grad_x
    backward(inverse.numel(), chunk_rows(len(weight)), _addresses(tensors), len(weight))
    return grad_x


def rotate_halves(x: Tensor, cos: Tensor, first_sin: Tensor, second_sin: Tensor, sign: int) -> Tensor:
    """Return `x * cos + sign * (-x2 * first_sin, x1 * second_sin)` for the halves of x [batch, heads, tokens, dim].

    Args:
        cos: [batch, 1, tokens, dim]. The sines have half of its last dimension, which is a multiple of `LANES`.
    """
    from trainingkit.kernels.numba.rotary import rotate

    batch, heads, tokens, dim = x.shape
    assert cos.shape == (batch, 1, tokens, dim) and first_sin.shape == second_sin.shape == (batch, 1, tokens, dim // 2)
    output = x.new_empty((batch, tokens, heads, dim))
    tensors = [each.contiguous() for each in (x.transpose(1, 2), cos, first_sin, second_sin, output)]
    rotate(batch * tokens, chunk_rows(heads * dim), _addresses(tensors), heads, dim // 2, float(sign))
    return output.transpose(1, 2).detach()  # Autograd would forbid modifying a view in place.


def softmax_in_place(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Replace contiguous logits [rows, width] with their softmax. Return each row's maximum and denominator [rows, 1].

    The denominator is the sum of the exponentials after the maximum has been subtracted.
    """
    from trainingkit.kernels.numba.softmax import softmax

    assert logits.is_contiguous()
    rows, width = logits.shape
    maxima, sums = logits.new_empty((2, rows, 1))
    softmax(rows, chunk_rows(width), _addresses((logits, maxima, sums)), width)
    return maxima, sums


def sum_exponentials(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Return the fp32 results of `softmax_in_place` for contiguous bf16 logits, without changing them."""
    from trainingkit.kernels.numba.softmax import sum_bf16

    assert logits.is_contiguous() and logits.dtype == torch.bfloat16
    rows, width = logits.shape
    maxima, sums = logits.new_empty((2, rows, 1), dtype=torch.float32)
    sum_bf16(rows, chunk_rows(width), (logits.data_ptr(), *_addresses((maxima, sums))), width)
    return maxima, sums


def exponentiate_in_place(logits: Tensor, shifts: Tensor) -> None:
    """Replace contiguous bf16 logits [rows, width] with `exp(logits - shifts)`, for fp32 shifts [rows, 1]."""
    from trainingkit.kernels.numba.softmax import exponentiate_bf16

    assert logits.is_contiguous() and logits.dtype == torch.bfloat16 and shifts.is_contiguous()
    rows, width = logits.shape
    exponentiate_bf16(rows, chunk_rows(width), (logits.data_ptr(), *_addresses((shifts,))), width)


def add_bf16_in_place(total: Tensor, addend: Tensor) -> None:
    """Add a contiguous bf16 matrix to a contiguous fp32 one. PyTorch would first make an fp32 copy of the addend."""
    from trainingkit.kernels.numba.softmax import add_bf16

    assert total.shape == addend.shape and total.is_contiguous() and addend.is_contiguous()
    assert addend.dtype == torch.bfloat16
    rows, width = total.shape
    add_bf16(rows, chunk_rows(width), (*_addresses((total,)), addend.data_ptr()), width)


def low_rank_products(x: Tensor, weight: Tensor | None = None, factor: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Return `x @ weight` and `factor.T @ x` from one pass over x [tokens, width].

    A product whose operand is None is returned as an empty tensor.

    Args:
        weight: [width, rank], where the rank is a multiple of `RANK_LANES`.
        factor: [tokens, rank].
    """
    from trainingkit.kernels.numba.matmul import low_rank_products as multiply

    tokens, width = x.shape
    (rank,) = {each.shape[1] for each in (weight, factor) if each is not None}
    assert weight is None or (len(weight) == width and rank % RANK_LANES == 0)
    assert factor is None or len(factor) == tokens
    projected = x.new_empty((0 if weight is None else tokens, rank))
    # A sum per chunk, instead of per thread, makes the result independent of which thread takes a chunk.
    chunk = max(chunk_rows(width), math.ceil(tokens / torch.get_num_threads()))
    totals = x.new_zeros((math.ceil(tokens / chunk), 0 if factor is None else rank, width))
    weight, factor = (x.new_empty(0) if each is None else each.contiguous() for each in (weight, factor))
    tensors = x.contiguous(), weight, projected, factor, totals
    multiply(tokens, chunk, _addresses(tensors), (chunk, width, rank))
    total = totals[0] if len(totals) == 1 else totals.sum(0)
    return projected, total


def attention_spans(queries: np.ndarray, lengths: np.ndarray) -> np.ndarray:
    """Describe consecutive samples with `lengths` keys each, of which only the last `queries` tokens have a query.

    Returns:
        [samples, 4]: the indices of the first query and key, the tokens without a query, and the length.
    """
    assert (queries >= 0).all() and (queries <= lengths).all()
    columns = queries.cumsum() - queries, lengths.cumsum() - lengths, lengths - queries, lengths
    return np.stack(columns, 1).astype(np.int64)


def causal_attention(query: Tensor, key: Tensor, value: Tensor, spans: np.ndarray, scale: float) -> Tensor:
    """Return causal attention within each of the `attention_spans`. All tensors are [tokens, heads, dim].

    Keys and values have equal shapes, and may have fewer heads than the queries.
    """
    from trainingkit.kernels.numba.attention import forward

    sizes = _attention_sizes(query, key, value, spans)
    output = query.new_empty(query.shape)
    tensors = query, _tokens_last(key), _heads_first(value), output, _scratch_tiles(query, spans, per_thread=1)
    forward(len(spans) * query.shape[1], 1, tuple(map(_strided, tensors)), _longest_first(spans), sizes, float(scale))
    return output


def causal_attention_backward(
    gradient: Tensor, query: Tensor, key: Tensor, value: Tensor, spans: np.ndarray, scale: float
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of the inputs of `causal_attention`, given that of its output."""
    from trainingkit.kernels.numba.attention import backward

    assert gradient.shape == query.shape
    sizes = _attention_sizes(query, key, value, spans)
    key_rows = _heads_first(key)
    gradients = query.new_empty(query.shape), torch.zeros_like(key_rows), torch.zeros_like(key_rows)
    inputs = query.contiguous(), key_rows, _tokens_last(key), _tokens_last(value), gradient.contiguous()
    tensors = *inputs, *gradients, _scratch_tiles(query, spans, per_thread=2)
    heads, group, _ = sizes
    # The heads of a group add to the gradients of the same keys, so one thread takes them all.
    backward(len(spans) * heads, group, tuple(map(_strided, tensors)), _longest_first(spans), sizes, float(scale))
    return gradients


def _scratch_tiles(query: Tensor, spans: np.ndarray, per_thread: int) -> Tensor:
    """Return memory [QUERY_TILE, tiles, keys] for the threads' attention weights, in which each tile is contiguous."""
    keys = _padded(int(spans[:, 3].max()))
    return query.new_empty((per_thread * torch.get_num_threads(), QUERY_TILE, keys)).transpose(0, 1)


def _longest_first(spans: np.ndarray) -> np.ndarray:
    """Order the samples so that the threads finish at about the same time."""
    return spans[np.argsort(-spans[:, 3])]


def _attention_sizes(query: Tensor, key: Tensor, value: Tensor, spans: np.ndarray) -> tuple[int, int, int]:
    """Return the numbers of heads and of heads per key head, and the head size."""
    tokens, heads, dim = query.shape
    group = heads // key.shape[1]
    skipped, keys = spans[:, 2:].sum(0).tolist()
    assert tokens == keys - skipped and key.shape == value.shape == (keys, heads / group, dim)
    return heads, group, dim


def _padded(length: int) -> int:
    """Round a row's length up to an odd number of vectors, so that consecutive rows use different cache sets."""
    return (math.ceil(length / LANES) | 1) * LANES


def _heads_first(x: Tensor) -> Tensor:
    """Return x [tokens, heads, dim] in a layout in which each head is contiguous, and so uses all cache sets."""
    return x.transpose(0, 1).contiguous().transpose(0, 1)


def _tokens_last(x: Tensor) -> Tensor:
    """Copy x [tokens, heads, dim] into a layout in which tokens are adjacent, and are followed by a vector of zeros."""
    columns = x.new_zeros((*x.shape[1:], _padded(len(x) + LANES))).permute(2, 0, 1)
    return columns[: len(x)].copy_(x)


def _addresses(tensors: Sequence[Tensor]) -> tuple[int, ...]:
    """Return the tensors' addresses, or 0 for an empty one. The caller must keep the tensors alive."""
    assert all(map(can_read, tensors))
    return tuple(each.data_ptr() if each.numel() else 0 for each in tensors)


def _strided(x: Tensor) -> tuple[int, ...]:
    return *_addresses([x]), *x.stride()
