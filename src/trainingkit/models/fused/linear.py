"""The fused LoRA layer and the fused gated MLP (Shazeer, "GLU Variants Improve Transformer", 2020).

For x [tokens, in], a LoRA layer computes y = x W^T + s (x A^T) B^T. Here the adapter's matmuls accumulate into y and
into the gradient of x, which saves two passes over each and their temporary tensors.

A gated MLP computes down(act(gate(x)) * up(x)). Here backward recomputes the activation and the product, so two tensors
of shape [tokens, intermediate] are saved instead of four.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn.functional import gelu, linear, silu

from trainingkit.compat.modules import forward_pre_hooks, has_output_hooks
from trainingkit.models.forward_wrappers import Forward, Slot, wrapped_slots
from trainingkit.models.fused.fusion import Fusion, forward_code, group_modules, is_plain, maybe_compiled

LORA, GATED_MLP = "LoRA", "gated MLP"
ACTIVATIONS = {"SiLU": "silu", "SiLUActivation": "silu", "GELUTanh": "gelu", "NewGELUActivation": "gelu"}
"""The activation of a gated MLP, by class name. "gelu" is the tanh approximation."""
MLP_NAMES = frozenset(("gate_proj", "up_proj", "down_proj", "act_fn"))


class _Operands(NamedTuple):
    """The weight [out, in] and bias of a linear layer, and its adapter if it has one."""

    weight: Tensor
    bias: Tensor | None
    a: Tensor | None = None
    b: Tensor | None = None
    scale: float = 0.0


def find_lora_layers(model: nn.Module) -> list[Fusion]:
    """Return the plain LoRA layers. Those with dropout, DoRA or a 4-bit base keep peft's code."""
    layers = [module for module in model.modules() if hasattr(module, "lora_A") and _operands(module) is not None]
    return [
        Fusion(LORA, group, _lora_forward, group[0].in_features, can_compile=False) for group in group_modules(layers)
    ]


def find_gated_mlps(model: nn.Module) -> list[Fusion]:
    """Return the MLPs whose forward uses nothing but three projections and a known activation."""
    mlps: list[Any] = [module for module in model.modules() if set(forward_code(module).co_names) == MLP_NAMES]
    mlps = [mlp for mlp in mlps if type(mlp.act_fn).__name__ in ACTIVATIONS and _operands(mlp.down_proj) is not None]
    groups = group_modules(mlps, lambda mlp: (type(mlp), type(mlp.act_fn)))
    return [Fusion(GATED_MLP, group, _mlp_forward, group[0].gate_proj.in_features) for group in groups]


def _lora_forward(layer: Any, _compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    operands = _operands(layer) if len(args) == 1 and not kwargs else None
    if operands is None:
        return forward(*args, **kwargs)
    return _FusedLinear.apply(args[0], None, *operands, None, False)


def _mlp_forward(mlp: Any, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    is_covered = len(args) == 1 and not kwargs and _is_unobserved(mlp.down_proj) and _is_unobserved(mlp.act_fn)
    operands = _operands(mlp.down_proj) if is_covered else None
    if operands is None:
        return forward(*args, **kwargs)
    activation = ACTIVATIONS[type(mlp.act_fn).__name__]
    return _FusedLinear.apply(mlp.gate_proj(*args), mlp.up_proj(*args), *operands, activation, compiled)


def _operands(layer: Any) -> _Operands | None:
    """Return the operands of a linear or LoRA layer, or None if it currently does more than its matmuls."""
    if not hasattr(layer, "lora_A"):
        is_transposed = type(layer).__name__ == "Conv1D"
        if not ((type(layer) is nn.Linear or is_transposed) and is_plain(layer.weight)):
            return None
        return _Operands(layer.weight.t() if is_transposed else layer.weight, layer.bias)
    if type(layer).__name__ != "Linear" or layer.disable_adapters or layer.merged or layer.lora_variant:
        return None
    if len(layer.lora_A) != 1 or list(layer.lora_A) != layer.active_adapters:
        return None
    name = layer.active_adapters[0]
    a, b = layer.lora_A[name], layer.lora_B[name]
    base = _operands(layer.base_layer) if all(map(_is_unobserved, (layer.base_layer, a, b))) else None
    if base is None or not isinstance(layer.lora_dropout[name], nn.Identity) or b.bias is not None:
        return None
    return base._replace(a=a.weight, b=b.weight, scale=layer.scaling[name]) if is_plain(a.weight) else None


def _is_unobserved(module: nn.Module) -> bool:
    """Return whether nothing depends on the module being called, such as a hook or a per-layer precision."""
    has_hooks = has_output_hooks(module) or forward_pre_hooks(module)
    return not has_hooks and wrapped_slots(module) <= {Slot.FUSED_KERNEL}


def _gate(gate: Tensor, up: Tensor, activation: str) -> Tensor:
    return _activate(gate, activation).mul_(up)


def _gate_backward(gradient: Tensor, gate: Tensor, up: Tensor, activation: str) -> tuple[Tensor, Tensor, Tensor]:
    """Return the product of forward and the gradients of `gate` and `up`. `gradient` is overwritten."""
    active = _activate(gate, activation)
    grad_up = gradient * active
    if activation == "silu":
        grad_gate = torch.ops.aten.silu_backward(gradient.mul_(up), gate)
    else:
        grad_gate = torch.ops.aten.gelu_backward(gradient.mul_(up), gate, approximate="tanh")
    return active.mul_(up), grad_gate, grad_up


def _activate(gate: Tensor, activation: str) -> Tensor:
    return silu(gate) if activation == "silu" else gelu(gate, approximate="tanh")


class _FusedLinear(torch.autograd.Function):
    """A linear layer with an optional adapter. Its input is `x`, or `act(x) * up` if `up` is given.

    For x [tokens, in], a LoRA layer computes y = x W^T + s (x A^T) B^T. Here the adapter's matmuls accumulate into y
    and into the gradient of x, which saves two passes over each and their temporary tensors.

    A gated MLP (Shazeer, "GLU Variants Improve Transformer", 2020) computes down(act(gate(x)) * up(x)). Here backward
    recomputes the activation and the product, so two tensors of shape [tokens, intermediate] are saved instead of four.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, up: Tensor | None, *rest: Any) -> Tensor:
        """Return the layer's output in the dtype of autocast, or else of `x`."""
        weight, bias, a, b, ctx.scale, ctx.activation, ctx.compiled = rest
        device = x.device.type
        dtype = ctx.dtype = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else x.dtype
        ctx.shape = x.shape
        x, up, low = x.flatten(0, -2).to(dtype), None if up is None else up.flatten(0, -2).to(dtype), None
        with torch.autocast(device, enabled=False):
            inputs = x if up is None else maybe_compiled(_gate, ctx.compiled)(x, up, ctx.activation)
            output = inputs.new_empty((*ctx.shape[:-1], len(weight)))
            rows = output.view(-1, len(weight))
            if bias is None:
                torch.mm(inputs, weight.to(dtype).t(), out=rows)
            else:
                torch.addmm(bias.to(dtype), inputs, weight.to(dtype).t(), out=rows)
            if a is not None:
                low = linear(inputs, a.to(dtype))
                rows.addmm_(low, b.to(dtype).t(), alpha=ctx.scale)
        ctx.save_for_backward(x, up, weight, a, b, low)
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of `x`, `up`, the weight, the bias and the adapter."""
        x, up, weight, a, b, low = ctx.saved_tensors
        needs_x, needs_up, needs_weight, needs_bias, needs_a, needs_b = ctx.needs_input_grad[:6]
        gradient, grad_x, grad_up = gradients[0].flatten(0, -2), None, None
        with torch.autocast(x.device.type, enabled=False):
            grad_low: Any = None if a is None else (gradient @ b.to(ctx.dtype)).mul_(ctx.scale)
            if needs_x or up is not None:
                grad_x = gradient @ weight.to(ctx.dtype)
                if a is not None:
                    grad_x.addmm_(grad_low, a.to(ctx.dtype))
                if up is not None:
                    x, grad_x, grad_up = maybe_compiled(_gate_backward, ctx.compiled)(grad_x, x, up, ctx.activation)
            return (
                grad_x.view(ctx.shape) if needs_x and grad_x is not None else None,
                grad_up.view(ctx.shape) if needs_up and grad_up is not None else None,
                gradient.t() @ x if needs_weight else None,
                gradient.sum(0) if needs_bias else None,
                grad_low.t() @ x if needs_a else None,
                (low.t() @ gradient).mul_(ctx.scale).t().contiguous() if needs_b else None,
                *(None,) * 3,
            )
