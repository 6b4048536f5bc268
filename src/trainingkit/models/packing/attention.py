"""Attention within each sample of a packed row, through transformers' attention and mask interfaces.

The layout travels in the attention mask, so a block that activation checkpointing recomputes sees it again.

On a GPU in 16 bits, plain causal or full attention is one call of PyTorch's variable-length flash kernel. A CPU has
such a kernel for causal attention in fp32 (`tiled`). Otherwise the model's own attention function runs on groups of
samples of similar length, with masks from the model's own mask function. That keeps sliding windows, soft-capping and
attention sinks exact.

In a compiled block, plain attention is one operator on either device, so the block stays one graph for any boundaries.
Other attention runs between two graphs.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import product
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from trainingkit.compat.dynamo import vary_length
from trainingkit.compat.tensors import never_compiled, view_base
from trainingkit.compat.transformers import (
    attention_implementation,
    resized_mask,
    set_attention_implementation,
)
from trainingkit.core.logging import LOG
from trainingkit.device import is_gpu
from trainingkit.kernels.layers import attention_spans
from trainingkit.models.packing.cpu_varlen import cpu_varlen
from trainingkit.models.packing.layout import PackedLayout, group_by_length
from trainingkit.models.packing.tiled import attend_in_numba, can_use_numba, with_tiles
from trainingkit.models.packing.windows import WindowBlocks, block_length
from trainingkit.models.speedups import TALLY, VARLEN_ATTENTION

CPU_ATTENTION_COST, GPU_ATTENTION_COST = 8, 1024
"""The cost of another call of the attention function, in padded tokens."""
VARLEN_TOLERANCE = 0.03
"""The relative error of the variable-length kernel that rounding to 16 bits can explain."""

_SEGMENTS = "_trainingkit_segments"
_NO_VARLEN_KERNEL = "it needs 16 bits, compute capability 8.0 and a supported head size"
_UNUSUAL_ATTENTION = "a layer has a window, dropout, soft-capping or its own attention code"


class NotPackableError(Exception):
    """The model's attention cannot run on a packed row. The message says why."""


class VarlenSupport:
    """Knows where the variable-length kernel works on this device.

    Attributes:
        verified: The pairs of a dtype and a head size that have passed `verify`.
    """

    verified: tuple[tuple[torch.dtype, int], ...] = ()

    def __init__(self) -> None:
        self._requested: set[int] = set()

    def allows(self, dtype: torch.dtype, head_dim: int) -> bool:
        """Return whether the kernel was verified for this dtype and head size, and queue the head size for `verify`."""
        self._requested.add(head_dim)
        return (dtype, head_dim) in self.verified

    def verify(self, device: torch.device) -> None:
        """Check the variable-length kernel against per-sample attention, for each head size used so far."""
        for dtype, head_dim in product((torch.bfloat16, torch.float16), self._requested if is_gpu(device) else ()):
            try:
                if all(_varlen_matches_sdpa(device, dtype, head_dim, causal=causal) for causal in (True, False)):
                    self.verified += ((dtype, head_dim),)
            except (RuntimeError, TypeError, ImportError) as error:  # Flash attention needs compute capability 8.0.
                LOG.info("Variable-length attention is not available in %s: %s", dtype, error)


@dataclass(frozen=True)
class Segments:
    """The sample boundaries of the queries and keys in a packed row. They differ only in cross-attention."""

    queries: PackedLayout
    keys: PackedLayout
    varlen: VarlenSupport = field(default_factory=VarlenSupport)

    def as_mask(self, rows: int = 1) -> Tensor:
        """Return an all-ones `attention_mask` with these sample boundaries attached, for the model's mask function."""
        with torch.inference_mode(False):  # A view of an inference tensor would not lead back to the boundaries.
            shape = (rows, len(self.keys.batch_indices) // rows)
            mask = torch.ones(shape, dtype=torch.bool, device=self.keys.device)
        setattr(mask, _SEGMENTS, self)
        return mask

    @cached_property
    def padded_groups(self) -> _Groups:
        """Groups of samples of similar length."""
        cost = GPU_ATTENTION_COST if is_gpu(self.queries.device) else CPU_ATTENTION_COST
        return _Groups(self, group_by_length(np.maximum(self.queries.lengths, self.keys.lengths), cost))

    @cached_property
    def single_samples(self) -> _Groups:
        """One group per sample, which is the layout of the variable-length kernel."""
        return _Groups(self, list(np.arange(len(self.queries.lengths))[:, None]))

    @cached_property
    def spans(self) -> np.ndarray:
        """The samples of self-attention for the CPU's kernel, which reads the queries in the row itself."""
        return attention_spans(self.queries.own_lengths, self.queries.lengths)


class _Groups:
    """Splits a packed row [tokens, heads, dim] into padded groups of samples, and packs them again."""

    def __init__(self, segments: Segments, samples: list[np.ndarray]) -> None:
        self.samples = samples
        self.queries = _GroupedRow(segments.queries, samples)
        self.keys = self.queries if segments.keys is segments.queries else _GroupedRow(segments.keys, samples)


class _GroupedRow:
    def __init__(self, layout: PackedLayout, groups: list[np.ndarray]) -> None:
        self._layout = layout
        self.shapes = [(len(samples), int(layout.lengths[samples].max())) for samples in groups]
        to_groups, to_row = layout.regroup(groups)
        is_identity = np.array_equal(to_groups, np.arange(len(to_row)))
        self._to_groups, self._to_row = (None, None) if is_identity else (layout.index(to_groups), layout.index(to_row))

    @cached_property
    def offsets(self) -> Tensor:
        return self._layout.index(np.cumsum([0, *(length for _, length in self.shapes)], dtype=np.int32))

    @cached_property
    def longest(self) -> Tensor:
        """An empty tensor that is as long as the longest group. Unlike a number, a length can vary within one graph."""
        return torch.empty((max(2, *(length for _, length in self.shapes)), 0), device="cpu")

    def to_groups(self, row: Tensor) -> Tensor:
        return row if self._to_groups is None else row.index_select(0, self._to_groups)

    def split(self, row: Tensor) -> list[Tensor]:
        """Return each group as [samples, heads, length, dim]."""
        parts = self.to_groups(row).split([count * length for count, length in self.shapes])
        return [part.unflatten(0, shape).transpose(1, 2) for part, shape in zip(parts, self.shapes, strict=True)]

    def to_row(self, grouped: Tensor) -> Tensor:
        return grouped if self._to_row is None else grouped.index_select(0, self._to_row)


class PackedMask:
    """Replaces a model's 4D attention mask, and lazily builds one mask for each group of samples.

    Args:
        window: The number of tokens that a query can see, if the mask is causal and has such a limit.

    Attributes:
        is_traceable: Whether `traceable_masks` has prepared the variable-length kernel's inputs.
        ran_in_graph: Whether a compiled graph has called that kernel.
    """

    is_traceable = ran_in_graph = False

    def __init__(
        self, segments: Segments, build: Callable[..., Tensor | None], *, is_causal: bool, window: int | None = None
    ) -> None:
        self.segments = segments
        self._build = build
        self._is_causal = is_causal
        self._window = window

    @property
    def device(self) -> torch.device:
        """The device of the indices and masks."""
        return self.segments.queries.device

    def to(self, device: torch.device) -> PackedMask:
        """Return the mask of self-attention for the blocks on another device."""
        assert self.segments.keys is self.segments.queries
        layout = self.segments.queries.to(device)
        build = partial(self._build, device=device)
        segments = Segments(layout, layout, self.segments.varlen)
        return PackedMask(segments, build, is_causal=self._is_causal, window=self._window)

    @cached_property
    def is_plain(self) -> bool:
        """Whether the `is_causal` flag alone describes the mask of every sample."""
        segments = self.segments
        if self._window and segments.keys.lengths.max() > self._window:
            return False
        longest = {"q_length": int(segments.queries.lengths.max()), "kv_length": int(segments.keys.lengths.max())}
        return self._build(batch_size=1, attention_mask=None, **longest) is None

    @cached_property
    def masks(self) -> list[Tensor | WindowBlocks | None]:
        """The masks of the padded groups. Causal attention never sees the padding on the right, and needs none."""
        groups, masks = self.segments.padded_groups, []
        for samples, queries, keys in zip(groups.samples, groups.queries.shapes, groups.keys.shapes, strict=True):
            if self._window and queries[1] > 2 * block_length(self._window):
                masks.append(self._window_blocks)
                continue
            padding = None if self._is_causal else self.segments.keys.padding_mask(samples)
            sizes = {"batch_size": len(samples), "q_length": queries[1], "kv_length": keys[1]}
            masks.append(self._build(attention_mask=padding, **sizes))
        return masks

    @cached_property
    def _window_blocks(self) -> WindowBlocks:
        assert self._window is not None
        length = 2 * block_length(self._window)
        mask = self._build(batch_size=1, attention_mask=None, q_length=length, kv_length=length)
        assert mask is not None
        return WindowBlocks(self._window, mask)


@contextlib.contextmanager
def traceable_masks(inputs: Iterable[Any]) -> Iterator[None]:
    """Prepare the packed masks among a compiled block's inputs, whose NumPy code cannot run inside its graph."""
    masks = [each for each in inputs if isinstance(each, PackedMask)]
    for mask in masks:
        if not mask.is_traceable and mask.is_plain:
            samples = mask.segments.single_samples
            for row in (samples.queries, samples.keys):
                vary_length(row.offsets)
                vary_length(row.longest)
            mask.is_traceable = True
    yield
    if TALLY.is_counting and any(mask.ran_in_graph and is_gpu(mask.device) for mask in masks):
        TALLY.hit(VARLEN_ATTENTION)


def register_packed_attention(base: str) -> str:
    """Register the packed form of the attention implementation "sdpa" or "eager", and return its name.

    Without a packed row, it acts like the implementation that it wraps.
    """
    from transformers import AttentionInterface, AttentionMaskInterface

    name = f"trainingkit_packed_{base}"
    AttentionInterface.register(name, partial(_attend, AttentionInterface().get(base)))
    AttentionMaskInterface.register(name, partial(_make_mask, AttentionMaskInterface()[base]))
    return name


def use_packed_sdpa(model: Any) -> None:
    """Make a model with plain SDPA call the packed form, so that it can use tiles although it packs no samples."""
    is_supported = getattr(model, "is_backend_compatible", bool)() and not model.config.sub_configs
    if is_supported and attention_implementation(model.config) == "sdpa":
        set_attention_implementation(model.config, register_packed_attention("sdpa"), nested=False)


def segments_of(attention_mask: Tensor | None) -> Segments | None:
    """Return the sample boundaries that `Segments.as_mask` has attached to a mask, if any."""
    viewed = view_base(attention_mask)  # GPT-2 passes a view of the mask.
    return getattr(attention_mask if viewed is None else viewed, _SEGMENTS, None)


def _make_mask(base: Callable[..., Any], *, attention_mask: Tensor | None = None, **options: Any) -> Any:
    segments = segments_of(attention_mask)
    if segments is None:
        return base(attention_mask=attention_mask, **options)
    from transformers.masking_utils import causal_mask_function

    is_causal = options.get("mask_function") is causal_mask_function
    # transformers forbids the skip if the mask is bidirectional, or has a further pattern that need not repeat.
    window = options.get("local_size") if options.get("allow_is_causal_skip") else None
    return PackedMask(segments, partial(resized_mask, base, options), is_causal=is_causal, window=window)


def _attend(base: Callable[..., Any] | None, module: nn.Module, *args: Any, **options: Any) -> tuple[Tensor, None]:
    """Return the attention output [rows, tokens, heads, dim] for inputs of shape [rows, heads, tokens, dim]."""
    if not torch.compiler.is_compiling() or base is None or len(args) != 4 or with_tiles(base, module) is not base:
        return _attend_eagerly(base, module, *args, **options)
    query, key, value, mask = args
    if not isinstance(mask, PackedMask):
        return base(module, *args, **options)
    shape = (_compute_dtype(query), query.shape[-1])
    has_kernel = query.shape[-1] == value.shape[-1] and (query.is_cpu or shape in mask.segments.varlen.verified)
    changes_scores = options.get("softcap") is not None or options.get("position_bias") is not None
    is_plain_call = not options.get("dropout") and not changes_scores
    if not (mask.is_traceable and has_kernel and is_plain_call):
        return _attend_eagerly(base, module, *args, **options)
    mask.ran_in_graph = True
    rows = [tensor.transpose(1, 2).flatten(0, 1) for tensor in (query, key, value)]
    output = _varlen(mask.segments, *rows, causal=_is_causal(module, options), scale=options.get("scaling"))
    return output.unflatten(0, (len(query), -1)), None


@never_compiled
def _attend_eagerly(
    base: Callable[..., Any] | None,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    *args: Any,
    **options: Any,
) -> tuple[Tensor, None]:
    mask, *rest = args or (options.pop("attention_mask", None),)
    attend = with_tiles(base, module) if base else sys.modules[type(module).__module__].eager_attention_forward
    if not isinstance(mask, PackedMask):
        return attend(module, query, key, value, mask, *rest, **options)
    if options.get("position_bias") is not None:
        raise NotPackableError("its relative position bias would grow with the square of the row's length")
    rows = [tensor.transpose(1, 2).flatten(0, 1) for tensor in (query, key, value)]
    shape = (len(query), -1)
    is_plain_call = base is not None and not rest and not options.get("dropout") and options.get("softcap") is None
    causal = _is_causal(module, options)
    is_causal_self_attention = causal and mask.segments.keys is mask.segments.queries
    suits_numba = can_use_numba(module, query, key, value, mask.segments.keys.lengths)
    if is_plain_call and is_causal_self_attention and suits_numba and mask.is_plain:
        keys, values = map(mask.segments.single_samples.keys.to_groups, rows[1:])
        output = attend_in_numba(rows[0], keys, values, mask.segments.spans, options.get("scaling"))
        return output.unflatten(0, shape), None
    if base is not None and not rest and _can_use_varlen(mask, rows, options):
        if TALLY.is_counting:
            TALLY.hit(VARLEN_ATTENTION)
        return _varlen(mask.segments, *rows, causal=causal, scale=options.get("scaling")).unflatten(0, shape), None
    if query.is_cuda:
        is_available = mask.segments.varlen.allows(_compute_dtype(query), query.shape[-1])
        TALLY.miss(VARLEN_ATTENTION, _UNUSUAL_ATTENTION if is_available else _NO_VARLEN_KERNEL)
    groups = mask.segments.padded_groups
    inputs = zip(groups.queries.split(rows[0]), *map(groups.keys.split, rows[1:]), mask.masks, strict=True)

    def attend_group(query: Tensor, key: Tensor, value: Tensor, own_mask: Tensor | WindowBlocks | None) -> Tensor:
        if isinstance(own_mask, WindowBlocks):
            return own_mask.attend(attend_group, query, key, value, _compute_dtype(query))
        return attend(module, query, key, value, own_mask, *rest, **options)[0]

    outputs = [attend_group(*group).flatten(0, 1) for group in inputs]
    return groups.queries.to_row(torch.cat(outputs)).unflatten(0, shape), None


def _is_causal(module: nn.Module, options: dict[str, Any]) -> bool:
    causal = options.get("is_causal")
    return getattr(module, "is_causal", True) if causal is None else causal


def _can_use_varlen(mask: PackedMask, rows: list[Tensor], options: dict[str, Any]) -> bool:
    dim = rows[0].shape[-1]
    return (
        mask.segments.varlen.allows(_compute_dtype(rows[0]), dim)
        and all(row.shape[-1] == dim for row in rows)
        and not options.get("dropout")
        and options.get("softcap") is None
        and mask.is_plain
    )


def _varlen(
    segments: Segments, query: Tensor, key: Tensor, value: Tensor, *, causal: bool, scale: float | None
) -> Tensor:
    groups, dtype, repeats = segments.single_samples, _compute_dtype(query), query.shape[1] // key.shape[1]
    key, value = (groups.keys.to_groups(each.to(dtype)).repeat_interleave(repeats, 1) for each in (key, value))
    query = groups.queries.to_groups(query.to(dtype)).contiguous()
    if query.is_cpu:
        offsets = groups.queries.offsets, groups.keys.offsets
        output, _ = cpu_varlen(query, key, value, *offsets, causal, scale or query.shape[-1] ** -0.5)
        return groups.queries.to_row(output)
    from torch.nn.attention import varlen

    longest_query, longest_key = groups.queries.longest.shape[0], groups.keys.longest.shape[0]
    # Without a left window, PyTorch prefers cuDNN, which plans again for each length. This one covers every sample.
    whole = max(longest_query, longest_key)
    output: Any = varlen.varlen_attn(
        query,
        key,
        value,
        groups.queries.offsets,
        groups.keys.offsets,
        longest_query,
        longest_key,
        scale=scale,
        window_size=(whole, 0 if causal else whole),
    )
    return groups.queries.to_row(output)


def _varlen_matches_sdpa(device: torch.device, dtype: torch.dtype, head_dim: int, *, causal: bool) -> bool:
    lengths = [19, 7, 12]
    layout = PackedLayout(np.array(lengths), max(lengths), device)
    values = torch.randn((4, sum(lengths), 2, head_dim), generator=torch.Generator().manual_seed(0), device="cpu")
    *inputs, upstream = (each.to(device, dtype).requires_grad_() for each in values)
    samples = zip(*(each.float().transpose(0, 1).split(lengths, 1) for each in inputs), strict=True)
    expected = torch.cat([scaled_dot_product_attention(*each, is_causal=causal) for each in samples], 1)
    outputs = _varlen(Segments(layout, layout), *inputs, causal=causal, scale=None), expected.transpose(0, 1).to(dtype)
    actual, reference = (torch.stack([each, *torch.autograd.grad(each, inputs, upstream)]).float() for each in outputs)
    return bool((actual - reference).norm() <= VARLEN_TOLERANCE * reference.norm())


def _compute_dtype(tensor: Tensor) -> torch.dtype:
    device = tensor.device.type
    return torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else tensor.dtype
