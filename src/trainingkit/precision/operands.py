"""Estimate the rounding error of a format on a layer's matmul operands, from a sample of one micro-batch.

The operands are the input x, the weight w and the output gradient g. For each, a `SAMPLE` x `SAMPLE` grid of values is
kept, along with the absolute maximum that determines the scale. Samples are moved to the host, so a measured step needs
no more GPU memory than any other. After the step, all layers are evaluated there in one batch:

    underflow  Fraction of values that underflow to zero.
    overflow   Fraction of values that overflow, or were already NaN or Inf.
    snr_db     Signal-to-noise ratio of the median channel. A whole-tensor ratio would hide the case in which one
               outlier sets the scale and all other values become noise.
    gain       Norm of the weight gradient g^T x divided by the norm of its error. Below sqrt(3), low-precision
               training stops making progress (B. Chmiel et al., "FP4 All the Way", 2025).

Each statistic is that of the worst operand on the worst rank.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import NamedTuple

import torch
from torch import nn

from trainingkit.compat.tensors import local_tensor
from trainingkit.device import synchronize
from trainingkit.models.deferred import stored_values
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.precision.matmuls import Format, fake_quantize

SAMPLE = 64


class RoundingStats(NamedTuple):
    """Rounding error statistics of one layer in one format. Larger is worse, so a max reduction combines them."""

    noise_db: float
    underflow: float
    overflow: float
    negative_gain: float

    @property
    def snr_db(self) -> float:
        """Signal-to-noise ratio of the worst operand, in dB."""
        return -self.noise_db

    @property
    def gain(self) -> float:
        """Norm of the weight gradient divided by the norm of its rounding error."""
        return -self.negative_gain

    @property
    def is_measured(self) -> bool:
        """Whether the layer ran."""
        return self.noise_db != -math.inf


UNKNOWN = RoundingStats(*[-math.inf] * len(RoundingStats._fields))
"""The statistics of a layer that did not run."""


@dataclass
class LayerCall:
    """Sampled operands (x, w and g) of one call of a layer, and their absolute maxima."""

    samples: dict[str, torch.Tensor] = field(default_factory=dict)
    largest: dict[str, torch.Tensor] = field(default_factory=dict)


class OperandSamples:
    """Collects samples of the layers' operands during one micro-batch."""

    def __init__(self) -> None:
        self._calls: dict[nn.Module, list[LayerCall]] = {}
        self._devices: set[torch.device] = set()

    def watch(self, layer: nn.Module, x: torch.Tensor, output: torch.Tensor) -> None:
        """Sample a layer's input and weight now, and its output gradient during the backward pass."""
        if not output.requires_grad:
            return
        call = LayerCall()
        self.add(call, "x", x)
        if isinstance(layer, QuantizedLinear):
            self.add(call, "w", layer.dequantize())
        elif isinstance(layer.weight, torch.Tensor):
            self.add(call, "w", stored_values(local_tensor(layer.weight)))
        output.register_hook(partial(self._complete, layer, call))

    def observe(self, layer: nn.Module, x: torch.Tensor, weight: torch.Tensor, gradient: torch.Tensor) -> None:
        """Sample all operands of a layer, which the backward pass of a fused kernel has at hand."""
        call = LayerCall()
        self.add(call, "x", x)
        self.add(call, "w", stored_values(weight))
        self._complete(layer, call, gradient)

    def _complete(self, layer: nn.Module, call: LayerCall, gradient: torch.Tensor) -> None:
        """Record a layer call when its gradient arrives, so that activation checkpointing does not record it twice."""
        self.add(call, "g", gradient)
        self._calls.setdefault(layer, []).append(call)

    def add(self, call: LayerCall, name: str, values: torch.Tensor) -> None:
        """Take the sample of an operand: "x", "w" or "g"."""
        rows = values.detach().flatten(0, -2) if values.dim() > 1 else values.detach()[None]
        if rows.numel() == 0:
            return
        indices = (_sample_indices(size, rows.device) for size in rows.shape)
        sample = rows[torch.meshgrid(*indices, indexing="ij")]
        minimum, maximum = torch.aminmax(rows)
        call.samples[name] = sample.float().to("cpu", non_blocking=True)
        call.largest[name] = torch.maximum(-minimum, maximum).float().to("cpu", non_blocking=True)
        self._devices.add(rows.device)

    @torch.no_grad()
    def rounding_stats(self, layers: Sequence[nn.Module], formats: Iterable[Format]) -> list[list[RoundingStats]]:
        """Return the rounding statistics of each layer in each format."""
        calls = [(number, call) for number, layer in enumerate(layers) for call in self._calls.get(layer, ())]
        calls = [(number, call) for number, call in calls if len(call.samples) == 3]
        by_layer: list[list[RoundingStats]] = [[] for _ in layers]
        if not calls:
            return [[UNKNOWN for _ in formats] for _ in layers]
        for device in self._devices:
            synchronize(device)
        operands = {name: torch.stack([call.samples[name] for _, call in calls]) for name in ("x", "w", "g")}
        largest = {name: torch.stack([call.largest[name] for _, call in calls]) for name in operands}
        for kind in formats:
            worst = [UNKNOWN] * len(layers)
            rows = _rounding_stats(operands, largest, kind).tolist()
            for (number, _), row in zip(calls, rows, strict=True):
                worst[number] = RoundingStats(*map(max, worst[number], row, strict=False))
            for each, stats in zip(by_layer, worst, strict=True):
                each.append(stats)
        return by_layer


def _rounding_stats(operands: dict[str, torch.Tensor], largest: dict[str, torch.Tensor], kind: Format) -> torch.Tensor:
    """Return the `RoundingStats` of each call as a tensor of shape [calls, 4].

    Args:
        operands: [calls, SAMPLE, SAMPLE] each.
        largest: [calls] each.
    """
    stats: list[torch.Tensor] = []
    quantized: dict[str, torch.Tensor] = {}
    operands = {name: values.nan_to_num(0.0, 0.0, 0.0) for name, values in operands.items()}
    for name, values in operands.items():
        finite = largest[name].isfinite()
        scales = [kind.scale(each) if math.isfinite(each) else 1.0 for each in largest[name].tolist()]
        scale = torch.tensor(scales, device=values.device)[:, None, None]
        if not kind.scaled and name == "g":  # simulate loss scaling
            scale = (1.0 / largest[name].nan_to_num(1.0).clamp(min=1e-30))[:, None, None]
        quantized[name] = fake_quantize(values, scale, kind.dtype) / scale
        overflow = ~quantized[name].isfinite()
        quantized[name] = quantized[name].nan_to_num(0.0, 0.0, 0.0)
        counted = (values != 0).sum((1, 2)).clamp(min=1)
        underflow = ((quantized[name] == 0) & (values != 0)).sum((1, 2)) / counted
        share = torch.where(finite, overflow.float().mean((1, 2)), 1.0)
        if not kind.scaled and name != "g":  # the sample may have missed an outlier
            share = share.maximum((largest[name] > torch.finfo(kind.dtype).max) * 1.0 / overflow[0].numel())
        stats.append(torch.stack([_noise_db(values, quantized[name]), underflow, share]))
    exact = operands["g"].mT @ operands["x"]
    error = (quantized["g"].mT @ quantized["x"] - exact).flatten(1).norm(dim=1)
    gain = exact.flatten(1).norm(dim=1) / error.clamp(min=1e-30)
    gain = torch.where(error > 0, gain, torch.full_like(gain, 1e9))
    return torch.cat([torch.stack(stats).amax(0), -gain[None]]).t().double()


def _noise_db(values: torch.Tensor, quantized: torch.Tensor) -> torch.Tensor:
    """Return each call's noise-to-signal ratio in dB for its median channel, ignoring all-zero channels."""
    signal, noise = values.square().sum(1), (quantized - values).square().sum(1)
    ratio = torch.where(signal > 0, noise / signal.clamp(min=1e-38), torch.nan).nanmedian(dim=1).values
    return 10 * ratio.nan_to_num(0.0).clamp(min=1e-20).log10()


@lru_cache(maxsize=256)
def _sample_indices(size: int, device: torch.device) -> torch.Tensor:
    """Return `SAMPLE` evenly spaced indices below `size`, with repeats if `size` is smaller."""
    return (torch.arange(SAMPLE, device=device) * size).div(SAMPLE, rounding_mode="floor")
