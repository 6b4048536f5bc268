"""Run a module compiled for ordinary training steps and eagerly for everything else."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from trainingkit.models.forward_wrappers import Forward, Slot, original_forward, unwrap_forward, wrap_forward


class CompiledForward:
    """Wraps a module's forward with a compiled version.

    Evaluation runs eagerly, as does a pass in which a layer's precision is measured or overridden. Once `settled`,
    new batch shapes and fp32 retries also run eagerly, because recompiling would cost more than it saves.

    Args:
        compiler: `torch.compile`, optionally with bound arguments.

    Attributes:
        on: Whether to use the compiled code.
        settled: Whether recompilation is disabled.
    """

    def __init__(self, module: nn.Module, compiler: Callable[..., Any] = torch.compile) -> None:
        self.on = self.settled = False
        self._module = module
        self._compiled = compiler(original_forward(module))
        wrap_forward(module, Slot.COMPILE, self)

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        """Run the compiled code if it is valid for this call, and `forward` otherwise."""
        wrapped = forward is not original_forward(self._module)
        if not (self.on and torch.is_grad_enabled()) or wrapped or self._has_wrapped_submodule():
            return forward(*args, **kwargs)
        if not self.settled:
            return self._compiled(*args, **kwargs)
        with torch.compiler.set_stance("eager_on_recompile"):
            return self._compiled(*args, **kwargs)

    def remove(self) -> None:
        """Remove the wrapper from the module."""
        unwrap_forward(self._module, Slot.COMPILE)

    def __getstate__(self) -> dict[str, Any]:
        """Drop the compiled code from copies, because it refers to the original module's weights."""
        return self.__dict__ | {"on": False, "_compiled": None}

    def _has_wrapped_submodule(self) -> bool:
        """Return whether a submodule's forward is wrapped, for example to change its precision."""
        return any("forward" in each.__dict__ for each in self._module.modules() if each is not self._module)
