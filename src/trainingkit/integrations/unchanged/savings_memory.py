"""Keep the activations of a script's checkpointed layers for as long as memory allows.

A process that exhausts its host's RAM is killed, so it cannot just retry. Before each layer of each micro-batch, the
free memory is compared with an estimate of all that the step still needs. A batch with a very long row therefore
recomputes some or all of its layers, and the next batch is not affected.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.machine import available_memory
from trainingkit.compat.transformers import attention_implementation
from trainingkit.compat.trl_head import FUSED_HEAD, tile_elements
from trainingkit.device import allocated_bytes, is_gpu, reserved_bytes, unreserved_bytes
from trainingkit.models.forward_wrappers import Forward, Slot, unwrap_forward, wrap_forward
from trainingkit.models.packing.stack import dropout_rates

SPARE_SHARE = 0.3
"""The share of the initially free memory that is left for fragmentation, other processes and errors of the estimate."""
FEATURE_BYTES = 4
"""The bytes per input or output of a matmul."""
SCORE_BYTES = 12
"""The bytes per materialized attention score."""
LOGIT_BYTES = 24
"""The bytes per logit, with its temporaries."""
STATE_BYTES = 16
"""The bytes per trained parameter that a step may still allocate: its gradient, two moments and a residual."""
WORKING_LAYERS = 3
"""Room is needed for the layer that is kept, for one that is recomputed, and for the gradients inside that one."""


def checkpointed_layers(model: nn.Module) -> list[Any]:
    """Return the layers that transformers recomputes in backward."""
    layers = (each for each in model.modules() if getattr(each, "gradient_checkpointing", False))
    return [each for each in layers if any(kind.__name__.endswith("CheckpointingLayer") for kind in type(each).__mro__)]


def free_bytes(device: torch.device) -> int:
    """Return the memory that new tensors on a device can take."""
    if is_gpu(device):
        return unreserved_bytes(device) + reserved_bytes(device) - allocated_bytes(device)
    return available_memory()


class ActivationKeeper:
    """Suspends a layer's checkpointing for each call whose activations fit. The script's setting stays as it is."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._layers = checkpointed_layers(model)
        trained = sum(each.numel() for each in model.parameters() if each.requires_grad)
        self._reserved_bytes = SPARE_SHARE * free_bytes(device) + STATE_BYTES * trained
        self._vocabulary = max(getattr(each, "out_features", 0) for each in model.modules())
        self._shape = torch.Size()
        self._has_fused_head = False
        self._is_full = False
        self._has_recomputed = False
        self._hook = model.register_forward_pre_hook(self._begin_batch, with_kwargs=True)
        for layer in self._layers:
            wrap_forward(layer, Slot.CHECKPOINTING, partial(self._run_layer, layer, _LayerSize(layer)))

    def remove(self) -> None:
        """Restore the model."""
        self._hook.remove()
        for layer in self._layers:
            unwrap_forward(layer, Slot.CHECKPOINTING)

    def _begin_batch(self, _model: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
        tokens = (kwargs.get(name) for name in ("input_ids", "decoder_input_ids", "labels"))
        shapes = [each.shape for each in tokens if isinstance(each, Tensor) and each.dim() == 2]
        self._shape = max(shapes, key=torch.Size.numel, default=torch.Size())
        self._has_fused_head = bool(kwargs.get(FUSED_HEAD))
        self._is_full = False

    def _run_layer(self, layer: Any, size: _LayerSize, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        recomputes = layer.gradient_checkpointing and layer.training and torch.is_grad_enabled()
        if not (recomputes and args and isinstance(args[0], Tensor) and self._fits(size, args[0])):
            return forward(*args, **kwargs)
        layer.gradient_checkpointing = False
        try:
            return forward(*args, **kwargs)
        finally:
            layer.gradient_checkpointing = True

    def _fits(self, size: _LayerSize, hidden: Tensor) -> bool:
        if not self._has_recomputed:  # The first batch's check must also cover a recomputed layer.
            self._has_recomputed = True
            return False
        if self._is_full or hidden.dim() not in (2, 3):
            return False
        tokens = max(hidden.shape[:-1].numel(), self._shape.numel())  # Further groups of a sorted batch may follow.
        logits = min(tokens * self._vocabulary, tile_elements() if self._has_fused_head else torch.inf)
        input_bytes = len(self._layers) * tokens * hidden.shape[-1] * hidden.element_size()
        layer_bytes = size.bytes_for(tokens, length=max([hidden.shape[-2], *self._shape[1:]]))
        needed_bytes = self._reserved_bytes + LOGIT_BYTES * logits + input_bytes + WORKING_LAYERS * layer_bytes
        if free_bytes(hidden.device) < needed_bytes:
            if hidden.is_cpu:
                return_free_pages()  # The allocator holds what earlier batches have freed.
            self._is_full = free_bytes(hidden.device) < needed_bytes
        return not self._is_full


class _LayerSize:
    """Estimates the activations of a layer from the shapes of its weights."""

    def __init__(self, layer: nn.Module) -> None:
        config = next((each.config for each in layer.modules() if hasattr(each, "config")), None)
        linear: list[Any] = [each for each in layer.modules() if hasattr(each, "in_features")]  # also quantized ones
        others = (each for each in layer.modules() if not hasattr(each, "in_features"))
        shapes = [each.shape for module in others for each in module.parameters(recurse=False)]
        experts = getattr(config, "num_experts_per_tok", None) or 1
        states = getattr(config, "state_size", 1)
        self._features = sum(each.in_features + each.out_features for each in linear) * states
        self._features += sum(sum(shape[-2:]) * (2 * experts if len(shape) == 3 else 2) for shape in shapes)
        self._cast_bytes = 2 * sum(each.numel() for each in layer.parameters())  # Autocast saves its copies.
        has_dropout = any(dropout_rates(each) for name, each in layer.named_modules() if "lora_" not in name)
        is_fused = any(name in str(attention_implementation(config)) for name in ("sdpa", "flash")) and not has_dropout
        self._scored_heads = 1 if is_fused else getattr(config, "num_attention_heads", 32)  # A mask counts as one.

    def bytes_for(self, tokens: int, length: int) -> int:
        """Return the bytes that the layer saves for this many tokens, in rows of at most `length`."""
        return self._cast_bytes + tokens * (FEATURE_BYTES * self._features + SCORE_BYTES * self._scored_heads * length)
