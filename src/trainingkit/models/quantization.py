"""A frozen 4-bit base model for LoRA, through bitsandbytes (Dettmers et al., "QLoRA", NeurIPS 2023).

Each block of 64 weights has one fp32 scale, which makes 4.5 bits per weight. The values are those of transformers'
`BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type=...)`. Layers are quantized after the model is built, so
snapshots identify the base by its original weights, which are the same on every kind of device.
"""

from __future__ import annotations

import copy
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.compat.transformers import fp32_module_names
from trainingkit.compat.versions import transposes_4bit_weights
from trainingkit.core.errors import ModelError
from trainingkit.models.deferred import DeferredTensor, stored_values, transform, values_of
from trainingkit.models.forward_wrappers import FrozenMatmul
from trainingkit.models.freezing import stored_dtypes
from trainingkit.models.lora import TASK_MODULES, tied_parameter_ids

BLOCK_SIZE = 64
SLICES = 8
"""A deferred layer is quantized in this many slices of rows, so that its fp32 copy needs little device memory."""
UNUSED_MODULES = "trainingkit_unused_modules"
"""Model attribute that names the modules which the task never runs, such as a vision encoder."""


class QuantizedLinear(nn.Module):
    """A frozen linear layer with a 4-bit weight. It stays on the device that it was created for.

    bitsandbytes' `Linear4bit` ignores autocast, and on some CPUs evaluation repacks its weight for inference only.

    Args:
        layer: The `nn.Linear` or transformers `Conv1D` to replace.
        kind: "nf4" or "fp4".
        deferred: Quantize only when `weight` and `scales` are materialized or streamed.
    """

    _transposed = False  # A pickled model may lack it.

    def __init__(self, layer: Any, kind: str, device: torch.device, *, deferred: bool = False) -> None:
        super().__init__()
        self._transposed = not isinstance(layer, nn.Linear)
        weight = layer.weight.detach().T if self._transposed else layer.weight.detach()
        if deferred:
            packed, self._state = _quantize_deferred(weight, kind, device)
        else:
            packed, self._state = _quantize(values_of(weight).to(device), kind)
        self.out_features, self.in_features = self._state.shape
        self.weight = nn.Parameter(packed, requires_grad=False)
        self.bias = layer.bias

    def forward(self, x: Tensor) -> Tensor:
        """Multiply in the autocast dtype, or without autocast in the dtype of `x`."""
        if torch.is_autocast_enabled(x.device.type):
            x = x.to(torch.get_autocast_dtype(x.device.type))
        bias = None if self.bias is None else self.bias.to(x.dtype)
        return _matmul_4bit(x, self.weight, self._state, bias)

    def packed_matmul(self) -> FrozenMatmul:
        """Return an object that multiplies by the 4-bit weight, for a fused layer that bypasses `forward`."""
        return _PackedMatmul(self.weight, self._state)

    def dequantize(self) -> Tensor:
        """Return the weight in fp32, in the layout of the layer that this one replaced."""
        values = import_bitsandbytes().functional.dequantize_4bit(self.weight.data, self._state)
        return values.T if self._transposed else values

    @property
    def scales(self) -> Tensor:
        """The scale of each block of the weight. It is not a registered parameter."""
        return self._state.absmax

    @property
    def W_q(self) -> Tensor:
        """The packed weight. DoRA calls `dequantize` on layers that have this attribute."""
        return self.weight


class _PackedMatmul(NamedTuple):
    """Multiplies by a 4-bit weight, which each pass dequantizes again."""

    weight: Tensor
    state: Any

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ weight.T`."""
        return _matmul_4bit(x, self.weight, self.state)

    def backward(self, gradient: Tensor) -> Tensor:
        """Return `gradient @ weight`."""
        return gradient @ import_bitsandbytes().functional.dequantize_4bit(self.weight, _as_dtype(self.state, gradient))


def _matmul_4bit(x: Tensor, packed: Tensor, state: Any, bias: Tensor | None = None) -> Tensor:
    """Return `x @ weight.T + bias` for a packed weight."""
    if transposes_4bit_weights():
        packed = packed.t()
    return import_bitsandbytes().matmul_4bit(x, packed, bias=bias, quant_state=_as_dtype(state, x))


def _as_dtype(state: Any, operand: Tensor) -> Any:
    """Return a quantization state that dequantizes straight to the operand's dtype, without an fp32 copy."""
    state = copy.copy(state)
    state.dtype = operand.dtype
    return state


def import_bitsandbytes() -> Any:
    """Return the bitsandbytes module, or raise ModelError if it is not installed."""
    try:
        import bitsandbytes
    except ImportError as error:
        raise ModelError(
            "4-bit weights require bitsandbytes.",
            field="model.quantization",
            found=str(error),
            next_step="Run: pip install bitsandbytes",
        ) from error
    return bitsandbytes


def quantizable_layers(model: Any) -> list[str]:
    """Return the frozen linear layers, except heads, tied weights and those that transformers keeps in fp32.

    A layer's rows must consist of whole blocks, because some of bitsandbytes' CPU kernels look up scales by row.
    Of a checkpoint that is already in 4 bits, only the layers that it quantized are returned.
    """
    from transformers import Conv1D

    heads = (*getattr(model, TASK_MODULES, ()), *fp32_module_names(model))
    output = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
    excluded = tied_parameter_ids(model) | {id(each) for each in (output.parameters() if output is not None else ())}
    unused = tuple(f"{name}." for name in getattr(model, UNUSED_MODULES, ()))
    layers = {name: layer for name, layer in model.named_modules() if not f"{name}.".startswith(unused)}
    prequantized = {name: layer for name, layer in layers.items() if stored_dtypes(layer).get("weight") == torch.uint8}
    return [
        name
        for name, layer in (prequantized or layers).items()
        if type(layer) in (nn.Linear, Conv1D)
        and layer.weight.shape[1 if type(layer) is nn.Linear else 0] % BLOCK_SIZE == 0
        and not layer.weight.requires_grad
        and id(layer.weight) not in excluded
        and not any(f".{part}." in f".{name}." for part in (*heads, "lora_A", "lora_B"))
    ]


def quantize_layers(
    model: nn.Module, names: list[str], kind: str, device: torch.device, *, deferred: bool = False
) -> None:
    """Replace the named layers with 4-bit layers on `device`. Skip those of other pipeline stages."""
    present = {name for name, module in model.named_modules() if list(module.parameters(recurse=False))}
    for name in names:
        if name in present:
            model.set_submodule(name, QuantizedLinear(model.get_submodule(name), kind, device, deferred=deferred))


def round_to_4bit(model: nn.Module, kind: str) -> None:
    """Quantize and dequantize the weights of the quantizable layers, which remain ordinary fp32 parameters."""
    for name in quantizable_layers(model):
        layer: Any = model.get_submodule(name).float()
        transform(layer.weight, partial(_quantize_dequantize, kind=kind, transposed=not isinstance(layer, nn.Linear)))


def _quantize(weight: Tensor, kind: str) -> tuple[Tensor, Any]:
    functional = import_bitsandbytes().functional
    return functional.quantize_4bit(weight.float().contiguous(), blocksize=BLOCK_SIZE, quant_type=kind)


def _quantize_deferred(weight: Tensor, kind: str, device: torch.device) -> tuple[Tensor, Any]:
    """Quantize a weight to 4 bits lazily. Reading the packed weight or its scales computes both on `device`."""
    unread: dict[str, Tensor] = {}

    def read(name: str) -> Tensor:
        if name not in unread:
            slices = (_quantize(rows.to(device), kind) for rows in stored_values(weight).chunk(SLICES))
            packed, scales = zip(*((codes.cpu(), state.absmax.cpu()) for codes, state in slices), strict=True)
            unread.update(packed=torch.cat(packed), scales=torch.cat(scales))
        return unread.pop(name)

    def defer(name: str, dtype: torch.dtype, *shape: int) -> Tensor:
        return DeferredTensor(partial(read, name), torch.empty(shape, dtype=dtype, device="meta"), device="cpu")

    _, state = _quantize(torch.ones(1, BLOCK_SIZE, device=device), kind)
    state.shape, state.absmax = weight.shape, defer("scales", torch.float32, weight.numel() // BLOCK_SIZE)
    return defer("packed", torch.uint8, weight.numel() // 2, 1), state


def _quantize_dequantize(weight: Tensor, *, kind: str, transposed: bool) -> Tensor:
    values = import_bitsandbytes().functional.dequantize_4bit(*_quantize(weight.T if transposed else weight, kind))
    return values.T.contiguous() if transposed else values
