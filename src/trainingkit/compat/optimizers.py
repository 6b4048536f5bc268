"""The private state behind the step hooks of `torch.optim.Optimizer`, which can be registered but not inspected."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer


def has_step_hooks(optimizer: object) -> bool:
    """Return whether step hooks can be registered. A wrapper that skips `Optimizer.__init__` has no table for them."""
    return "_optimizer_step_post_hooks" in getattr(optimizer, "__dict__", {})


def step_without_hooks(optimizer: Optimizer) -> Callable[[], Any]:
    """Return the optimizer's `step` without the wrapper that calls its hooks."""
    step: Any = type(optimizer).step
    return (step.__wrapped__ if getattr(step, "hooked", False) else step).__get__(optimizer)
