"""Make the ranks of a launched script skip the same local steps when a gradient overflows."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.compat.tensors import current_backward
from trainingkit.sync.hooks import weak_hook
from trainingkit.sync.local_steps.merge_optimizers import optimizer_parameters
from trainingkit.sync.loop.agreement import RankStatus
from trainingkit.sync.parameters import read_norms
from trainingkit.sync.script.steps import ScriptModel


class SharedOverflow:
    """Makes all ranks skip the same local steps.

    A rank whose gradient is NaN or Inf must not skip the step alone, and cannot ask the others without waiting. It
    therefore uses a zero gradient. One step later all ranks get NaN, so they all skip and lower their loss scale.
    """

    def __init__(self, model: nn.Module, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self._has_overflowed = False
        self._nan_parameter: nn.Parameter | None = None  # A parameter whose gradient still has the agreed NaN.
        self._backward_id = -1
        self._model = ScriptModel(model)
        self._handles: list[RemovableHandle] = []

    @property
    def is_skip_due(self) -> bool:
        """Whether the gradients hold the agreed NaN, so that the script will probably skip its update."""
        return self._nan_parameter is not None

    def zero_nonfinite_gradients(self) -> list[float]:
        """After a backward pass, replace gradients that have overflowed with zeros. Return the resulting norms."""
        gradients = list(self._gradients().values())
        norms = read_norms(gradients)
        if self._nan_parameter is not None or math.isfinite(sum(norms)):
            return norms
        self._has_overflowed = True
        for gradient in gradients:
            gradient.zero_()
        return [0.0] * len(norms)

    def end_step(self, previous: Sequence[RankStatus]) -> bool:
        """Show the script an overflow of any rank's previous step. Return whether this rank must report a new one."""
        has_overflowed = self._has_overflowed
        self._has_overflowed = False
        if not any(status.has_overflowed for status in previous):
            return has_overflowed
        gradients = self._gradients()
        for gradient in gradients.values():
            gradient.fill_(math.nan)
        self.close()
        self._nan_parameter = next(iter(gradients), None)
        trainable = [parameter for parameter in self._parameters if parameter.requires_grad]
        self._handles = self._model.hook_gradients(trainable, weak_hook(self._before_gradient))
        return False

    def before_update(self, optimizer: Optimizer) -> None:
        """If the script applies the agreed NaN instead of skipping, replace it with zeros."""
        if self._nan_parameter is None:
            return
        for parameter in optimizer_parameters(optimizer):
            if parameter.grad is not None:
                parameter.grad.nan_to_num_(0.0)

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _gradients(self) -> dict[nn.Parameter, torch.Tensor]:
        return {parameter: parameter.grad for parameter in self._parameters if parameter.grad is not None}

    def _before_gradient(self, _parameter: nn.Parameter) -> None:
        """At the start of a backward pass, find out whether the script has cleared the agreed NaN."""
        if self._nan_parameter is None or self._backward_id == current_backward():
            return
        self._backward_id = current_backward()
        gradient = self._nan_parameter.grad
        if gradient is None or not gradient.isnan().any():
            self._nan_parameter = None
