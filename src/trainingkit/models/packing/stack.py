"""Run a model's stack of layers without padding, and return its output in the padded shape.

A stack is the backbone of a decoder or an encoder, or one half of an encoder-decoder model. It is changed only while
the model computes a loss on a right-padded batch, so generation and other calls run as before.
"""

from __future__ import annotations

import contextlib
import enum
import inspect
import math
from collections.abc import Iterator, Mapping
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.compat.transformers import attention_implementation, rope_parameters, set_attention_implementation
from trainingkit.device import host_values
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.masking import IGNORED
from trainingkit.models.packing.attention import Segments, VarlenSupport, register_packed_attention
from trainingkit.models.packing.layout import (
    PackedLayout,
    group_by_length,
    last_positions,
    right_padded_lengths,
    shared_prefix,
)
from trainingkit.models.speedups import PACKING, SORTING, TALLY

TOKEN_INPUTS = frozenset(("input_ids", "attention_mask", "token_type_ids", "labels"))
"""The inputs of a model whose padding can be removed."""

_MEMORY, _MEMORY_MASK = "encoder_hidden_states", "encoder_attention_mask"


class Form(enum.Enum):
    """The ways in which a model's layers can process a padded batch, from the cheapest to the most general."""

    SHARED = "shared"
    """One row without the tokens after each sample's last prediction, and with a common prefix only once."""
    PACKED = "packed"
    """One row with all tokens of all samples."""
    SORTED = "sorted"
    """One padded call for each group of samples of similar length."""
    PADDED = "padded"
    """The model's own computation."""


class PaddingRemover:
    """Wraps a model's layer stacks (encoder or decoder) so that they skip padding in the way that `form` selects.

    Args:
        caller: The module that receives the batches, if that is a wrapper which bypasses the hooks of `model`.

    Attributes:
        varlen: Where attention may use the variable-length kernel.
        call_cost: The number of padding tokens that are worth another call of a stack in the `SORTED` form.
        computed_tokens: The number of tokens that the stacks have computed in a form other than `PADDED`.
    """

    def __init__(self, model: Any, caller: Any = None) -> None:
        caller = caller or model
        self.form = Form.PADDED
        self.varlen = VarlenSupport()
        self.call_cost = 0
        self.computed_tokens = 0
        self._has_encoder = bool(model.config.is_encoder_decoder)
        self._has_dropout = any(map(dropout_rates, model.modules()))
        self._layouts: dict[bool, PackedLayout] = {}
        self._base_attention = attention_implementation(model.config.get_text_config())
        self._configs = attention_configs(model)
        self._max_width = min(map(rotary_limit, model.modules()))
        self._running = False
        self._stacks = find_stacks(model)
        for stack, reads_labels in self._stacks:
            names = list(inspect.signature(stack.forward).parameters)
            wrap_forward(stack, Slot.PACKING, partial(self._run_stack, stack, names, reads_labels))
        self._hooks = (
            caller.register_forward_pre_hook(self._before_model_forward, with_kwargs=True),
            caller.register_forward_hook(self._after_model_forward, always_call=True),
        )

    def set_form(self, form: Form) -> None:
        """Switch to the packing mode `form`, and to the attention implementation that it needs."""
        self.form, self.computed_tokens = form, 0
        packs = form in (Form.SHARED, Form.PACKED)
        name = register_packed_attention(self._base_attention) if packs else self._base_attention
        set_attention(self._configs, name)

    def remove(self) -> None:
        """Restore the model."""
        self.set_form(Form.PADDED)
        for stack, _ in self._stacks:
            unwrap_forward(stack, Slot.PACKING)
        for hook in self._hooks:
            hook.remove()

    def layouts_of(self, batch: Mapping[str, Any], *, training: bool) -> dict[bool, PackedLayout]:
        """Return the batch's packed layouts. Key False is for the inputs, and True for a seq2seq decoder's labels.

        The result is empty if the batch is computed as it is.
        """
        inputs = {name: value for name, value in batch.items() if value is not None}
        if self.form is Form.PADDED or not is_token_batch(inputs) or inputs["input_ids"].shape[1] > self._max_width:
            TALLY.miss(PACKING, "a batch has other inputs than tokens, or exceeds the original context of its RoPE")
            return {}
        host = {name: host_values(value).numpy() for name, value in inputs.items()}
        device = inputs["input_ids"].device
        tokens, labels = host["input_ids"], host["labels"]
        lengths = right_padded_lengths(host.get("attention_mask", np.ones_like(tokens)))
        if lengths is None:
            TALLY.miss(PACKING, "a batch is not padded on the right")
            return {}
        prefix = 0
        if labels.shape == tokens.shape and not self._has_encoder:
            last_labels = last_positions(labels != IGNORED)
            if (last_labels >= lengths).any():
                TALLY.miss(PACKING, "a batch has labels on its padding")
                return {}
            if self.form is Form.SHARED:
                lengths = np.maximum(last_labels, 1)
            if self.form is Form.SHARED and not (self._has_dropout and training):  # Each copy has its own noise.
                prefix = min(shared_prefix(host[name], lengths) for name in host.keys() - {"labels", "attention_mask"})
        layouts = {False: PackedLayout(lengths, tokens.shape[1], device, prefix)}
        if self._has_encoder and labels.ndim == 2:
            layouts[True] = PackedLayout(last_positions(labels != IGNORED) + 1, labels.shape[1], device)
        return layouts if any(len(each.batch_indices) < each.sources.size for each in layouts.values()) else {}

    def current_lengths(self) -> np.ndarray | None:
        """Return the computed tokens of each sample in the model's current call, or None if it computes the padding."""
        return self._layouts[False].lengths if self._layouts else None

    @contextlib.contextmanager
    def restricted_to(self, samples: slice) -> Iterator[None]:
        """Let the enclosed code call a stack with only these samples of the model's current batch."""
        whole = self._layouts
        self._layouts = {
            key: PackedLayout(layout.lengths[samples], layout.width, layout.device, layout.prefix)
            for key, layout in whole.items()
        }
        try:
            yield
        finally:
            self._layouts = whole

    def _before_model_forward(self, model: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        self._layouts = {} if args else self.layouts_of(kwargs, training=model.training)

    def _after_model_forward(self, _model: nn.Module, _args: Any, _output: Any) -> None:
        self._layouts = {}

    def _run_stack(
        self, stack: Any, names: list[str], reads_labels: bool, forward: Forward, /, *args: Any, **kwargs: Any
    ) -> Any:
        if self._running:  # an inner stack of the one that is running
            return forward(*args, **kwargs)
        layout, inputs = self._layouts.get(reads_labels), {**dict(zip(names, args, strict=False)), **kwargs}
        if layout is None or wants_layer_outputs(stack, inputs):
            return forward(*args, **kwargs)
        memory = self._layouts[False] if inputs.get(_MEMORY) is not None else None
        if "use_cache" in names:
            inputs["use_cache"] = False
        if TALLY.is_counting:
            TALLY.hit(SORTING if self.form is Form.SORTED else PACKING)
        self._running = True
        try:
            if self.form is Form.SORTED:
                return self._run_sorted(forward, inputs, layout, memory)
            return self._run_packed(stack, forward, inputs, layout, memory)
        finally:
            self._running = False

    def _run_packed(
        self, stack: Any, forward: Forward, inputs: dict[str, Any], layout: PackedLayout, memory: PackedLayout | None
    ) -> Any:
        batch_indices = layout.index(layout.batch_indices)
        if inputs.get("position_ids") is None:
            inputs = {**inputs, "position_ids": default_positions(stack, inputs["input_ids"])}
        packed = {
            name: _pack_into_row(value, layout, batch_indices) if name not in (_MEMORY, _MEMORY_MASK) else value
            for name, value in inputs.items()
        }
        packed["attention_mask"] = Segments(layout, layout, self.varlen).as_mask()
        if memory is not None:
            packed[_MEMORY] = _pack_into_row(inputs[_MEMORY], memory, memory.index(memory.batch_indices))
            packed[_MEMORY_MASK] = Segments(layout, memory, self.varlen).as_mask()
        output = _to_padded([forward(**packed)], layout, layout.padded_sources)
        self.computed_tokens += len(layout.batch_indices)
        if getattr(stack, "pooler", None) is not None:
            output["pooler_output"] = stack.pooler(output["last_hidden_state"])
        return output

    def _run_sorted(
        self, forward: Forward, inputs: dict[str, Any], layout: PackedLayout, memory: PackedLayout | None
    ) -> Any:
        groups = group_by_length(layout.lengths, self.call_cost)
        outputs = []
        for samples in groups:
            part, index = dict(inputs), layout.index(samples)
            for name, value in inputs.items():
                source = memory if memory is not None and name in (_MEMORY, _MEMORY_MASK) else layout
                if _is_per_token(value, source):
                    width = source.lengths[samples].max()
                    part[name] = value.expand(len(source.lengths), *value.shape[1:])[index, :width]
            outputs.append(forward(**part))
        to_groups, to_row = layout.regroup(groups)
        output = _to_padded(outputs, layout, to_row[layout.sources])
        self.computed_tokens += len(to_groups)
        if outputs[0].get("pooler_output") is not None:
            pooled = torch.cat([each["pooler_output"] for each in outputs])
            output["pooler_output"] = pooled[layout.index(np.argsort(np.concatenate(groups)))]
        return output


def is_token_batch(batch: Mapping[str, Any]) -> bool:
    """Return whether a batch holds only integer token sequences and their labels."""
    return (
        {"input_ids", "labels"} <= batch.keys() <= TOKEN_INPUTS
        and all(type(value) is Tensor and not value.is_floating_point() for value in batch.values())
        and batch["input_ids"].dim() == 2
        and all(value.shape == batch["input_ids"].shape for name, value in batch.items() if name != "labels")
    )


def find_stacks(model: Any) -> list[tuple[nn.Module, bool]]:
    """Return (layer stack, is a seq2seq decoder) pairs. If stacks are nested, only the outer one packs its input."""
    from transformers import PreTrainedModel

    if model.config.is_encoder_decoder:
        return [(model.get_encoder(), False), (model.get_decoder(), True)]
    inner = (each for each in model.modules() if each is not model and isinstance(each, PreTrainedModel))
    return [(stack, False) for stack in inner if not stack.can_generate()]


def attention_configs(model: Any) -> list[Any]:
    """Return the configurations of the model's modules that have the attention implementation of its text model."""
    name = attention_implementation(model.config.get_text_config())
    configs = {id(each.config): each.config for each in model.modules() if hasattr(each, "config")}
    return [config for config in configs.values() if attention_implementation(config) == name]


def set_attention(configs: list[Any], name: str) -> None:
    """Set the attention implementation of these configurations, but not of those that are nested in them."""
    for config in configs:
        set_attention_implementation(config, name, nested=False)


def dropout_rates(module: nn.Module) -> dict[str, float]:
    """Return the module's own nonzero rates of dropout and router noise, by the name of their attribute."""
    names = ["p"] if isinstance(module, nn.Dropout) else []
    names += [
        name
        for name, value in vars(module).items()
        if ("dropout" in name or "jitter" in name) and isinstance(value, float)
    ]
    return {name: rate for name in names if (rate := getattr(module, name))}


def rotary_limit(module: Any) -> float:
    """Return the length above which RoPE's frequencies depend on the padded length, or infinity if they never do."""
    kinds = str(vars(module).get("rope_type"))
    if "longrope" not in kinds and "dynamic" not in kinds:
        return math.inf
    parameters = rope_parameters(module.config)
    tables = [parameters, *(each for each in parameters.values() if isinstance(each, dict))]
    return min(each.get("original_max_position_embeddings", module.config.max_position_embeddings) for each in tables)


def wants_layer_outputs(stack: Any, inputs: Mapping[str, Any]) -> bool:
    """Return whether a call of the stack asks for the hidden states or attention weights of each layer."""
    names = ("output_attentions", "output_hidden_states")
    return any(inputs.get(name) or getattr(stack.config, name, False) for name in names)


def default_positions(stack: Any, tokens: Tensor) -> Tensor:
    """Return the position ids of the padded batch. RoBERTa and its relatives do not start at 0."""
    embeddings: Any = getattr(stack, "embeddings", None)
    if hasattr(embeddings, "create_position_ids_from_input_ids"):
        return embeddings.create_position_ids_from_input_ids(tokens, embeddings.padding_idx)
    return torch.arange(tokens.shape[1], device=tokens.device)[None]


def _is_per_token(value: Any, layout: PackedLayout) -> bool:
    return isinstance(value, Tensor) and value.shape[:2] in (layout.sources.shape, (1, layout.width))


def _pack_into_row(value: Any, layout: PackedLayout, batch_indices: Tensor) -> Any:
    if not _is_per_token(value, layout):
        return value
    return value.expand(len(layout.lengths), *value.shape[1:]).flatten(0, 1).index_select(0, batch_indices)[None]


def _to_padded(outputs: list[Any], layout: PackedLayout, sources: np.ndarray) -> Any:
    """Restore the padded shape of a layer stack's outputs. `sources` [samples, width] indexes their joined tokens."""
    index_on = cache(lambda device: layout.to(device).index(sources.ravel()))

    def gather(parts: list[Tensor]) -> Tensor:
        rows = [part.flatten(0, -2) for part in parts]
        return (torch.cat(rows) if len(rows) > 1 else rows[0]).index_select(0, index_on(rows[0].device))

    fields: dict[str, Any] = {"last_hidden_state": gather([each[0] for each in outputs]).unflatten(0, sources.shape)}
    if outputs[0].get("router_logits"):  # The load-balancing loss masks them with the padded attention mask.
        layers = zip(*(each["router_logits"] for each in outputs), strict=True)
        fields["router_logits"] = tuple(gather(list(layer)) for layer in layers)
    return type(outputs[0])(**fields)
