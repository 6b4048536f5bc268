"""Read a checkpoint that bitsandbytes quantized as if it held ordinary weights.

The model is built from the dequantized values, so every feature and every device sees the same base. With LoRA,
`models.quantization` packs the 4-bit layers again. That loses nothing, because each block keeps its largest value,
which is its scale.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor

from trainingkit.models.deferred import DeferredTensor, values_of
from trainingkit.models.quantization import import_bitsandbytes

_PACKED_STATE = "quant_state.bitsandbytes__"


def dequantize_deferred(tensors: Mapping[str, Tensor], *, transposed: bool) -> dict[str, Tensor]:
    """Replace each quantized weight and its scales with one deferred matrix.

    Args:
        transposed: Whether the model's layers are `Conv1D`, whose weights bitsandbytes stores as those of `nn.Linear`.
    """
    plain, states = dict(tensors), defaultdict[str, dict[str, Tensor]](dict)
    for key in tensors:
        layer, found, part = key.partition(".weight.")
        if not found:
            layer, _, part = key.rpartition(".")
        if found or part in ("SCB", "weight_format"):
            states[f"{layer}.weight"][part] = plain.pop(key)
    for name, state in states.items():
        packed = plain[name]
        if "SCB" in state:
            load, shape, stored = partial(_dequantize_8bit, packed, state["SCB"]), packed.shape, torch.bfloat16
        else:
            header = next(each for part, each in state.items() if part.startswith(_PACKED_STATE))
            shape = json.loads(bytes(header.tolist()))["shape"]
            load, stored = partial(_dequantize_4bit, packed, state), torch.uint8
        weight = DeferredTensor(load, torch.empty(shape, device="meta"), device="cpu", stored_dtype=stored)
        plain[name] = weight.T.contiguous() if transposed else weight
    return plain


def _dequantize_4bit(packed: Tensor, state: Mapping[str, Tensor]) -> Tensor:
    functional = import_bitsandbytes().functional
    quant_state: Any = functional.QuantState.from_dict(dict(state), torch.device("cpu"))
    quant_state.dtype = torch.float32
    return functional.dequantize_4bit(values_of(packed).view(torch.uint8).view(-1, 1), quant_state)


def _dequantize_8bit(codes: Tensor, row_maxima: Tensor) -> Tensor:
    """Round to bf16, whose error is below that of 8 bits, so that the base takes 2 bytes per weight."""
    return (values_of(codes).float() * (row_maxima.float()[:, None] / 127)).bfloat16()
