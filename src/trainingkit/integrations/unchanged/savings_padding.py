"""Skip the padding and the repeated prompts of the batches that a script passes to its model.

Unlike a recipe's loss, a script's may read any output. So every real token is computed, and only what the first batch
has verified is skipped later. Any call that is not understood, such as one with a KV cache or an image, runs as it is.
If user code reads the outputs, every backward pass is watched for a gradient on the padding that was skipped.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.compat.trl_head import FUSED_HEAD
from trainingkit.device import host_values, is_gpu
from trainingkit.models.forward_wrappers import Forward
from trainingkit.models.masking import IGNORED
from trainingkit.models.packing import CPU_STACK_COST, GPU_STACK_COST
from trainingkit.models.packing.layout import PackedLayout, last_positions, right_padded_lengths, shift_left
from trainingkit.models.packing.stack import TOKEN_INPUTS, Form, PaddingRemover

PADDING = "padding"
LEFT_PADDING = "left padding"
PREFIXES = "prefixes"
GPU_MIN_SKIPPED = 0.1
"""The fraction of a batch's tokens that must be skipped to pay for the additional kernels on a GPU."""
SHAPE_DEPENDENT = ("expert_capacity", "num_random_blocks", "lsh_attn_chunk_length")
"""Configuration keys of models whose results depend on the padded shape in ways that short samples do not show."""


def transformers_model(model: Any) -> Any:
    """Return the model inside peft's wrapper, or else `model` itself."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def padding_obstacle(model: nn.Module) -> str:
    """Return why the model must compute its padding, or ""."""
    from transformers import PreTrainedModel

    inner = transformers_model(model)
    if not isinstance(inner, PreTrainedModel) or inner.main_input_name != "input_ids":
        return "the outermost module is not a text model of transformers"
    if any(hasattr(inner.config, name) for name in SHAPE_DEPENDENT):
        return "the model depends on the padded length"
    return ""


class ScriptPaddingRemover(PaddingRemover):
    """Removes padding whatever the loss. In the form `SHARED`, any two samples compute their common prefix once.

    Args:
        has_metrics: Whether evaluation passes the logits to the script, which may read those of the padding.
        is_watched: Whether user code reads the outputs. Calls without a backward pass then run as they are.

    Attributes:
        skips: What the calls before `finish_check` have skipped. Later calls skip nothing else.
    """

    def __init__(self, model: nn.Module, *, has_metrics: bool, is_watched: bool = False) -> None:
        inner = transformers_model(model)
        super().__init__(inner, caller=model)
        self.skips: set[str] = set()
        self._is_checked = False
        self._has_metrics = has_metrics
        self._is_watched = is_watched
        self._min_skipped = 0.0
        self._padding_gradients: list[Tensor] = []
        self._predicts_next = inner.can_generate()
        self._is_causal = {each.is_causal for each in inner.modules() if "is_causal" in vars(each)} == {True}
        self._is_rotary = bool(getattr(inner.config, "rope_parameters", None))
        self._mask: Tensor | None = None

    def finish_check(self, device: torch.device) -> None:
        """Limit later calls to what the calls so far have verified."""
        self._is_checked = True
        self.call_cost = GPU_STACK_COST if is_gpu(device) else CPU_STACK_COST
        self._min_skipped = GPU_MIN_SKIPPED if is_gpu(device) else 0.0
        self._padding_gradients.clear()
        self.varlen.verify(device)
        if self._is_rotary and PADDING in self.skips:  # Only relative positions matter.
            self.skips.add(LEFT_PADDING)

    def take_padding_gradient(self) -> bool:
        """Return whether skipped padding has received a gradient since the last call."""
        flags = self._padding_gradients
        self._padding_gradients = []
        return bool(flags) and bool(torch.stack(flags).any())

    def layouts_of(self, batch: Mapping[str, Any], *, training: bool) -> dict[bool, PackedLayout]:
        """Return the layouts for a call with these keyword arguments, or none if it must run as it is."""
        inputs = {name: value for name, value in batch.items() if not _is_scalar(value)}
        self._mask = inputs.get("attention_mask")
        if self.form is Form.PADDED or batch.get("use_cache") or not self._is_text(inputs):
            return {}
        reaches_metrics = self._has_metrics and not training and not batch.get(FUSED_HEAD)
        if reaches_metrics or (self._is_watched and not torch.is_grad_enabled()):
            return {}
        if self._has_encoder:
            return super().layouts_of({name: inputs.get(name) for name in TOKEN_INPUTS}, training=training)
        tokens = inputs["input_ids"]
        mask = host_values(inputs["attention_mask"]).float().numpy()
        starts = mask.argmax(1)
        lengths = right_padded_lengths(shift_left(mask, starts))
        if lengths is None or self._has_labels_on_padding(inputs.get("labels"), mask == 0):
            return {}
        copies = []
        if self.form is Form.SORTED:  # The groups keep their masks, and so their padding on the left.
            starts = np.zeros_like(starts)
            lengths = last_positions(mask != 0) + 1
        elif self._may_share(training) and "token_type_ids" not in inputs:
            copies = _shared_prefixes(shift_left(host_values(tokens).numpy(), starts), lengths, starts)
        kinds = {PADDING: lengths.min() < mask.shape[1], LEFT_PADDING: starts.any(), PREFIXES: np.any(copies)}
        skips = {kind for kind, is_skipped in kinds.items() if is_skipped}
        if skips and not self._is_checked:
            self.skips |= skips
            if batch.get(FUSED_HEAD):  # That head reads only its labels.
                self.skips.add(PADDING)
        if not skips or not skips <= self.skips:
            return {}
        layout = PackedLayout(lengths, mask.shape[1], tokens.device, copies=copies, starts=starts)
        return {False: layout} if len(layout.batch_indices) <= (1 - self._min_skipped) * mask.size else {}

    def _is_text(self, inputs: Mapping[str, Any]) -> bool:
        return (
            {"input_ids", "attention_mask"} <= inputs.keys() <= TOKEN_INPUTS | {"decoder_input_ids"}
            and all(isinstance(each, Tensor) for each in inputs.values())
            and inputs["input_ids"].dim() == 2
            and inputs["input_ids"].shape == inputs["attention_mask"].shape
            and inputs["input_ids"].shape[1] <= self._max_width
        )

    def _has_labels_on_padding(self, labels: Tensor | None, is_padding: np.ndarray) -> bool:
        if labels is None or labels.shape != is_padding.shape:
            return False
        is_labeled = (host_values(labels) != IGNORED).numpy()
        follows_padding = self._predicts_next and (is_labeled[:, 1:] & is_padding[:, :-1]).any()
        return bool(follows_padding or (is_labeled & is_padding).any())

    def _may_share(self, training: bool) -> bool:
        is_exact = self.form is Form.SHARED and self._is_causal and not (self._has_dropout and training)
        return is_exact and (PREFIXES in self.skips or not self._is_checked)

    def _run_stack(
        self, stack: Any, names: list[str], reads_labels: bool, forward: Forward, /, *args: Any, **kwargs: Any
    ) -> Any:
        if not self._running and not reads_labels and kwargs.get("attention_mask") is not self._mask:
            self._layouts = {}  # The model has changed its batch, as prompt tuning does.
        computed_before = self.computed_tokens
        output = super()._run_stack(stack, names, reads_labels, forward, *args, **kwargs)
        if self._is_watched and self.computed_tokens > computed_before:
            hidden = output["last_hidden_state"].requires_grad_()  # A frozen backbone would get no gradient.
            layout = self._layouts[reads_labels]
            hidden.register_hook(partial(self._watch_gradient, layout.index(layout.is_skipped)))
        return output

    def _watch_gradient(self, is_skipped: Tensor, gradient: Tensor) -> None:
        # NaN does not count, because an overflow also spreads to positions that the loss multiplies by zero.
        self._padding_gradients.append(((gradient.abs().amax(-1) > 0) & is_skipped).any())


def _is_scalar(value: object) -> bool:
    return value is None or isinstance(value, int | float) or (isinstance(value, Tensor) and value.dim() == 0)


def _shared_prefixes(tokens: np.ndarray, lengths: np.ndarray, starts: np.ndarray) -> list[tuple[int, int]]:
    """Return for each sample the earlier one with the longest common prefix at the same position, and its length."""
    copies = [(0, 0)]
    for sample in range(1, len(tokens)):
        is_equal = (tokens[:sample] == tokens[sample])[:, : lengths[sample]]
        counts = np.minimum(np.logical_and.accumulate(is_equal, 1).sum(1), lengths[:sample])
        counts *= starts[:sample] == starts[sample]
        copies.append((int(counts.argmax()), int(counts.max())))
    return copies
