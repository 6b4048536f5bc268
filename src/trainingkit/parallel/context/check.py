"""Check in one process that context parallelism leaves a model's results unchanged.

The model runs a few short samples unsplit, then with its heads in groups, and then as the last of two context ranks,
which receives the other's tensors from a record of the previous pass. If tokens mix anywhere but in the attention
function, that rank lacks some of its inputs, and its results differ.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from trainingkit.compat.transformers import attention_implementation
from trainingkit.core.context_split import can_split_context
from trainingkit.core.errors import ConfigError, is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.models.attention import PORTABLE_ATTENTION
from trainingkit.models.packing import is_close, is_token_batch, loss_and_logits, structure_obstacle, trial_batch
from trainingkit.models.packing.attention import VarlenSupport
from trainingkit.models.packing.stack import find_stacks
from trainingkit.models.proxy_weights import stand_in_weights
from trainingkit.parallel.blocks import without_side_effects
from trainingkit.parallel.context.attention import Attend
from trainingkit.parallel.context.split import ContextPlan, head_inputs, slice_length, split_context
from trainingkit.parallel.section import Degrees


def check_context_split(model: Any, sample: Mapping[str, Any], degrees: Degrees) -> ContextPlan:
    """Return how to split a whole model over `degrees.context` ranks. This reads no deferred weights.

    Args:
        sample: A batch of the run's data, on the model's device.

    Raises:
        ConfigError: If the split would change the model's results.
    """
    sample = {name: value for name, value in sample.items() if name != "position_ids"}
    if obstacle := _find_obstacle(model, sample):
        raise _unsupported_error(model, obstacle)
    config = model.config.get_text_config()
    _check_heads(config.num_attention_heads, degrees)
    attention = attention_implementation(config).rpartition("_")[2]  # Packing prefixes the name.
    plan = ContextPlan(attention, config.num_attention_heads, splits_head=False, varlen=VarlenSupport())
    trial = trial_batch(model, sample)
    with stand_in_weights(model), without_side_effects(model):
        expected = loss_and_logits(model, trial)
        record: list[Tensor] = []
        for size in (1, 2):
            with split_context(model, _SimulatedRanks(size, degrees.context * degrees.tensor, record), plan):
                _require_results(model, trial, expected)
        splits_head = _can_split_head(model, trial, expected[0])
    return dataclasses.replace(plan, heads=plan.heads // degrees.tensor, splits_head=splits_head)


def _find_obstacle(model: Any, sample: Mapping[str, Any]) -> str:
    if not any(kind.__name__ == "PreTrainedModel" for kind in type(model).__mro__) or not find_stacks(model):
        return "it is not a transformers model with a backbone and a head"
    if model.config.is_encoder_decoder:
        return "it has an encoder and a decoder"
    if not is_token_batch(sample):
        return "its batches hold more than token ids and labels"
    if not (attention := attention_implementation(model.config.get_text_config())).endswith(PORTABLE_ATTENTION):
        return f"it uses {attention}"
    if not hasattr(model.config.get_text_config(), "num_attention_heads"):
        return "it has no attention heads"
    return structure_obstacle(model)


def _check_heads(heads: int, degrees: Degrees) -> None:
    if can_split_context(heads, context=degrees.context, tensor=degrees.tensor):
        return
    valid = [each for each in range(1, heads + 1) if can_split_context(heads, context=each, tensor=degrees.tensor)]
    raise ConfigError(
        "The context-parallel ranks cannot take equal numbers of attention heads.",
        field="parallel.context",
        found=f"{heads} heads for context = {degrees.context} and tensor = {degrees.tensor}",
        expected="a number of heads that context x tensor divides",
        next_step=f"Set parallel.context to one of {', '.join(map(str, valid))}, and use parallel.shard for the rest.",
    )


def _require_results(model: Any, trial: dict[str, Tensor], expected: tuple[Tensor, Tensor]) -> None:
    try:
        actual = loss_and_logits(model, trial)
    except Exception as error:  # A model that inspects its mask or its heads can raise anything.
        if is_out_of_memory(error):
            raise
        LOG.info("The model cannot run on a slice of its tokens.", exc_info=True)
        raise _unsupported_error(model, "its code cannot run on a part of the tokens or heads") from error
    if not all(map(is_close, actual, expected, strict=False)):
        raise _unsupported_error(model, "its tokens mix outside of transformers' attention function")


def _can_split_head(model: Any, trial: dict[str, Tensor], expected: Tensor) -> bool:
    """Return whether the losses of two slices of the positions add up to the model's loss."""
    if "logits_to_keep" not in inspect.signature(model.forward).parameters or trial["labels"].dim() != 2:
        return False
    try:
        losses = [model(**trial, **head_inputs(trial["labels"], index, 2)).loss for index in range(2)]
    except RuntimeError, ValueError, TypeError, IndexError:  # Its own loss ignores `shift_labels`.
        LOG.info("The model cannot compute its loss on a slice of the positions.", exc_info=True)
        return False
    return is_close(torch.stack(losses).mean(0, keepdim=True), expected)


def _unsupported_error(model: Any, reason: str) -> ConfigError:
    return ConfigError(
        f"Context parallelism cannot split this model: {reason}.",
        field="parallel.context",
        found=type(model).__name__,
        expected="a transformers text model whose tokens mix only in attention, such as Llama, Qwen, Mistral or BERT",
        next_step="Use parallel.shard instead, and parallel.recompute = 'full' to save activations.",
    )


class _SimulatedRanks:
    """The last of `size` context ranks. A single rank records its tensors, and the last of two reads the record."""

    def __init__(self, size: int, head_groups: int, record: list[Tensor]) -> None:
        self.size = size
        self.index = size - 1
        self.head_groups = head_groups
        self._record = record

    def gather(self, own: Tensor, dim: int) -> Tensor:
        if self.size == 1:
            self._record.append(own)
            return own
        whole = self._record.pop(0)
        return torch.cat([whole.narrow(dim, 0, slice_length(whole.shape[dim], 2)), own], dim)

    def attend(self, attend: Attend, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        groups = [self.gather(each, 2).chunk(self.head_groups, 1) for each in (query, key, value)]
        output = torch.cat([attend(*group) for group in zip(*groups, strict=True)], 2)
        return output.chunk(self.size, 1)[self.index]

    def mean(self, own: Tensor) -> Tensor:
        raise AssertionError("The check does not split the head together with the stack.")
