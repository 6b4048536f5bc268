"""Put the weights with the latest steps into a script's checkpoints, whichever weights its model holds."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.sync.hooks import ModuleHook, weak_hook
from trainingkit.sync.loop.guard import LoopGuard

COPY_METHODS = ("__deepcopy__", "__reduce_ex__")
"""`copy.deepcopy` and `pickle` look these up on the instance, so a parameter can override them for a while."""
ReadSaved = Callable[[nn.Parameter], torch.Tensor | None]
"""Returns the value to save for a parameter, or None if its model no longer exists."""


class SavedWeights:
    """Replaces the parameters in the `state_dict()` of a model and its submodules, until `close`.

    This covers `save_pretrained` and the checkpoints of Trainer, Lightning and Accelerate.

    Args:
        names: The name of each parameter to replace.
        find_value: Given a name and the value in the model, returns the value to save.
    """

    def __init__(
        self, module: nn.Module, names: dict[nn.Parameter, str], find_value: Callable[[str, torch.Tensor], torch.Tensor]
    ) -> None:
        self._names = names
        self._find_value = find_value
        self._redirected: list[nn.Parameter] = []
        self._handles = [
            part.register_state_dict_post_hook(ModuleHook(self._insert_values))
            for part in module.modules()
            if any(parameter in names for parameter in part.parameters(recurse=False))
        ]

    @classmethod
    def from_guard(cls, guard: LoopGuard) -> SavedWeights:
        """Save the latest weights of the parameters that a guard protects."""
        names = {parameter: name for parameter, name in guard.model.names().items() if name in guard.parameters}
        return cls(guard.model.module, names, guard.find_saved_value)

    def redirect_copies(self) -> None:
        """Give `copy.deepcopy(model)` and `torch.save(model)` those values too, until `restore_copies`."""
        if self._redirected:
            return
        read = weak_hook(self._read_saved)  # DDP's reducer holds the parameters, which must not keep the model alive.
        for parameter in self._names:
            if type(parameter) is nn.Parameter:
                vars(parameter)["__deepcopy__"] = partial(_copy_saved, read, parameter)
                vars(parameter)["__reduce_ex__"] = partial(_pickle_saved, read, parameter)
                self._redirected.append(parameter)

    def restore_copies(self) -> None:
        """Let copies of the model get the weights that it holds."""
        while self._redirected:
            attributes = vars(self._redirected.pop())
            for name in COPY_METHODS:
                attributes.pop(name, None)

    def close(self) -> None:
        """Remove the hooks."""
        self.restore_copies()
        for handle in self._handles:
            handle.remove()

    def _read_saved(self, parameter: nn.Parameter) -> torch.Tensor:
        return self._find_value(self._names[parameter], parameter.detach())

    def _insert_values(self, module: nn.Module, state: dict[str, Any], prefix: str, _metadata: object) -> None:
        for key, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            held = state.get(prefix + key)
            if isinstance(held, torch.Tensor) and held is not parameter and parameter in self._names:
                state[prefix + key] = self._find_value(self._names[parameter], held)


def _copy_saved(read: ReadSaved, parameter: nn.Parameter, _memo: object) -> nn.Parameter:
    return copy.deepcopy(_saved_parameter(read, parameter))


def _pickle_saved(read: ReadSaved, parameter: nn.Parameter, protocol: int) -> Any:
    return _saved_parameter(read, parameter).__reduce_ex__(protocol)


def _saved_parameter(read: ReadSaved, parameter: nn.Parameter) -> nn.Parameter:
    values = read(parameter)
    saved = nn.Parameter(parameter.detach() if values is None else values, parameter.requires_grad)
    vars(saved).update({name: value for name, value in vars(parameter).items() if name not in COPY_METHODS})
    return saved
