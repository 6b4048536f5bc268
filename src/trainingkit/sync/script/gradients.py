"""Track what a training script does with its gradients: apply, accumulate or discard them.

A script skips a step by clearing the gradients instead of calling `optimizer.step()`. The compression error of such a
gradient must not be fed back into a later step. An exchanged gradient counts as discarded if all of these hold:

- No optimizer has stepped with it, and its parameter has not changed.
- It was set to None or zero before the next backward pass. Otherwise it is still being accumulated.
- An optimizer has applied this parameter's gradient before. Alternatively, the backward pass continued into another
  model although this one also has passes of its own, like a GAN's discriminator in the generator's step.

All other gradients count as applied. That covers manual updates, closures and gradients that the script combines.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from trainingkit.compat.distributed import current_backward
from trainingkit.sync.hooks import ModuleHook, register_step_hooks
from trainingkit.sync.script.model import ScriptModel, local_shard


class LoopListener(Protocol):
    """Receives the events of a training loop from a `GradientTracker`."""

    def on_forward(self) -> None:
        """Handle the start of a forward pass in training mode."""

    def on_backward(self, *, cleared: bool) -> None:
        """Handle the start of a backward pass. `cleared` means that earlier gradients were cleared without a step."""

    def on_optimizer_step(self) -> None:
        """Handle the end of `optimizer.step()`."""


class _Exchanged(NamedTuple):
    gradient_address: int
    parameter_version: int


class GradientTracker:
    """Observes a model's forward and backward passes, and the steps of every optimizer in the process.

    Args:
        entry: The module that the script calls, which may be a wrapper of `model.module`.
    """

    def __init__(self, model: ScriptModel, entry: nn.Module, listener: LoopListener | None = None) -> None:
        self._model = model
        self._listener = listener
        self._names: dict[nn.Parameter, str] = {}
        self._backward_id = -1
        self._last_accumulated: tuple[nn.Parameter, int] | None = None
        self._stepping: dict[int, list[nn.Parameter]] = {}
        self._ever_applied: set[nn.Parameter] = set()
        self._script_combines = False
        self._input_has_graph = False
        self._has_own_passes = False
        # The rest describes the gradients of the last exchange.
        self._exchanged: dict[nn.Parameter, _Exchanged] = {}
        self._applied: set[nn.Parameter] = set()
        self._cleared: set[nn.Parameter] = set()
        self._reached_again: set[nn.Parameter] = set()
        self._passed_through = False
        self._handles = register_step_hooks(self._before_step, self._after_step)
        self._handles.append(entry.register_forward_pre_hook(ModuleHook(self._before_forward)))
        self.track_new_parameters()

    def track_new_parameters(self) -> None:
        """Start tracking parameters that were added or unfrozen since the last call."""
        new = {p: name for p, name in self._model.names().items() if p.requires_grad and p not in self._names}
        self._names |= new
        self._handles += self._model.hook_gradients(list(new), self._before_gradient)
        if self._listener is not None:
            self._handles += [parameter.register_post_accumulate_grad_hook(self._after_gradient) for parameter in new]

    def close(self) -> None:
        """Remove all hooks."""
        for handle in self._handles:
            handle.remove()

    def mark_exchanged(self) -> None:
        """Record the gradients that an exchange has just written."""
        self._applied = {parameter for parameters in self._stepping.values() for parameter in parameters}
        self._cleared, self._reached_again = set(), set()
        self._exchanged = {p: _Exchanged(_address(p), p._version) for p in self._names if p.grad is not None}
        self._passed_through = self._input_has_graph and self._has_own_passes
        self._has_own_passes |= not self._input_has_graph

    def find_discarded(self) -> set[str]:
        """Return the names of the parameters whose last exchanged gradient was discarded."""
        return {self._names[parameter] for parameter in self._find_unapplied() if self._was_cleared(parameter)}

    def has_pending(self) -> bool:
        """Return whether an optimizer may still apply gradients of the last exchange."""
        return any(not self._was_cleared(parameter) for parameter in self._find_unapplied())

    def _find_unapplied(self) -> list[nn.Parameter]:
        if self._script_combines:
            return []
        return [
            parameter
            for parameter, exchanged in self._exchanged.items()
            if parameter not in self._applied
            and parameter._version == exchanged.parameter_version
            and (parameter in self._ever_applied or self._passed_through)
        ]

    def _was_cleared(self, parameter: nn.Parameter) -> bool:
        return parameter in self._cleared or (parameter not in self._reached_again and _are_clear([parameter]))

    def _before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if not torch.is_grad_enabled():
            return
        if not torch.compiler.is_compiling():
            self._input_has_graph = any(isinstance(value, torch.Tensor) and not value.is_leaf for value in inputs)
        if self._listener is not None and module.training:
            self._listener.on_forward()

    def _before_gradient(self, parameter: nn.Parameter) -> None:
        if self._listener is not None and self._backward_id != current_backward():
            self._backward_id = current_backward()
            self._listener.on_backward(cleared=self._all_were_cleared())
            self._last_accumulated = None
        if parameter in self._exchanged and parameter not in self._applied:
            if _are_clear([parameter]):
                self._cleared.add(parameter)
            self._reached_again.add(parameter)

    def _after_gradient(self, parameter: nn.Parameter) -> None:
        if parameter.grad is not None:
            self._last_accumulated = parameter, parameter.grad._version

    def _all_were_cleared(self) -> bool:
        if self._last_accumulated is None:
            return False
        parameter, version = self._last_accumulated
        untouched = parameter.grad is not None and parameter.grad._version == version  # it may have been zero all along
        return not untouched and _are_clear(self._names)

    def _before_step(self, optimizer: Optimizer) -> None:
        parameters = [p for group in optimizer.param_groups for p in group["params"] if p in self._names]
        self._stepping[id(optimizer)] = parameters
        given = [parameter for parameter in parameters if parameter in self._exchanged and parameter.grad is not None]
        # Checking for zeros would make every step wait for the GPU.
        if all(parameter.is_cpu for parameter in given) and _are_clear(given):
            return
        self._applied.update(given)
        self._ever_applied.update(given)
        self._script_combines |= any(self._exchanged[p].gradient_address != _address(p) for p in given)

    def _after_step(self, optimizer: Optimizer) -> None:
        self._stepping.pop(id(optimizer), None)
        if self._listener is not None and optimizer is self._model.optimizer:
            self._last_accumulated = None
            self._listener.on_optimizer_step()


def _address(parameter: nn.Parameter) -> int:
    return local_shard(parameter.grad).data_ptr()


def _are_clear(parameters: Iterable[nn.Parameter]) -> bool:
    """Return whether all gradients are None or zero. The smallest are checked first."""
    gradients = sorted((local_shard(p.grad) for p in parameters if p.grad is not None), key=torch.Tensor.numel)
    return not any(gradient.is_sparse or bool(gradient.any()) for gradient in gradients)
