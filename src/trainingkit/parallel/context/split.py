"""Wrap a transformers model so that each context rank computes a slice of its batch.

The model still takes the whole batch and returns its whole loss, on every rank. In between, its stack of layers runs on
a slice of the batch's tokens, laid out as one row, and the stack's outputs are gathered. So a head or a router loss
sees what it would in one process. In training, a causal model's head then takes a slice of the positions again.

The mean of the ranks' gradients is the gradient of the loss, which is what FSDP computes from them.
"""

from __future__ import annotations

import contextlib
import inspect
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import nll_loss, pad

from trainingkit.compat.transformers import attention_implementation
from trainingkit.core.errors import StepError
from trainingkit.device import host_values
from trainingkit.models.experts.load import mark_real_tokens
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.masking import IGNORED
from trainingkit.models.packing.attention import NotPackableError, VarlenSupport, segments_of
from trainingkit.models.packing.documents import DocumentLayout
from trainingkit.models.packing.stack import (
    attention_configs,
    default_positions,
    find_stacks,
    rotary_limit,
    set_attention,
    wants_layer_outputs,
)
from trainingkit.parallel.context.attention import (
    ContextRanks,
    SplitSegments,
    queries_per_key,
    register_context_attention,
)
from trainingkit.parallel.dropout import split_generator

_CACHES = ("cache", "past_key_values")
_LOSS_INPUTS = ("shift_labels", "num_items_in_batch")
"""A model passes these on to its stack, which does not use them."""


@dataclass(frozen=True)
class ContextPlan:
    """How a model is split, as found by `check_context_split`.

    Args:
        attention: The model's own attention implementation, "sdpa" or "eager".
        heads: The query heads of a tensor-parallel rank.
        splits_head: Whether the model can compute its loss on a slice of the positions.
        varlen: Where attention may use the variable-length kernel.
    """

    attention: str
    heads: int
    splits_head: bool
    varlen: VarlenSupport


def split_context(model: Any, ranks: ContextRanks, plan: ContextPlan) -> contextlib.ExitStack:
    """Make a model, or a pipeline stage's part of it, compute this rank's slice. Closing the result undoes that."""
    undo = contextlib.ExitStack()
    stack, _ = find_stacks(model)[0]
    names = list(inspect.signature(stack.forward).parameters)
    wrappers = {stack: partial(_run_stack, stack, names, ranks, plan.varlen)}
    if plan.splits_head:
        wrappers[model] = partial(_run_model, model, ranks)
    for module in stack.modules():
        if rotary_limit(module) < math.inf:
            wrappers[module] = partial(_run_rotary, ranks)
        # transformers repeats the key-value heads by this number, whatever their shape.
        if isinstance(ratio := vars(module).get("num_key_value_groups"), int):
            vars(module)["num_key_value_groups"] = queries_per_key(ratio, plan.heads, ranks.head_groups)
            undo.callback(setattr, module, "num_key_value_groups", ratio)
    for module, wrapper in wrappers.items():
        wrap_forward(module, Slot.CONTEXT, wrapper)
        undo.callback(unwrap_forward, module, Slot.CONTEXT)
    configs = attention_configs(model)
    undo.callback(set_attention, configs, attention_implementation(configs[0]))
    set_attention(configs, register_context_attention(plan.attention, ranks.head_groups))
    return undo


def slice_length(tokens: int, ranks: int) -> int:
    """Return the tokens in each rank's slice. Copies of the last token fill the row up to equal slices."""
    return -(-tokens // ranks)


def head_inputs(labels: Tensor, index: int, size: int) -> dict[str, Tensor]:
    """Return the inputs that give a causal model's head every `size`-th position, starting at `index`.

    The mean of the `size` losses is the loss of the whole batch. Alternating positions divide the labels evenly.
    """
    width = labels.shape[1]
    padded_width = slice_length(width, size) * size
    shifted = pad(labels[:, 1:], (0, padded_width - width + 1), value=IGNORED)
    return {
        "logits_to_keep": torch.arange(index, padded_width, size, device=labels.device).clamp_(max=width - 1),
        "shift_labels": shifted[:, index::size].contiguous(),
        "num_items_in_batch": (shifted != IGNORED).sum().clamp(min=1) / size,
    }


def _run_model(model: nn.Module, ranks: ContextRanks, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    """Compute the loss of this rank's positions, and give it the value of the whole batch's loss."""
    labels = kwargs.get("labels")
    if labels is None or not model.training:  # Evaluation reads the logits of all positions.
        return forward(*args, **kwargs)
    output = forward(*args, **kwargs, **head_inputs(labels, ranks.index, ranks.size))
    whole = ranks.mean(output.loss) + (output.loss - output.loss.detach())
    output["loss"] = _as_cross_entropy(whole, labels[:, 1:].flatten())
    return output


def _as_cross_entropy(loss: Tensor, targets: Tensor) -> Tensor:
    """Return a mean loss as the output of `nll_loss`, from whose autograd node the trainer reads the denominator."""
    targets = pad(targets, (0, 1), value=IGNORED)  # A batch of single tokens has no target.
    is_labeled = targets != IGNORED
    first_labeled = is_labeled.int().argmax(0, keepdim=True)
    log_probabilities = loss.new_zeros(len(targets)).scatter(0, first_labeled, -(loss * is_labeled.sum())[None])
    return nll_loss(log_probabilities[:, None], targets.masked_fill(is_labeled, 0), ignore_index=IGNORED)


def _run_stack(
    stack: Any,
    names: list[str],
    ranks: ContextRanks,
    varlen: VarlenSupport,
    forward: Forward,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Run the stack on this rank's slice of the flattened batch, and return the outputs of all tokens."""
    inputs = {**dict(zip(names, args, strict=False)), **kwargs}
    inputs = {name: value for name, value in inputs.items() if value is not None and name not in _LOSS_INPUTS}
    packed = segments_of(inputs.get("attention_mask"))
    is_generating = any(name in inputs for name in _CACHES)
    if packed is None and ("input_ids" not in inputs or is_generating or wants_layer_outputs(stack, inputs)):
        return forward(**inputs)  # Every rank computes all tokens.
    shape = inputs["input_ids"].shape
    layout = _find_samples(inputs) if packed is None else packed.queries
    segments = SplitSegments(layout, layout, varlen, ranks=ranks, tokens=shape.numel())
    if "position_ids" not in inputs:
        inputs["position_ids"] = default_positions(stack, inputs["input_ids"])
    length = slice_length(shape.numel(), ranks.size)
    own = torch.arange(ranks.index * length, (ranks.index + 1) * length, device=layout.device)
    is_real = own < shape.numel()
    own.clamp_(max=shape.numel() - 1)
    if packed is None and "attention_mask" in inputs:
        is_real &= inputs["attention_mask"].flatten()[own] != 0
    for name, value in inputs.items():
        if isinstance(value, Tensor) and value.shape in (shape, (1, shape[1])):
            inputs[name] = value.expand(shape).flatten()[own][None]
    inputs["attention_mask"] = segments.as_mask()
    mark_real_tokens(inputs["attention_mask"], is_real)
    if "use_cache" in names:
        inputs["use_cache"] = False
    # Each rank needs its own dropout masks. Outside the stack, the ranks must draw alike, as when they mask tokens.
    with split_generator(ranks.index, layout.device) if stack.training else contextlib.nullcontext():
        output = forward(**inputs)
    return _gather_outputs(stack, output, ranks, shape)


def _find_samples(inputs: Mapping[str, Tensor]) -> DocumentLayout:
    """Return the runs of tokens that attend to each other. A row's padding is a run of its own."""
    tokens = inputs["input_ids"]
    is_last = np.zeros(tokens.shape, dtype=bool)
    if "attention_mask" in inputs:
        is_real = host_values(inputs["attention_mask"]).numpy() != 0
        is_last[:, :-1] = is_real[:, 1:] != is_real[:, :-1]
        if ((is_last & is_real).sum(1) + is_real[:, -1] > 1).any():
            raise StepError(
                "Context parallelism does not support padding in the middle of a sample.",
                field="parallel.context",
                found="an attention mask with zeros between ones",
                next_step="Pad samples only at their ends, or use parallel.shard instead.",
            )
    elif "position_ids" in inputs:  # As in transformers, a jump of the positions begins a new sample.
        is_last[:, :-1] = np.diff(host_values(inputs["position_ids"]).numpy()) != 1
    return DocumentLayout(is_last, True, tokens.device)


def _gather_outputs(stack: Any, output: Any, ranks: ContextRanks, shape: torch.Size) -> Any:
    def gather(own: Tensor) -> Tensor:
        return ranks.gather(own.flatten(0, -2), 0)[: shape.numel()]

    fields: dict[str, Any] = {"last_hidden_state": gather(output["last_hidden_state"]).unflatten(0, shape)}
    if output.get("router_logits") is not None:
        fields["router_logits"] = tuple(map(gather, output["router_logits"]))
    if output.get("pooler_output") is not None:
        fields["pooler_output"] = stack.pooler(fields["last_hidden_state"])
    if others := output.keys() - fields.keys():
        raise NotPackableError(f"its layers also return {', '.join(others)}")
    return type(output)(**fields)


def _run_rotary(
    ranks: ContextRanks, forward: Forward, /, x: Tensor, position_ids: Tensor, *args: Any, **kwargs: Any
) -> Any:
    """Compute rotary embeddings whose frequencies depend on the largest position of the whole batch."""
    largest = ranks.gather(position_ids.amax(1, keepdim=True), 1)
    embeddings = forward(x, torch.cat([position_ids, largest], 1), *args, **kwargs)
    return tuple(each[:, : position_ids.shape[1]] for each in embeddings)
