"""Count the FLOPs that training a given module takes, from its shape and from which of its weights are trained.

These are model FLOPs as in PaLM (Chowdhery et al. 2022): the matmuls of one forward and one backward pass, without
recomputation. Backward computes the gradient of the activations down to the lowest trained layer, and that of each
trained matrix. Each costs as much as the forward matmul, so a frozen matrix costs 2/3 of a trained one, and
1/3 below the lowest trained layer.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from trainingkit.core.errors import ModelError
from trainingkit.planner.models.lookup import find_model
from trainingkit.planner.models.shapes import ConvNet, Transformer

PARAMETER_TOLERANCE = 0.02
"""If a module's size differs more from that of its shape, it has layers that the count would miss."""
CHANNELS = 3
_LAYER = re.compile(r"(?:^|\.)(\d+)\.")
_ADAPTER = re.compile(r"\.lora_[AB]\.")


@dataclass(frozen=True)
class TrainingFlops:
    """The FLOPs of forward and backward, per unit of input.

    Args:
        per_token_pair: The cost of attention. A sequence of n tokens has n * n pairs, even with a causal mask.
        patch_values: For a vision transformer, the pixel values in one token.
        per_pixel_value: For a ResNet, the cost of one channel of one pixel.
    """

    per_token: int = 0
    per_token_pair: int = 0
    patch_values: int = 0
    per_pixel_value: int = 0

    def of_sequence(self, tokens: int) -> int:
        """Return the FLOPs for one sequence."""
        return tokens * (self.per_token + tokens * self.per_token_pair)

    def of_image(self, values: int) -> int:
        """Return the FLOPs for one image with this many pixel values, over all channels."""
        if self.patch_values:
            return self.of_sequence(values // self.patch_values + 1)  # One more token stands for the class.
        return values * self.per_pixel_value


def count_training_flops(model: Any, parameters: int) -> TrainingFlops | None:
    """Return the cost of training a whole `nn.Module` that contains a transformers model, or None if it is unknown.

    Args:
        parameters: The module's size, in which a packed byte of 4-bit weights counts as two.
    """
    inner = next(filter(_is_transformers_model, model.modules()), None)
    if inner is None:
        return None
    try:
        shape = find_model(inner)
    except ModelError, TypeError, ValueError, ArithmeticError:  # A script's config may hold anything.
        return None
    weights = dict(model.named_parameters())
    if not _is_described_by(shape, weights, parameters):
        return None
    if isinstance(shape, ConvNet):
        if not all(each.requires_grad for each in weights.values()):
            return None
        return TrainingFlops(per_pixel_value=round(3 * shape.forward_flops(1) / (CHANNELS * shape.image**2)))
    head = inner.get_output_embeddings()
    is_head_trained = head is not None and any(
        each.requires_grad for name, each in head.named_parameters() if "lora_" not in name and each.dim() > 1
    )
    return _count_transformer(shape, weights, is_head_trained=is_head_trained)


def _is_described_by(shape: Transformer | ConvNet, weights: dict[str, Any], parameters: int) -> bool:
    """Return whether the module consists of this shape and adapters."""
    if any("prompt_encoder" in name for name in weights):  # Its virtual tokens are not in the batch.
        return False
    added = sum(each.numel() for name, each in weights.items() if ".lora_" in name or ".modules_to_save." in name)
    packed = sum(each.numel() for each in weights.values() if type(each).__name__ == "Params4bit")
    return abs((parameters + packed - added) / shape.params() - 1) <= PARAMETER_TOLERANCE


def _is_transformers_model(module: Any) -> bool:
    is_from_transformers = any(kind.__module__.startswith("transformers.models.") for kind in type(module).__mro__)
    return is_from_transformers and hasattr(module, "config") and hasattr(module, "get_output_embeddings")


def _count_transformer(shape: Transformer, weights: dict[str, Any], *, is_head_trained: bool) -> TrainingFlops:
    head = shape.head_flops(1)
    layers = shape.forward_flops(1, 0) - head
    attention = shape.forward_flops(1, 1) - shape.forward_flops(1, 0)
    reached = 1 - _count_frozen_layers(weights, shape.layers) / shape.layers

    # The matmuls that run for each trained matrix, beyond those that its layer has in any case.
    trained = head if is_head_trained else 0.0
    for name, weight in weights.items():
        if not weight.requires_grad or weight.dim() < 2:
            continue
        used = shape.experts_per_token / shape.experts if shape.experts and ".experts." in name else 1
        if _ADAPTER.search(name):
            trained += 3 * 2 * weight.numel() * used
        elif _LAYER.search(name):
            trained += 2 * weight.numel() * used

    return TrainingFlops(
        per_token=round((1 + reached) * layers + (2 if reached else 1) * head + trained),
        per_token_pair=round((1 + 2 * reached) * attention),
        patch_values=shape.patch_values,
    )


def _count_frozen_layers(weights: dict[str, Any], layers: int) -> int:
    """Return the number of layers below the first trained weight. Backward does not reach them."""
    is_above_layers = False
    for name, weight in weights.items():
        layer = _LAYER.search(name)
        if weight.requires_grad:
            if layer is not None:
                return min(int(layer[1]), layers)
            return layers if is_above_layers else 0
        is_above_layers = is_above_layers or layer is not None
    return layers
