"""Find the modules that overflowed. The search runs only during an fp32 retry, so normal steps pay nothing."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.compat.parallel import local_shard
from trainingkit.compat.tensors import tree_leaves
from trainingkit.models.forward_wrappers import Slot, is_wrapped

ModulePeak = tuple[str, float]
"""A module's name and its largest value or gradient. NaN is reported as Inf."""
MASK_THRESHOLD = 1e38
"""Values above this magnitude are assumed to be attention mask fill values."""


class OverflowSearch:
    """A context that records which modules exceed a format's range in the forward and backward pass.

    Args:
        limit: The largest finite value of the model's default format.

    Attributes:
        values: Modules with an input or output above `limit`, in forward order.
        inputs: Those among them with such an input.
        gradients: Modules with a gradient above `limit`, in backward order.
        largest: The largest gradient of any module.
    """

    def __init__(self, model: nn.Module, limit: float) -> None:
        self.values: dict[str, float] = {}
        self.inputs: set[str] = set()
        self.gradients: dict[str, float] = {}
        self.largest = 0.0
        self._model = model
        self._limit = limit
        self._handles: list[Any] = []

    def __enter__(self) -> OverflowSearch:
        for name, module in self._model.named_modules():
            if not is_wrapped(module, Slot.CHUNKED_LOSS):  # A hook would make the head compute its full logits.
                self._handles.append(module.register_forward_hook(partial(self._after_forward, name)))
            for parameter in module.parameters(recurse=False):
                if parameter.requires_grad:
                    self._handles.append(parameter.register_hook(partial(self._after_backward, name)))
        return self

    def __exit__(self, *_: object) -> None:
        for handle in self._handles:
            handle.remove()

    def innermost(self, peaks: Mapping[str, float]) -> list[ModulePeak]:
        """Return the leaf modules in `peaks`, or its first module if there is no leaf."""
        leaves = [(name, peak) for name, peak in peaks.items() if not any(self._model.get_submodule(name).children())]
        return leaves or list(peaks.items())[:1]

    def _after_forward(self, name: str, _module: nn.Module, args: Any, output: Any) -> None:
        for value in _float_tensors(args):
            if (peak := _abs_max_ignoring_masks(value)) > self._limit:
                self.inputs.add(name)
                _record_overflow(self.values, name, peak, self._limit)
        for value in _float_tensors(output):
            _record_overflow(self.values, name, _abs_max_ignoring_masks(value), self._limit)
            if value.requires_grad:
                value.register_hook(partial(self._after_backward, name))

    def _after_backward(self, name: str, gradient: torch.Tensor) -> None:
        peak = _abs_max(gradient)
        self.largest = max(self.largest, peak)
        _record_overflow(self.gradients, name, peak, self._limit)


def _float_tensors(values: Any) -> Iterator[torch.Tensor]:
    return (value for value in tree_leaves(values) if isinstance(value, torch.Tensor) and value.is_floating_point())


def _record_overflow(peaks: dict[str, float], name: str, peak: float, limit: float) -> None:
    if peak > limit:
        peaks[name] = max(peak, peaks.get(name, 0.0))


def _abs_max_ignoring_masks(values: torch.Tensor) -> float:
    """Return the absolute maximum, ignoring mask fill values such as -Inf and the fp32 minimum."""
    values = local_shard(values)
    if not values.numel() or bool(values.isnan().any()) or float(values.amax()) == math.inf:
        return math.inf if values.numel() else 0.0
    magnitudes = values.abs()
    return float(magnitudes.masked_fill(magnitudes > MASK_THRESHOLD, 0.0).amax())


def _abs_max(values: torch.Tensor) -> float:
    values = local_shard(values)
    peak = float(values.abs().amax()) if values.numel() else 0.0
    return math.inf if math.isnan(peak) else peak
