"""Calibrate int8 layers on one exact forward and backward pass, and measure the error of each pass."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.precision.int8 import (
    BACKWARD,
    FORWARD,
    MIN_VOCABULARY,
    InputQuantizer,
    Int8Matmul,
    channel_energy,
    exact_matmul,
    smoothing_factors,
)

MAX_RELATIVE_ERROR = 0.1
"""The limit on a pass's error, relative to the norm of its result."""
MAX_LOSS_INCREASE = 0.02
"""The limit on the estimated increase of the loss through all forward passes together, in nats per target."""
SAMPLED_ROWS, SAMPLED_GRADIENTS = 256, 16
"""The rows of a weight that give its channels' energy, and the tokens on which the error of backward is measured."""

Pass = tuple[nn.Module, str]
"""A layer, and `FORWARD` or `BACKWARD`."""


class PassError(NamedTuple):
    """The error from running one layer's forward or backward matmul in int8.

    Attributes:
        relative: The norm of the error over that of the result.
        loss: The increase of the loss to second order, with the diagonal empirical Fisher matrix as the Hessian.
    """

    relative: float
    loss: float = 0.0


def calibrate(
    matmuls: Mapping[nn.Module, Int8Matmul], wanted: Collection[Pass], run: Callable[[], object], targets: int
) -> dict[Pass, PassError]:
    """Call `run` to calibrate and enable int8 for the `wanted` forward and backward matmuls. Return their errors.

    Args:
        run: Runs forward and backward in evaluation mode, in which the layers stay exact.
        targets: The number of terms of which the loss is the mean.
    """
    calibration = _Calibration(matmuls, wanted, targets)
    with contextlib.ExitStack() as hooks:
        for layer in matmuls:
            hooks.enter_context(layer.register_forward_hook(calibration.observe))
        run()
    return calibration.errors


def accurate_passes(errors: Mapping[Pass, PassError]) -> set[Pass]:
    """Select the matmuls to run in int8: each within `MAX_RELATIVE_ERROR`, and together within `MAX_LOSS_INCREASE`."""
    finite = [each for each, error in errors.items() if error.relative <= MAX_RELATIVE_ERROR and error.loss < math.inf]
    total, accepted = 0.0, set()
    for each in sorted(finite, key=lambda each: errors[each].loss):
        total += errors[each].loss
        if total <= MAX_LOSS_INCREASE:
            accepted.add(each)
    return accepted


@dataclass
class _SharedInput:
    """An input [tokens, in], and the channel energies of the weights that multiply it."""

    x: Tensor
    weight_energies: list[Tensor]
    quantizer: InputQuantizer | None = None


class _Calibration:
    """Notes each layer's input during forward, and calibrates the layer when its output's gradient arrives."""

    def __init__(self, matmuls: Mapping[nn.Module, Int8Matmul], wanted: Collection[Pass], targets: int) -> None:
        self.errors: dict[Pass, PassError] = {}
        self._matmuls, self._wanted, self._targets = matmuls, wanted, targets
        self._seen: set[nn.Module] = set()
        self._latest: _SharedInput | None = None

    def observe(self, layer: nn.Module, args: Any, output: Tensor) -> Tensor:
        """Record a layer's first call. This is its forward hook."""
        output = output.clone() if output.requires_grad else output.detach().requires_grad_().clone()
        if layer not in self._seen and output.requires_grad and output.numel():
            self._seen.add(layer)
            x, shared = args[0].detach().reshape(-1, args[0].shape[-1]), self._latest
            if shared is None or (shared.x.data_ptr(), shared.x.shape) != (x.data_ptr(), x.shape):
                shared = self._latest = _SharedInput(x, [])
            shared.weight_energies.append(_weight_energy(self._matmuls[layer].read_weight()))
            output.register_hook(partial(self._measure, layer, shared))
        return output

    def _measure(self, layer: nn.Module, shared: _SharedInput, gradient: Tensor) -> None:
        matmul, gradient = self._matmuls[layer], gradient.reshape(len(shared.x), -1).float()
        weight = matmul.read_weight()

        def compare(direction: str, quantizer: InputQuantizer, x: Tensor) -> tuple[Tensor, float]:
            matmul.enable(direction, quantizer, weight)
            exact = exact_matmul(x, weight, direction)
            error = matmul.in_int8(x, direction).sub_(exact)
            return error, float(error.norm() / exact.norm().clamp_min(torch.finfo().tiny))

        if (layer, FORWARD) in self._wanted:
            if shared.quantizer is None:
                factors = smoothing_factors(channel_energy(shared.x), torch.stack(shared.weight_energies).mean(0))
                shared.quantizer = InputQuantizer(factors, len(shared.weight_energies))
            error, relative = compare(FORWARD, shared.quantizer, shared.x.float())
            loss = self._targets / 2 * float(error.mul_(gradient).norm()) ** 2
            self.errors[layer, FORWARD] = PassError(relative, loss)
        if (layer, BACKWARD) in self._wanted and len(weight) < MIN_VOCABULARY:
            energies = channel_energy(gradient), _weight_energy(weight.t())
            largest = gradient[gradient.norm(dim=1).topk(min(SAMPLED_GRADIENTS, len(gradient))).indices]
            _, relative = compare(BACKWARD, InputQuantizer(smoothing_factors(*energies)), largest)
            self.errors[layer, BACKWARD] = PassError(relative)


def _weight_energy(weight: Tensor) -> Tensor:
    rows = weight[:: math.ceil(len(weight) / SAMPLED_ROWS)].float()
    return channel_energy(rows - rows.mean(0) if len(weight) >= MIN_VOCABULARY else rows)
