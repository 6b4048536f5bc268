"""One autograd function for linear layers that read the same input, with their LoRA adapters and the gate before them.

For x [tokens, in], a LoRA layer computes y = x W^T + s (dropout(x) A^T) B^T (Hu et al., "LoRA", 2021). Here the
adapter's matmuls accumulate into y and into the gradient of x, which saves two passes over each and their temporary
tensors. Dropout saves only its mask. Layers with the same input share its cast, its gradient and the matmuls with A.

A gated MLP (Shazeer, "GLU Variants Improve Transformer", 2020) computes down(act(gate(x)) * up(x)). Here backward
recomputes the activation and the product, so two tensors of shape [tokens, intermediate] are saved instead of four.

This code runs hundreds of times per micro-batch while a GPU may be waiting, so it avoids `nn.Module.__getattr__`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.functional import gelu, linear, silu

from trainingkit.compat.autograd import is_saving_outputs, needed_gradients
from trainingkit.compat.modules import child_table, has_call_hooks, parameter_table
from trainingkit.kernels import layers as kernels
from trainingkit.models.forward_wrappers import Addends, FrozenMatmul, Slot, frozen_matmul, get_wrapper, wrapped_slots
from trainingkit.models.speedups import LORA, TALLY
from trainingkit.models.split_linear import LinearWeights, split_linear

Observer = Callable[[Tensor, Tensor, Tensor], None]
"""Receives a linear layer's input, weight and output gradient. A precision wrapper offers one as `observer`."""

_DTYPES = frozenset((torch.float32, torch.bfloat16, torch.float16))
_TENSOR_CLASSES = frozenset(("Tensor", "Parameter", "FakeTensor", "StreamedTensor"))
_BYPASSED_SLOTS = frozenset((Slot.FUSED_KERNEL, Slot.FROZEN_MATMUL, Slot.LOCAL_SHARD))
_NO_CONTEXT = contextlib.nullcontext()
SLOW_TRANSPOSE_DEVICES = ("cpu",)
"""Device types whose matmul is slow with a transposed gradient."""


class LayerOptions(NamedTuple):
    """The non-tensor settings of one layer in `fused_linear`.

    Args:
        matmul: Multiplies by the weight, if that is quantized.
        observers: For the matmuls with the weight, A and B, in that order.
    """

    matmul: FrozenMatmul | None
    observers: tuple[Observer | None, ...]
    scale: float = 0.0
    dropout: float = 0.0


class Operands(NamedTuple):
    """The weight [out, in] and bias of a linear layer, and its adapter if it has one."""

    weight: Tensor
    bias: Tensor | None
    a: Tensor | None
    b: Tensor | None
    options: LayerOptions


def fused_linear(
    layers: Sequence[Operands], x: Tensor, up: Tensor | None = None, activation: str = "", compiled: bool = False
) -> tuple[Tensor, ...]:
    """Return each layer's output for the input `x`, or for `activation(x) * up` if `up` is given."""
    weights, biases, a, b, options = zip(*layers, strict=True)
    if TALLY.is_counting and any(each is not None for each in a):
        TALLY.hit(LORA)
    return cast(Any, _FusedLinear.apply((options, activation, compiled), x, up, *weights, *biases, *a, *b))


def operands_of(layer: Any) -> Operands | None:
    """Return the weights of a linear or LoRA layer, or None if `fused_linear` does not support the layer as it is."""
    return _lora_operands(layer) if "lora_A" in child_table(layer) else _base_operands(layer)


def can_bypass(module: nn.Module) -> bool:
    """Return whether the module's forward can be skipped: it has no hooks, and no wrappers that change its result."""
    if has_call_hooks(module):
        return False
    slots = "forward" in module.__dict__ and wrapped_slots(module) - _BYPASSED_SLOTS
    return not slots or (slots == {Slot.PRECISION} and _observer(module) is not None)


def is_plain(tensor: Any) -> bool:
    """Return whether `fused_linear` supports a tensor: it must not be sharded, quantized, deferred or fp64."""
    return type(tensor).__name__ in _TENSOR_CLASSES and tensor.dtype in _DTYPES


def apply_dropout(x: Tensor, rate: float) -> tuple[Tensor, Tensor]:
    """Return `x` after dropout, and a mask with one byte per element that is 1 where it was kept.

    PyTorch's CPU kernel takes as long as the layer's matmul. Drawing 16 bits per element instead of 64 is faster, and
    rounds the rate to a multiple of 2^-16.
    """
    if x.device.type != "cpu":
        return torch.native_dropout(x, rate, True)
    words = x.new_empty(-(-x.numel() // 4), dtype=torch.int64).random_(-(1 << 63), None)
    draws = words.view(torch.int16)[: x.numel()].view(x.shape)
    mask = (draws >= int(rate * (1 << 16)) - (1 << 15)).view(torch.uint8)
    return (x * mask).mul_(1 / (1 - rate)), mask


def without_autocast(device_type: str) -> contextlib.AbstractContextManager[Any]:
    """Return a context that disables autocast, and that costs nothing if it is not enabled."""
    return torch.autocast(device_type, enabled=False) if torch.is_autocast_enabled(device_type) else _NO_CONTEXT


def maybe_compiled[F: Callable[..., Any]](function: F, compiled: bool) -> F:
    """Return `function`, compiled for a dynamic number of tokens if `compiled` is set."""
    if not compiled:
        return function

    def call_compiled(*args: Any) -> Any:
        # Without detaching, each combination of `requires_grad` would be compiled.
        return _compile(function)(*(each.detach() if isinstance(each, Tensor) else each for each in args))

    return cast(F, call_compiled)


@functools.cache
def _compile(function: Any) -> Any:
    return torch.compile(function, dynamic=True)


def _lora_operands(layer: Any) -> Operands | None:
    children: dict[str, Any] = child_table(layer)
    if type(layer).__name__ != "Linear" or layer.disable_adapters or layer.merged or layer.lora_variant:
        return None
    adapters: dict[str, Any] = child_table(children["lora_A"])
    if len(adapters) != 1 or [*adapters] != layer.active_adapters:
        return None
    ((name, a),) = adapters.items()
    b: Any = child_table(children["lora_B"])[name]
    dropout, rate = child_table(children["lora_dropout"])[name], 0.0
    if type(dropout) is nn.Dropout and dropout.p < 1 and can_bypass(dropout):
        rate = dropout.p if dropout.training else 0.0
    elif type(dropout) is not nn.Identity:
        return None
    if not (can_bypass(children["base_layer"]) and can_bypass(a) and can_bypass(b)):
        return None
    base, a_weight = _base_operands(children["base_layer"]), _linear_weights(a).weight
    b_weight, b_bias = _linear_weights(b)
    if base is None or b_bias is not None or not is_plain(a_weight):
        return None
    observers = (*base.options.observers, _observer(a), _observer(b))
    options = LayerOptions(base.options.matmul, observers, layer.scaling[name], rate)
    return Operands(base.weight, base.bias, a_weight, b_weight, options)


def _base_operands(layer: Any) -> Operands | None:
    kind: Any = type(layer)
    if kind is nn.Linear or kind.__name__ == "Conv1D":
        weight, bias = _linear_weights(layer)
        matmul = frozen_matmul(layer)
        if not is_plain(weight):
            return None
    elif hasattr(kind, "packed_matmul"):
        weight, bias = _parameter(layer, "weight"), _parameter(layer, "bias")
        matmul = layer.packed_matmul()
    else:
        return None
    return Operands(weight, bias, None, None, LayerOptions(matmul, (_observer(layer),)))


def _linear_weights(layer: nn.Module) -> LinearWeights:
    """Return the operands of an `nn.Linear` or a transposed `Conv1D`, or this rank's part of them if it is split."""
    if (split := split_linear(layer)) is not None:
        return split.weights()
    weight = _parameter(layer, "weight")
    is_transposed = type(layer).__name__ == "Conv1D" and is_plain(weight)
    return LinearWeights(weight.t() if is_transposed else weight, _parameter(layer, "bias"))


def _parameter(module: nn.Module, name: str) -> Any:
    """Return `getattr(module, name)`. An attribute, such as an upcast copy, shadows the registered parameter."""
    table = parameter_table(module)
    return table[name] if name in table and name not in module.__dict__ else getattr(module, name)


def _observer(module: nn.Module) -> Observer | None:
    return getattr(get_wrapper(module, Slot.PRECISION), "observer", None) if "forward" in module.__dict__ else None


class _FusedLinear(torch.autograd.Function):
    """Implements `fused_linear`. `tensors` holds all weights, then all biases, LoRA A and LoRA B matrices."""

    @staticmethod
    def forward(ctx: Any, settings: Any, x: Tensor, up: Tensor | None, *tensors: Any) -> tuple[Tensor, ...]:
        """Return the layers' outputs in the dtype of autocast, or else of `x`."""
        options, activation, compiled = ctx.settings = settings
        count, device = len(options), x.device.type
        weights, biases = tensors[:count], tensors[count : 2 * count]
        a, b = tensors[2 * count : 3 * count], tensors[3 * count :]
        dtype = ctx.dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else x.dtype
        shape = ctx.shape = x.shape
        x, up = _cast(x.flatten(0, -2), dtype), None if up is None else _cast(up.flatten(0, -2), dtype)
        groups = ctx.groups = _adapter_groups(options, a)
        saved: list[Tensor | None] = []
        uses_numba = ctx.uses_numba = _numba_supports(x, (up, *a, *b))
        with without_autocast(device):
            gated_product = kernels.gated_product if uses_numba else maybe_compiled(_gated_product, compiled)
            inputs = x if up is None else gated_product(x, up, activation)
            adds_in_matmul = ctx.adds_in_matmul = uses_numba and _can_add_in_matmul(options, groups)
            layers = zip(weights, biases, options, strict=True)
            outputs = [] if adds_in_matmul else [_project(inputs, *layer) for layer in layers]
            for group in groups:
                scale, dropout = options[group[0]].scale, options[group[0]].dropout
                dropped, mask = apply_dropout(inputs, dropout) if dropout else (inputs, None)
                joined_a = _cast(_join([a[index] for index in group], 0), dtype)
                low_rank = _a_forward(dropped, joined_a, uses_numba)
                for index, part in zip(group, _split(low_rank, len(group), 1), strict=True):
                    if adds_in_matmul:
                        addends = Addends((part, _cast(b[index], dtype).t() * scale))
                        output = options[index].matmul.forward_adding(inputs, addends)
                        outputs.append(output if biases[index] is None else output.add_(biases[index]))
                    elif is_saving_outputs():
                        outputs[index] = outputs[index].addmm(part, _cast(b[index], dtype).t(), alpha=scale)
                    else:
                        outputs[index].addmm_(part, _cast(b[index], dtype).t(), alpha=scale)
                saved += low_rank, mask
        ctx.has_input = up is not None or bool(groups) or any(ctx.needs_input_grad[3 : 3 + count])
        ctx.save_for_backward(x if ctx.has_input else None, up, *weights, *a, *b, *saved)
        # Autograd forbids modifying a function's output in place if it knows that it is a view.
        return tuple(each.view(*shape[:-1], each.shape[1]).detach() for each in outputs)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of `x`, `up`, the weights, the biases and the adapters."""
        (options, activation, compiled), dtype, count = ctx.settings, ctx.dtype, len(gradients)
        x, up, *saved = ctx.saved_tensors
        weights, a, b = saved[:count], saved[count : 2 * count], saved[2 * count : 3 * count]
        low_ranks, masks = saved[3 * count :: 2], saved[3 * count + 1 :: 2]
        # A zero-bubble pipeline asks for the gradients of the inputs and of the weights in separate passes.
        _, needs_x, needs_up, *needed = needed_gradients(ctx)
        rows = [each.flatten(0, -2) for each in gradients]
        unset: list[Any] = [None] * count
        grad_weights, grad_biases, grad_a, grad_b = unset[:], unset[:], unset[:], unset[:]
        grad_up, grad_low_ranks = None, []
        with without_autocast(rows[0].device.type):
            needs_input = needs_x or needs_up
            grad_x = _input_gradient(rows, weights, options) if needs_input and not ctx.adds_in_matmul else None
            for group, low_rank, mask in zip(ctx.groups, low_ranks, masks, strict=True):
                parts = []
                for index, part in zip(group, _split(low_rank, len(group), 1), strict=True):
                    grad_part, grad_b[index] = _b_backward(rows[index], part, b[index], options[index], ctx.uses_numba)
                    parts.append(grad_part)
                grad_low_ranks.append(_join(parts, 1))
                if needs_input and ctx.adds_in_matmul:
                    for index, part in zip(group, parts, strict=True):
                        addends = Addends((part, _cast(a[index], dtype)), grad_x)
                        grad_x = options[index].matmul.backward_adding(rows[index], addends)
                elif grad_x is not None:
                    operands = grad_low_ranks[-1], _cast(_join([a[index] for index in group], 0), dtype)
                    grad_x = grad_x.addmm_(*operands) if mask is None else grad_x.addcmul_(torch.mm(*operands), mask)
            if up is not None and grad_x is not None:
                gate_backward = kernels.gate_backward if ctx.uses_numba else maybe_compiled(_gate_backward, compiled)
                x, grad_x, grad_up = gate_backward(grad_x, x, up, activation)
            elif up is not None:
                x = _gated_product(x, up, activation)
            for index, gradient in enumerate(rows):
                if ctx.has_input and (observe := options[index].observers[0]):
                    observe(x, weights[index], gradient)
                grad_weights[index] = torch.mm(gradient.t(), x) if needed[index] else None
                grad_biases[index] = gradient.sum(0) if needed[count + index] else None
            for group, mask, grad_low_rank in zip(ctx.groups, masks, grad_low_ranks, strict=True):
                kept = x if mask is None else x * mask
                grad_joined = _a_gradient(grad_low_rank, kept, ctx.uses_numba)
                grad_a[group.start : group.stop] = _split(grad_joined, len(group), 0)
                for position, index in enumerate(group):
                    if observe := options[index].observers[1]:
                        observe(kept, a[index], _split(grad_low_rank, len(group), 1)[position])
        grad_x = grad_x.view(ctx.shape) if needs_x and grad_x is not None else None
        grad_up = grad_up.view(ctx.shape) if needs_up and grad_up is not None else None
        return None, grad_x, grad_up, *grad_weights, *grad_biases, *grad_a, *grad_b


def _adapter_groups(options: Sequence[LayerOptions], a: Sequence[Tensor | None]) -> list[range]:
    """Return the index ranges of layers whose LoRA A matrices can be stacked. Dropout prevents stacking."""
    alone = [range(index, index + 1) for index, each in enumerate(a) if each is not None]
    if len(alone) < max(2, len(a)):
        return alone
    kinds = {(each.shape, own.scale, own.dropout) for each, own in zip(a, options, strict=True) if each is not None}
    return [range(len(a))] if len(kinds) == 1 and not options[0].dropout else alone


def _numba_supports(x: Tensor, others: Sequence[Tensor | None]) -> bool:
    is_supported = x.shape[1] >= kernels.MIN_WIDTH and kernels.supports(x)
    return is_supported and all(each is None or kernels.can_read(each) for each in others)


def _can_add_in_matmul(options: Sequence[LayerOptions], groups: Sequence[range]) -> bool:
    """Return whether every layer has an adapter without dropout, and a frozen matmul that can add its result."""
    if is_saving_outputs():
        return False
    has_adapters = sum(map(len, groups)) == len(options)
    return has_adapters and all(hasattr(each.matmul, "forward_adding") and not each.dropout for each in options)


def _project(x: Tensor, weight: Tensor, bias: Tensor | None, options: LayerOptions) -> Tensor:
    if options.matmul is None:
        return linear(x, _cast(weight, x.dtype), None if bias is None else _cast(bias, x.dtype))
    output = options.matmul.forward(x)
    if bias is None:
        return output
    return (output.clone() if is_saving_outputs() else output).add_(bias)


def _input_gradient(gradients: Sequence[Tensor], weights: Sequence[Tensor], options: Sequence[LayerOptions]) -> Tensor:
    """Return the sum of `gradient @ weight` over the layers."""
    total: Any = None
    for gradient, weight, own in zip(gradients, weights, options, strict=True):
        if own.matmul is not None:
            total = own.matmul.backward(gradient) if total is None else total.add_(own.matmul.backward(gradient))
        else:
            multiply = torch.mm if total is None else total.addmm_
            total = multiply(gradient, _cast(weight, gradient.dtype))
    return total


def _a_forward(x: Tensor, a: Tensor, uses_numba: bool) -> Tensor:
    if uses_numba and kernels.supports_rank(len(a)):
        return kernels.low_rank_products(x, weight=a.t())[0]
    return linear(x, a)


def _a_gradient(grad_low_rank: Tensor, x: Tensor, uses_numba: bool) -> Tensor:
    if uses_numba and kernels.supports_rank(grad_low_rank.shape[1]):
        return kernels.low_rank_products(x, factor=grad_low_rank)[1]
    return torch.mm(grad_low_rank.t(), x)


def _b_backward(
    gradient: Tensor, low_rank: Tensor, b: Tensor, options: LayerOptions, uses_numba: bool
) -> tuple[Tensor, Tensor]:
    """Backpropagate through LoRA's B matrix. Return the gradients of `low_rank` (with dropout's scale) and of B."""
    if observe := options.observers[2]:
        observe(low_rank, b, gradient)
    b, scale = _cast(b, gradient.dtype), options.scale
    factor = scale / (1 - options.dropout)
    if uses_numba and kernels.supports_rank(b.shape[1]) and kernels.supports(gradient):
        grad_low_rank, grad_b = kernels.low_rank_products(gradient, b, low_rank)
        return grad_low_rank.mul_(factor), grad_b.mul_(scale).t().contiguous()
    if gradient.device.type in SLOW_TRANSPOSE_DEVICES:
        return torch.mm(gradient, b).mul_(factor), torch.mm(low_rank.t(), gradient).mul_(scale).t().contiguous()
    return (  # With a beta of 0, the first argument gives only the shape.
        torch.addmm(low_rank, gradient, b, beta=0, alpha=factor),
        torch.addmm(b, gradient.t(), low_rank, beta=0, alpha=scale),
    )


def _cast(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    return tensor if tensor.dtype is dtype else tensor.to(dtype=dtype)


def _join(tensors: list[Tensor], dim: int) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(tensors, dim)


def _split(tensor: Tensor, count: int, dim: int) -> Sequence[Tensor]:
    return (tensor,) if count == 1 else tensor.chunk(count, dim)


def _gated_product(gate: Tensor, up: Tensor, activation: str) -> Tensor:
    return _activate(gate, activation).mul_(up)


def _gate_backward(gradient: Tensor, gate: Tensor, up: Tensor, activation: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return `activation(gate) * up`, and the gradients of `gate` and `up`. `gradient` is overwritten."""
    active = _activate(gate, activation)
    grad_up = gradient * active
    if activation == "silu":
        grad_gate = torch.ops.aten.silu_backward(gradient.mul_(up), gate)
    else:
        grad_gate = torch.ops.aten.gelu_backward(gradient.mul_(up), gate, approximate="tanh")
    return active.mul_(up), grad_gate, grad_up


def _activate(gate: Tensor, activation: str) -> Tensor:
    return silu(gate) if activation == "silu" else gelu(gate, approximate="tanh")
