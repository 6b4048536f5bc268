"""Divide the tokens of norms, dropout and the residual stream among the tensor-parallel ranks.

This is the sequence parallelism of Korthikanti et al., "Reducing Activation Recomputation in Large Transformer Models".
A block's attention and its feed-forward network are *regions*. An all-gather at a region's entry and a reduce-scatter
at its exit replace the all-reduces of its layers, and the rest of the block runs on this rank's tokens.

The hidden states [rows, tokens, width] are flattened, and padded so that any length can be divided. A rank's share is
[1, share, width]. The first block of a pipeline stage takes whole hidden states and its last block returns them, so the
rest of the model is unaware of the split. PyTorch's `SequenceParallel` and `PrepareModuleInput` do not fit, because
they assume that the degree divides the length, and transformers builds its masks from the embedding's output.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.functional import pad

from trainingkit.models.collectives import gather_rows, scatter_rows
from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward
from trainingkit.parallel.blocks import block_names, outline_model
from trainingkit.parallel.dropout import has_dropout, split_generator
from trainingkit.parallel.tensor_styles import (
    COLWISE,
    FUSED_QKV,
    ROWWISE,
    SHARED_NORM,
    Boundary,
    is_linear,
    mark_partial_gradients,
)


class Region(NamedTuple):
    """The part of a block that needs all tokens: from the input of the module `entry` to the output of `exit`."""

    entry: str
    exit: str

    def contains(self, path: str) -> bool:
        """Return whether the module at this path within the block runs in the region."""
        return f"{path}.".startswith((f"{self.entry}.", f"{self.exit}."))


LLAMA_LIKE = (
    *("Llama", "Mistral", "Ministral", "Mixtral", "Qwen2", "Qwen3", "Qwen3Moe", "Gemma", "Gemma2", "Gemma3"),
    *("Granite", "SmolLM3", "Olmo", "Cohere", "Helium"),
)
_MLP = Region("mlp", "mlp")
BLOCK_REGIONS: Mapping[str, tuple[Region, ...]] = {
    **{f"{family}DecoderLayer": (Region("self_attn", "self_attn"), _MLP) for family in LLAMA_LIKE},
    "GPTNeoXLayer": (Region("attention", "attention"), _MLP),
    "ViTLayer": (Region("attention", "attention"), _MLP),
    "GPT2Block": (Region("attn", "attn.c_proj"), Region("mlp", "mlp.c_proj")),
    "BertLayer": (Region("attention.self", "attention.output.dense"), Region("intermediate", "output.dense")),
}
"""The regions by the class of transformers' block. Outside of them, these blocks treat each token on its own."""

REGION_STYLES = (COLWISE, ROWWISE, FUSED_QKV, SHARED_NORM)


def find_sequence_blocks(model: nn.Module, plan: Mapping[str, str], rest: Collection[str] = ()) -> list[str]:
    """Return the names of the model's blocks if they can all be sequence-parallel under this plan, or else nothing.

    Args:
        rest: The names of the modules and parameters that transformers splits in its own way.
    """
    outline = outline_model(model)
    if outline is None or not plan or any(name.startswith(f"{outline.blocks}.") for name in rest):
        return []
    names = block_names(model, outline)
    # Other code than the blocks' own stack might read the hidden states between them.
    source = type(model.get_submodule(outline.blocks.rpartition(".")[0])).__module__
    for name in names:
        block = model.get_submodule(name)
        is_known = type(block).__module__ == source and source.startswith("transformers.models.")
        if not (is_known and _fits_regions(block, _styles_within(name, plan))):
            return []
    return names


def split_sequence(model: nn.Module, names: Sequence[str], plan: Mapping[str, str], mesh: DeviceMesh) -> None:
    """Make these consecutive blocks sequence-parallel in place. Their layers must be split, without collectives."""
    stack = _Stack(mesh, model.get_submodule(".".join(names[0].split(".")[:-2])))
    for name in names:
        block, styles = model.get_submodule(name), _styles_within(name, plan)
        entries, unsplit = [], []
        for region in BLOCK_REGIONS[type(block).__name__]:
            entry, exit = block.get_submodule(region.entry), block.get_submodule(region.exit)
            is_split = any(map(region.contains, styles))
            gather = partial(_enter_region, entry, mesh, is_split)
            scatter = partial(_scatter_tokens, mesh=mesh, sums_parts=is_split)
            wrap_forward(entry, Slot.TENSOR_PARALLEL, Boundary(gather, scatter if exit is entry else None))
            if exit is not entry:
                wrap_forward(exit, Slot.TENSOR_PARALLEL, Boundary(after=scatter))
            entries.append(entry)
            if not is_split:
                unsplit.append(entry)
        mark_partial_gradients(block, skip=tuple(unsplit))
        wrapper = _SequenceBlock(
            block, stack, entries, is_first=name == names[0], is_last=name == names[-1], has_dropout=has_dropout(block)
        )
        wrap_forward(block, Slot.TENSOR_PARALLEL, wrapper)


def _styles_within(block: str, plan: Mapping[str, str]) -> dict[str, str]:
    return {name.removeprefix(f"{block}."): style for name, style in plan.items() if name.startswith(f"{block}.")}


def _fits_regions(block: nn.Module, styles: Mapping[str, str]) -> bool:
    """Return whether a block is of a known class, and each of its regions is split entirely or not at all."""
    regions, modules = BLOCK_REGIONS.get(type(block).__name__), dict(block.named_modules())
    if regions is None or getattr(block, "chunk_size_feed_forward", 0):
        return False
    if not all(region.entry in modules and region.exit in modules for region in regions):
        return False
    # A replaced attention or MLP might compute more after its row-wise layer, whose output is not yet summed.
    if any(type(modules[region.entry]).__module__ != type(block).__module__ for region in regions):
        return False
    for path, style in styles.items():
        if style not in REGION_STYLES or not any(region.contains(path) for region in regions):
            return False
    # Every rank computes all of an unsplit region, such as a mixture of experts, so it could not have its own masks.
    unsplit = [region for region in regions if not any(map(region.contains, styles))]
    if any(has_dropout(modules[region.entry]) for region in unsplit):
        return False
    covered = tuple(f"{path}." for path in (*styles, *(region.entry for region in unsplit)))
    return all(f"{path}.".startswith(covered) for path, module in modules.items() if is_linear(module))


@dataclass(eq=False)
class _Stack:
    """What the blocks share during a forward pass.

    Attributes:
        owner: The module that calls the blocks.
        tokens: An empty tensor [rows, tokens, 0]. Unlike numbers, its shape can vary without being compiled again.
    """

    mesh: DeviceMesh
    owner: Any
    tokens: Any = None


@dataclass(eq=False)
class _SequenceBlock:
    """Wraps a block, outside of its activation checkpointing and its compiled graph."""

    block: nn.Module
    stack: _Stack
    entries: list[Any]
    is_first: bool
    is_last: bool
    has_dropout: bool

    def __call__(self, forward: Forward, hidden: Tensor, /, *args: Any, **kwargs: Any) -> Tensor:
        """Run the block on this rank's tokens."""
        stack, mesh = self.stack, self.stack.mesh
        # transformers records the input and the output of each block if the caller asks for the hidden states.
        is_recorded = kwargs.get("output_hidden_states", stack.owner.config.output_hidden_states) not in (None, False)
        if self.is_first or is_recorded:
            stack.tokens = hidden.new_empty((*hidden.shape[:-1], 0))
            # With a view, the first block would need a compiled graph of its own.
            hidden = _scatter_tokens(hidden, mesh, sums_parts=False).clone()
        for entry in self.entries:
            entry.whole_tokens = stack.tokens  # Activation checkpointing restores the attributes of modules.
        draws = self.has_dropout and self.block.training
        with split_generator(mesh.get_local_rank(), hidden.device) if draws else contextlib.nullcontext():
            hidden = forward(hidden, *args, **kwargs)
        if self.is_last or is_recorded:
            # A zero-bubble pipeline detaches a stage's output in place, which a view does not allow.
            return _gather_tokens(hidden, stack.tokens, mesh, sums_gradients=False).clone()
        return hidden


def _enter_region(entry: Any, mesh: DeviceMesh, is_split: bool, share: Tensor) -> Tensor:
    device = share.device.type
    if is_split and torch.is_autocast_enabled(device) and torch.get_autocast_dtype(device) == torch.bfloat16:
        share = share.to(torch.bfloat16)  # The matmuls would round it anyway, and this halves the traffic.
    return _gather_tokens(share, entry.whole_tokens, mesh, sums_gradients=is_split)


def _gather_tokens(share: Tensor, tokens: Tensor, mesh: DeviceMesh, *, sums_gradients: bool) -> Tensor:
    """Return the hidden states [rows, tokens, width], given this rank's [1, share, width]."""
    rows, length, _ = tokens.shape
    flat = gather_rows(share.flatten(0, 1), mesh, sums_gradients=sums_gradients)
    if len(flat) > rows * length:
        flat = flat[: rows * length]
    return flat.unflatten(0, (rows, length))


def _scatter_tokens(hidden: Tensor, mesh: DeviceMesh, *, sums_parts: bool) -> Tensor:
    """Return this rank's [1, share, width] of the hidden states [rows, tokens, width]."""
    flat = hidden.flatten(0, 1)
    if missing := -len(flat) % mesh.size():
        flat = pad(flat, (0, 0, 0, missing))
    return scatter_rows(flat, mesh, sums_parts=sums_parts)[None]
