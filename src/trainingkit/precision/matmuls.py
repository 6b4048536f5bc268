"""Low-precision formats for a linear layer's matmuls, their implementations, and which of them a device offers.

The matmuls are `output = x w^T`, `dx = g w` and `dw = g^T x`.

- `Autocast` uses PyTorch's autocast, for fp16 and bf16.
- `FakeQuantized` emulates a format on any device, to test its effect on a model. It gives no speedup.
- `TorchaoFloat8` uses fp8 matmuls on GPUs that support them.

fp8 is e4m3, with 4 exponent bits and 3 mantissa bits. Its range is 2^-9 to 448, so each tensor is scaled by a power of
two to fit. All three operands use e4m3, as in DeepSeek-V3 (2024). The usual choice for gradients, e5m2, has one
mantissa bit less, and a gradient with its own scale rarely needs the extra range.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn.functional import linear

from trainingkit.compat.dynamo import eager_on_failure, raised_recompile_limit
from trainingkit.compat.modules import parameter_table
from trainingkit.core.errors import ConfigError
from trainingkit.device import gpu_name, gpu_supports
from trainingkit.models.split_linear import local_features, local_weights, split_linear

MAX_GRAPHS = 128
LinearFn = Callable[[nn.Module, torch.Tensor], torch.Tensor]
"""Called as `product(layer, x)`; returns the layer's output."""


@dataclass(frozen=True)
class Format:
    """A floating-point format.

    Args:
        bits: Bits per value.
        scaled: Whether the format needs a per-tensor scale.
    """

    name: str
    dtype: torch.dtype
    bits: int
    scaled: bool = False

    def scale(self, largest: float) -> float:
        """Return the largest power-of-two scale at which `largest` still fits the format."""
        if not self.scaled or largest == 0.0:
            return 1.0
        if not math.isfinite(largest):
            return 0.0  # as on a GPU, NaN or Inf spoils the whole tensor and the step is skipped
        mantissa, exponent = math.frexp(largest)
        max_mantissa, max_exponent = math.frexp(torch.finfo(self.dtype).max)
        return math.ldexp(1.0, min(126, max_exponent - exponent - (mantissa > max_mantissa)))


FORMATS = {
    each.name: each
    for each in (
        Format("fp8", torch.float8_e4m3fn, 8, scaled=True),
        Format("fp16", torch.float16, 16),
        Format("bf16", torch.bfloat16, 16),
        Format("fp32", torch.float32, 32),
    )
}


def fake_quantize(values: torch.Tensor, scale: float | torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Round `values * scale` to `dtype` and return the result in fp32.

    Ties round to even, as in a cast. Overflow gives Inf in fp16 and bf16, and saturates in fp8.
    """
    scaled = values.float() * scale
    if dtype == torch.float32:
        return scaled
    if dtype.itemsize > 1:
        return scaled.to(dtype).float()
    info = torch.finfo(dtype)
    mantissa_bits = round(-math.log2(info.eps))
    min_exponent = math.frexp(info.tiny)[1] - 1 + 127
    scaled.clamp_(-info.max, info.max)
    # Adding and subtracting a suitably large number rounds away the unwanted mantissa bits.
    offset = scaled.view(torch.int32).bitwise_and(0x7F800000).clamp_(min=min_exponent << 23)
    offset = offset.add_((23 - mantissa_bits << 23) + (1 << 22)).view(torch.float32)
    return scaled.add_(offset).sub_(offset)


@dataclass(frozen=True)
class Autocast:
    """Runs one layer under autocast, and casts its output back to the dtype of its input."""

    device: str
    dtype: torch.dtype

    def __call__(self, layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
        """Compute the layer's output."""
        with torch.autocast(self.device, dtype=self.dtype):
            if (split := split_linear(layer)) is not None:
                return linear(x, *split.weights()).to(x.dtype)
            stored = parameter_table(layer)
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
        weight, bias = local_weights(layer)
        with torch.autocast(x.device.type, enabled=False):
            output: Any = _FakeQuantizedLinear.apply(x, weight, self.format)
            output = output.to(x.dtype)
            return output if bias is None else output + bias.to(x.dtype)


class _FakeQuantizedLinear(torch.autograd.Function):
    """Maps x [..., K] and w [M, K] to an output [..., M], without a bias."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, w: torch.Tensor, kind: Format) -> torch.Tensor:
        x, x_scale = _quantize_operand(x, kind.name)
        w, w_scale = _quantize_operand(w, kind.name)
        ctx.save_for_backward(x, w, x_scale, w_scale)
        ctx.format_name = kind.name
        return linear(x, w) * _inverse_scale(x_scale, w_scale)  # not in place: selective checkpointing saves the matmul

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, torch.Tensor | None, None]:
        x, w, x_scale, w_scale = ctx.saved_tensors
        g, scale = _quantize_operand(gradients[0], ctx.format_name)
        dx = dw = None
        if ctx.needs_input_grad[0]:
            dx = (g @ w).mul_(_inverse_scale(scale, w_scale))
        if ctx.needs_input_grad[1]:
            dw = (g.flatten(0, -2).t() @ x.flatten(0, -2)).mul_(_inverse_scale(scale, x_scale))
        return dx, dw, None


def fits_float8(layer: nn.Linear) -> bool:
    """Return whether this rank's part of the layer has the alignment that fp8 matmuls require."""
    return all(features % 16 == 0 for features in local_features(layer))


def is_faster_in_float8(layer: nn.Linear) -> bool:
    """Return whether fp8 is faster than bf16 for this layer, according to torchao's H100 measurements."""
    outputs, inputs = local_features(layer)
    return fits_float8(layer) and (inputs > 4096 or outputs > 1024)


@torch.library.custom_op("trainingkit::quantize_operand", mutates_args=())
def _quantize_operand(values: torch.Tensor, format_name: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the scaled, rounded values and the scale. As an operator, it is not optimized away in compiled code."""
    kind = FORMATS[format_name]
    scale = kind.scale(abs_max(values)) if kind.scaled else 1.0
    return fake_quantize(values, scale, kind.dtype).contiguous(), values.new_full((), scale, dtype=torch.float64)


@_quantize_operand.register_fake
def _quantized_shapes(values: torch.Tensor, _format_name: str) -> tuple[torch.Tensor, torch.Tensor]:  # pyright: ignore[reportUnusedFunction]
    return values.new_empty(values.shape, dtype=torch.float32), values.new_empty((), dtype=torch.float64)


def _inverse_scale(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    """Return the factor that removes both operand scales from a matmul result. A scale of zero makes that NaN."""
    return (first * second).reciprocal().float()


def abs_max(values: torch.Tensor) -> float:
    """Return the absolute maximum, or NaN if any value is NaN."""
    if values.numel() == 0:
        return 0.0
    minimum, maximum = torch.aminmax(values.detach())
    return max(-float(minimum), float(maximum))


def shared_graph_limit() -> AbstractContextManager[Any]:
    """Raise Dynamo's limit of 8 graphs per function, after which it silently runs eagerly.

    All layers share one `forward`, which needs a graph for each weight shape, gradient mode and kind of batch.
    """
    return raised_recompile_limit(MAX_GRAPHS)


class TorchaoFloat8:
    """Runs linear layers with torchao's tensorwise float8 training, without replacing their parameters.

    torchao's casts are slow unless they are compiled, so a layer outside a compiled block is compiled by itself. This
    has not been tested on a GPU yet.

    Args:
        emulate: Whether to use torchao's emulation, which works on any device.

    Raises:
        ConfigError: If torchao is not installed.
    """

    def __init__(self, *, emulate: bool = False) -> None:
        try:
            from torchao.float8 import CastConfig, Float8LinearConfig  # pyright: ignore[reportMissingImports]
        except ImportError as error:
            raise ConfigError(
                "fp8 on a GPU requires torchao.",
                field="precision.compute",
                found="no torchao",
                expected="an installed torchao",
                next_step="Run: pip install torchao, or set precision.compute = 'bf16'.",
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

    def __call__(self, layer: nn.Module, x: torch.Tensor) -> torch.Tensor:
        """Compute the layer's output."""
        weight, bias = local_weights(layer)
        if self._config.emulate or torch.compiler.is_compiling():
            return _float8_linear(x, weight, bias, self._config)
        with shared_graph_limit(), eager_on_failure():
            return _compiled_float8_linear()(x, weight, bias, self._config)


def _float8_linear(x: torch.Tensor, weight: Any, bias: Any, config: Any) -> torch.Tensor:
    """Compute what torchao's `Float8Linear` does. A compiled graph cannot lend that module another layer's weight."""
    from torchao.float8 import LinearMMConfig, ScaledMMConfig  # pyright: ignore[reportMissingImports]
    from torchao.float8.float8_linear import matmul_with_hp_or_float8_args  # pyright: ignore[reportMissingImports]

    gemms = config.gemm_config_output, config.gemm_config_grad_input, config.gemm_config_grad_weight
    matmuls = [ScaledMMConfig(config.emulate, gemm.use_fast_accum, False, config.pad_inner_dim) for gemm in gemms]
    if torch.is_autocast_enabled(x.device.type):
        x = x.to(torch.get_autocast_dtype(x.device.type))
    output: Any = matmul_with_hp_or_float8_args.apply(x, weight.t(), LinearMMConfig(*matmuls), config)
    return output if bias is None else output + bias.to(output.dtype)


@functools.cache
def _compiled_float8_linear() -> Callable[..., torch.Tensor]:
    return torch.compile(_float8_linear)


@dataclass(frozen=True)
class FormatOption:
    """A format that layers can use, with its implementation.

    Args:
        product: The implementation of a linear layer, or None to follow the surrounding autocast context.
        is_faster: Returns whether the format speeds up a given layer.
    """

    format: str
    product: LinearFn | None = None
    is_faster: Callable[[nn.Linear], bool] = lambda _: True


def available_formats(device: torch.device, default: str, *, emulate: bool, fp8: bool = False) -> list[FormatOption]:
    """Return the formats available to layers, cheapest first.

    Args:
        default: The model's default format, in which all layers start.
        emulate: Whether to offer unsupported formats through fake quantization.
        fp8: Whether the user enabled fp8.

    Raises:
        ConfigError: If fp8 is enabled and torchao is not installed.
    """
    options = [FormatOption(default)] if default == "fp32" else [FormatOption(default), FormatOption("fp32")]
    if emulate:
        missing = [name for name in FORMATS if name not in ("fp16", "fp32", default)]
        return [*(FormatOption(name, FakeQuantized(FORMATS[name])) for name in missing), *options]
    if device.type != "cuda":
        return options
    if fp8 and default == "bf16" and gpu_supports(device, torch.float8_e4m3fn):
        return [FormatOption("fp8", TorchaoFloat8(), is_faster_in_float8), *options]
    if default == "fp32" and gpu_supports(device, torch.float16):
        return [FormatOption("fp16", Autocast(device.type, torch.float16)), *options]
    return options


def fp8_option(device: torch.device, *, emulate: bool) -> FormatOption:
    """Return the implementation for `compute = "fp8"`.

    Raises:
        ConfigError: If the device does not support fp8.
    """
    if emulate:
        return FormatOption("fp8", FakeQuantized(FORMATS["fp8"]))
    check_fp8(device)
    return FormatOption("fp8", TorchaoFloat8(), fits_float8)


def check_fp8(device: torch.device) -> None:
    """Raise ConfigError if the device does not support fp8 matmuls."""
    if gpu_supports(device, torch.float8_e4m3fn):
        return
    raise ConfigError(
        "This device does not support fp8 matmuls.",
        field="precision.compute",
        found="'fp8'" + (f" on {gpu_name(device)}" if device.type == "cuda" else " on a CPU"),
        expected="a GPU with fp8, such as an H100 or an L4",
        next_step="Use 'auto' or 'bf16'. To test the effect of fp8 on a model, add precision.emulate = true.",
    )
