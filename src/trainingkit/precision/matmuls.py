"""Low-precision implementations of a linear layer's matmuls: `output = x w^T`, `dx = g w` and `dw = g^T x`.

- `Autocast` uses PyTorch's autocast, for fp16 and bf16.
- `FakeQuantized` emulates a format on any device, to test its effect on a model. It gives no speedup.
- `TorchaoFloat8` uses fp8 matmuls on GPUs that support them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn.functional import linear

from trainingkit.core.errors import ConfigError
from trainingkit.precision.formats import Format, fake_quantize

MAX_GRAPHS = 128
LinearFn = Callable[[nn.Module, torch.Tensor], torch.Tensor]
"""Called as `product(layer, x)`; returns the layer's output."""


@dataclass(frozen=True)
class Autocast:
    """Runs one layer under autocast, and casts its output back to the dtype of its input."""

    device: str
    dtype: torch.dtype

    def __call__(self, layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
        """Compute the layer's output."""
        with torch.autocast(self.device, dtype=self.dtype):
            stored: Any = layer._parameters
            is_linear = issubclass(type(layer), nn.Linear)
            if is_linear and not any(each.requires_grad for each in layer.parameters()):
                output: Any = _FrozenLinear.apply(x.to(self.dtype), stored["weight"], stored["bias"])
                return output.to(x.dtype)
            return type(layer).forward(layer, x).to(x.dtype)


class _FrozenLinear(torch.autograd.Function):
    """Casts a frozen weight to the input's dtype in forward and again in backward, instead of saving the copy."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        ctx.save_for_backward(weight)
        return linear(x, weight.to(x.dtype), None if bias is None else bias.to(x.dtype))

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return gradients[0] @ ctx.saved_tensors[0].to(gradients[0].dtype), None, None


@dataclass(frozen=True)
class FakeQuantized:
    """Rounds all operands to a format and multiplies them in fp32 (fake quantization)."""

    format: Format

    def __call__(self, layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
        """Compute the layer's output."""
        assert isinstance(layer, nn.Linear)
        with torch.autocast(x.device.type, enabled=False):
            found: Any = _FakeQuantizedLinear.apply(x, layer.weight, self.format)
            found = found.to(x.dtype)
            return found if layer.bias is None else found + layer.bias.to(x.dtype)


class _FakeQuantizedLinear(torch.autograd.Function):
    """Maps x [..., K] and w [M, K] to an output [..., M], without a bias."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, w: torch.Tensor, kind: Format) -> torch.Tensor:
        x, x_scale = _operand(x, kind)
        w, w_scale = _operand(w, kind)
        ctx.save_for_backward(x, w)
        ctx.kind, ctx.scales = kind, (x_scale, w_scale)
        return linear(x, w) * _inverse_scale(x_scale, w_scale)  # not in place: selective checkpointing saves the matmul

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, torch.Tensor | None, None]:
        x, w = ctx.saved_tensors
        x_scale, w_scale = ctx.scales
        g, scale = _operand(gradients[0], ctx.kind)
        dx = dw = None
        if ctx.needs_input_grad[0]:
            dx = (g @ w).mul_(_inverse_scale(scale, w_scale))
        if ctx.needs_input_grad[1]:
            dw = (g.flatten(0, -2).t() @ x.flatten(0, -2)).mul_(_inverse_scale(scale, x_scale))
        return dx, dw, None


def fits_float8(layer: nn.Linear) -> bool:
    """Return whether the layer's dimensions meet the alignment that fp8 matmuls require."""
    return layer.in_features % 16 == layer.out_features % 16 == 0


def is_faster_in_float8(layer: nn.Linear) -> bool:
    """Return whether fp8 is faster than bf16 for this layer, according to torchao's H100 measurements."""
    return fits_float8(layer) and (layer.in_features > 4096 or layer.out_features > 1024)


def _operand(values: torch.Tensor, kind: Format) -> tuple[torch.Tensor, float]:
    scale = kind.scale(abs_max(values)) if kind.scaled else 1.0
    return fake_quantize(values, scale, kind.dtype), scale


def _inverse_scale(*scales: float) -> float:
    """Return the factor that removes both operand scales from a matmul result."""
    return 1.0 / (scales[0] * scales[1]) if all(scales) else float("nan")


def abs_max(values: torch.Tensor) -> float:
    """Return the absolute maximum, or NaN if any value is NaN."""
    if values.numel() == 0:
        return 0.0
    least, most = torch.aminmax(values.detach())
    return max(-float(least), float(most))


def shared_graph_limit() -> AbstractContextManager[Any]:
    """Raise Dynamo's limit of 8 graphs per function, after which it silently runs eagerly.

    All layers share one `forward`, which needs a graph for each weight shape, gradient mode and kind of batch.
    """
    return torch._dynamo.config.patch(recompile_limit=max(MAX_GRAPHS, torch._dynamo.config.recompile_limit))


class TorchaoFloat8:
    """Runs linear layers with torchao's tensorwise float8 training, without replacing their parameters.

    Each layer is compiled, because torchao's casts are slow otherwise. This has not been tested on a GPU yet.

    Args:
        emulate: Whether to use torchao's emulation, which works on any device.

    Raises:
        ConfigError: If torchao is not installed.
    """

    def __init__(self, *, emulate: bool = False) -> None:
        try:
            from torchao.float8 import (  # pyright: ignore[reportMissingImports]
                CastConfig,
                Float8LinearConfig,
                convert_to_float8_training,
            )
        except ImportError as error:
            raise ConfigError(
                "fp8 on a GPU requires torchao.",
                field="precision.compute",
                found="no torchao",
                expected="an installed torchao",
                next_step="pip install 'trainingkit[float8]', or set precision.compute = 'bf16'.",
            ) from error
        e4m3 = CastConfig(target_dtype=torch.float8_e4m3fn)
        self._config = Float8LinearConfig(
            cast_config_input=e4m3,
            cast_config_weight=e4m3,
            cast_config_grad_output=e4m3,
            round_scales_to_power_of_2=True,
            pad_inner_dim=True,
            emulate=emulate,
        )
        self._convert = convert_to_float8_training
        self._compiled = not emulate
        self._float8_layers: dict[nn.Module, nn.Module] = {}

    def __call__(self, layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
        """Compute the layer's output."""
        float8_layer: Any = self._float8_layers.get(layer)
        if float8_layer is None:
            assert isinstance(layer, nn.Linear)
            plain = nn.Linear(layer.in_features, layer.out_features, bias=False, device="meta")
            float8_layer = self._float8_layers[layer] = self._convert(plain, config=self._config)
            if self._compiled:
                float8_layer.compile()
        # FSDP swaps the parameters in each forward pass.
        float8_layer.weight, float8_layer.bias = layer.weight, layer.bias
        with shared_graph_limit():
            return float8_layer(x)
