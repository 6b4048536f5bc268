"""Keep a script's `torch.set_default_device` from affecting TrainingKit's internal tensors.

Counters, messages and state belong on the CPU. The script's model, loss, optimizer and data still run under the
script's default device.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable
from typing import Any, cast

import torch

from trainingkit.compat.tensors import default_device_is_set

_CPU = torch.device("cpu")
_UNCHANGED = contextlib.nullcontext()


class _ScriptDefault(threading.local):
    """The default device that `cpu_default_device` has replaced in this thread."""

    device: torch.device | None = None


_SCRIPT = _ScriptDefault()


class cpu_default_device:
    """A context manager and decorator that makes the CPU the default device.

    If the script has set no default device, a decorated function is called directly, with negligible overhead.
    """

    _stack: contextlib.ExitStack | None = None

    def __enter__(self) -> None:
        device = torch.get_default_device() if default_device_is_set() else _CPU
        if device != _CPU:
            self._stack = contextlib.ExitStack()
            self._stack.callback(setattr, _SCRIPT, "device", _SCRIPT.device)
            _SCRIPT.device = device
            self._stack.enter_context(_CPU)

    def __exit__(self, *error: Any) -> None:
        if self._stack is not None:
            self._stack.__exit__(*error)

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        """Wrap a function so that it runs in this context."""

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if not default_device_is_set():
                return function(*args, **kwargs)
            with cpu_default_device():
                return function(*args, **kwargs)

        return cast(Function, wrapper)


def script_default_device() -> contextlib.AbstractContextManager[object]:
    """Return a context that restores the user's default device, to call user code inside `cpu_default_device`."""
    return _SCRIPT.device or _UNCHANGED
