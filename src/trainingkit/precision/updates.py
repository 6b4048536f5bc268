"""Optimizer steps, with optional stochastic rounding of bf16 parameters.

bf16 has 8 significant bits, so an update below about 1/512 of a weight is always rounded away. To avoid this, a bf16
parameter is updated in fp32 and then rounded stochastically, which is unbiased. The random bits are a hash of the seed,
step, parameter name and element index, and are identical on all devices. Replicas therefore stay equal, and a resumed
run is exact. The temporary fp32 copies take 8 bytes per element, for at most `CHUNK` elements at a time.

A model that the user cast to bf16 is updated as usual, with a warning if many updates are lost.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.compat.modules import step_without_hooks
from trainingkit.kernels.reference.bits import random_bits
from trainingkit.models.parameters import mark_proxy, parameter_of

CHUNK = 1 << 24
SAMPLED_EVERY, SAMPLES, SAMPLED_ELEMENTS = 16, 4, 4096
LOST_WARNING_FRACTION = 0.5
"""Warn if more than this fraction of the elements with a nonzero gradient do not change."""
DROPPED_BITS = 16
"""Number of low fp32 bits that bf16 drops."""


def make_updates(
    optimizer: Optimizer,
    names: Mapping[nn.Parameter, str],
    *,
    weights: str | None,
    seed: int,
    notify: Callable[[str], None],
) -> OptimizerStepper | None:
    """Return the object that steps `optimizer` with bf16 parameters, or None if `optimizer.step()` is enough.

    Args:
        names: The name of each parameter, identical on all ranks.
        weights: The value of `precision.weights`.
        notify: Receives the warning about lost updates.
    """
    if not any(
        parameter.dtype == torch.bfloat16 and (parameter.requires_grad or weights == "bf16") for parameter in names
    ):
        return None
    return (
        StochasticRoundingUpdates(optimizer, names, seed) if weights == "bf16" else MonitoredUpdates(optimizer, notify)
    )


def cast_weights(model: nn.Module, weights: str | None) -> None:
    """Cast parameters in place to the dtype of `precision.weights`. The optimizer must have no state yet.

    Vectors stay in fp32, because norms and biases are small and sensitive to rounding.
    """
    for parameter in model.parameters() if weights is not None else ():
        to_bf16 = weights == "bf16" and parameter.dim() > 1
        if parameter.is_floating_point():
            parameter.data = parameter.data.to(torch.bfloat16 if to_bf16 else torch.float32)


class OptimizerStepper:
    """Runs plain optimizer steps, without stochastic rounding."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer

    def step(self) -> None:
        """Run one optimizer step."""
        self._optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        return {}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""


class MonitoredUpdates(OptimizerStepper):
    """Warns once if many updates to bf16 parameters are lost to rounding.

    Args:
        notify: Receives the warning.
    """

    def __init__(self, optimizer: Optimizer, notify: Callable[[str], None]) -> None:
        super().__init__(optimizer)
        self._notify = notify
        self._steps = 0
        self._lost_fractions: list[float] = []

    def step(self) -> None:
        """Run one optimizer step. Early in the run, periodically sample which elements changed."""
        self._steps += 1
        if len(self._lost_fractions) == SAMPLES or self._steps % SAMPLED_EVERY:
            super().step()
            return
        places = list(_sample_indices(_bf16_parameters(self._optimizer)))
        before = [_take_elements(parameter, element_indices) for parameter, element_indices in places]
        counted = [_take_elements(parameter.grad, element_indices) != 0 for parameter, element_indices in places]
        super().step()
        after = [_take_elements(parameter, element_indices) for parameter, element_indices in places]
        moved = sum(int(((old != new) & on).sum()) for old, new, on in zip(before, after, counted, strict=True))
        self._lost_fractions.append(1.0 - moved / max(1, sum(int(on.sum()) for on in counted)))
        lost = math.fsum(self._lost_fractions) / SAMPLES
        if len(self._lost_fractions) == SAMPLES and lost > LOST_WARNING_FRACTION:
            self._notify(
                f"{lost:.0%} of the elements of bf16 parameters do not change in an update, because the update is too "
                "small for bf16. Set precision.weights = 'bf16' for stochastic rounding, or 'fp32'."
            )


class StochasticRoundingUpdates(OptimizerStepper):
    """Updates bf16 parameters in fp32 and rounds them stochastically.

    Args:
        names: The name of each parameter, identical on all ranks.
    """

    def __init__(self, optimizer: Optimizer, names: Mapping[nn.Parameter, str], seed: int) -> None:
        super().__init__(optimizer)
        self._names = names
        self._seed = seed
        self._count = 0

    def step(self) -> None:
        """Run one optimizer step in chunks. Optimizer hooks fire once, after all chunks are updated."""
        gradients = {parameter: parameter.grad for parameter in _bf16_parameters(self._optimizer)}
        groups = self._optimizer.param_groups
        before = [{name: value for name, value in group.items() if name != "params"} for group in groups]
        for chunk in _chunks(gradients):
            self._step_in_fp32(chunk)
            for group, values in zip(groups, before, strict=True):
                group.update(values)  # some optimizers count steps in the group, and a chunk is not a full step
        for parameter in gradients:
            parameter.grad = None
        self._optimizer.step()  # updates the parameters that are not bf16
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        self._count += 1

    def state_dict(self) -> dict[str, Any]:
        """Return the step count, which seeds the rounding."""
        return {"count": self._count}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""
        self._count = int(state_dict.get("count", 0))

    @torch.no_grad()
    def _step_in_fp32(self, chunk: list[nn.Parameter]) -> None:
        optimizer, fp32_copies = self._optimizer, {parameter: _fp32_copy(parameter) for parameter in chunk}
        groups = [group["params"] for group in optimizer.param_groups]
        for parameter, copy in fp32_copies.items():
            if parameter in optimizer.state:
                optimizer.state[copy] = optimizer.state.pop(parameter)
        try:
            for group, parameters in zip(optimizer.param_groups, groups, strict=True):
                group["params"] = [fp32_copies[each] for each in parameters if each in fp32_copies]
            step_without_hooks(optimizer)()
        finally:
            for group, parameters in zip(optimizer.param_groups, groups, strict=True):
                group["params"] = parameters
            for parameter, copy in fp32_copies.items():
                if copy in optimizer.state:
                    optimizer.state[parameter] = optimizer.state.pop(copy)
        for parameter, copy in fp32_copies.items():
            key = zlib.crc32(f"{self._seed}/{self._count}/{self._names.get(parameter, '')}".encode())
            parameter.copy_(round_stochastically(copy, key))


@torch.no_grad()
def round_stochastically(values: torch.Tensor, key: int) -> torch.Tensor:
    """Round fp32 values to bf16 stochastically. Exactly representable values do not change.

    Args:
        key: Seed of the random bits.
    """
    bits = values.contiguous().view(torch.int32)
    noise = random_bits(bits.numel(), key, bits.device).view(bits.shape)
    sums = noise.bitwise_and_((1 << DROPPED_BITS) - 1).add_(bits)
    return sums.bitwise_and_(-1 << DROPPED_BITS).view(torch.float32).bfloat16()


def _bf16_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the bf16 parameters that have a gradient."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return [each for each in parameters if each.dtype == torch.bfloat16 and each.grad is not None]


def _fp32_copy(parameter: nn.Parameter) -> torch.Tensor:
    assert parameter.grad is not None
    copy = mark_proxy(parameter.detach().float(), parameter)
    copy.grad = parameter.grad.float()
    return copy


def _chunks(parameters: Iterable[nn.Parameter]) -> Iterator[list[nn.Parameter]]:
    """Group parameters into lists of at most `CHUNK` elements. A larger parameter gets its own list.

    Unsharded sizes are used, so that all ranks form the same groups.
    """
    chunk: list[nn.Parameter] = []
    for parameter in parameters:
        if chunk and sum(parameter_of(each).numel() for each in (*chunk, parameter)) > CHUNK:
            yield chunk
            chunk = []
        chunk.append(parameter)
    if chunk:
        yield chunk


def _sample_indices(parameters: list[nn.Parameter]) -> Iterator[tuple[nn.Parameter, torch.Tensor]]:
    """Yield each parameter with evenly spaced element indices."""
    per_parameter = max(1, SAMPLED_ELEMENTS // max(1, len(parameters)))
    for parameter in parameters:
        stride = max(1, parameter.numel() // per_parameter)
        yield parameter, torch.arange(0, parameter.numel(), stride, device=parameter.device)[:per_parameter]


def _take_elements(values: torch.Tensor | None, indices: torch.Tensor) -> torch.Tensor:
    assert values is not None
    return values.detach().reshape(-1)[indices] if values.is_contiguous() else values.detach().take(indices)
