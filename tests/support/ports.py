"""Loopback ports for servers that must be told their port in advance."""

from __future__ import annotations

import atexit
import contextlib

from trainingkit_lab.ports import reserved_port


def reserve_port() -> int:
    """Return a port that the kernel assigns to nobody else while this process lives; see `reserved_port`."""
    stack = contextlib.ExitStack()
    atexit.register(stack.close)
    return stack.enter_context(reserved_port())
