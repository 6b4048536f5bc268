"""List the formats in which a device has fast matmuls, and their implementations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import nn

from trainingkit.core.errors import ConfigError
from trainingkit.device import gpu_name, gpu_supports
from trainingkit.precision.formats import FORMATS
from trainingkit.precision.matmuls import (
    Autocast,
    FakeQuantized,
    LinearFn,
    TorchaoFloat8,
    fits_float8,
    is_faster_in_float8,
)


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


def available_formats(device: torch.device, usual: str, *, emulate: bool, fp8: bool = False) -> list[FormatOption]:
    """Return the formats available to layers, cheapest first.

    Args:
        usual: The model's default format, in which all layers start.
        emulate: Whether to offer unsupported formats through fake quantization.
        fp8: Whether the user enabled fp8.

    Raises:
        ConfigError: If fp8 is enabled and torchao is not installed.
    """
    found = [FormatOption(usual)] if usual == "fp32" else [FormatOption(usual), FormatOption("fp32")]
    if emulate:
        missing = [name for name in FORMATS if name not in ("fp16", "fp32", usual)]
        return [*(FormatOption(name, FakeQuantized(FORMATS[name])) for name in missing), *found]
    if device.type != "cuda":
        return found
    if fp8 and usual == "bf16" and gpu_supports(device, torch.float8_e4m3fn):
        return [FormatOption("fp8", TorchaoFloat8(), is_faster_in_float8), *found]
    if usual == "fp32" and gpu_supports(device, torch.float16):
        return [FormatOption("fp16", Autocast(device.type, torch.float16)), *found]
    return found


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
