"""Fast traversal of modules and parameters for per-step use. `nn.Module`'s iterators are slower as they build names."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from operator import is_
from typing import Any

from torch import nn


def modules_of(model: nn.Module) -> list[nn.Module]:
    """Return the unique modules, in the order of `model.modules()`."""
    seen: set[int] = set()
    found: list[nn.Module] = []
    stack: list[nn.Module | None] = [model]
    while stack:
        module = stack.pop()
        if module is None or id(module) in seen:
            continue
        seen.add(id(module))
        found.append(module)
        if module._modules:
            stack.extend(reversed(module._modules.values()))
    return found


def parameters_of(model: nn.Module) -> list[nn.Parameter]:
    """Return the unique parameters, in the order of `model.parameters()`."""
    found: dict[int, nn.Parameter] = {}
    for module in modules_of(model):
        for parameter in module._parameters.values():
            if parameter is not None:
                found.setdefault(id(parameter), parameter)
    return list(found.values())


class Walk:
    """Caches a model's modules and parameters, and refreshes them only when the model's structure changes.

    Attributes:
        modules, parameters: The latest results of `modules_of` and `parameters_of`.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.modules: list[nn.Module] = []
        self.parameters: list[nn.Parameter] = []
        self._views: list[Iterable[Any]] = []
        self._members: list[Any] = []

    def changed(self) -> bool:
        """Refresh the cache, and return whether a module, parameter or buffer was added, replaced or removed."""
        members = [*chain.from_iterable(self._views)]
        if members and len(members) == len(self._members) and all(map(is_, members, self._members)):
            return False
        self.modules, self.parameters = modules_of(self.model), parameters_of(self.model)
        tables = [table for each in self.modules for table in (each._modules, each._parameters, each._buffers)]
        live = all(isinstance(table, dict) for table in tables)  # TorchScript returns copies, not live views.
        self._views = [table.values() for table in tables] if live else []
        self._members = [*chain.from_iterable(self._views)]
        return True
