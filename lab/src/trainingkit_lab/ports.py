"""Reserve a port for a server that must be told its port in advance."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """Keep the kernel from assigning a free port, without listening. A server with SO_REUSEADDR can still use it."""
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("", 0))  # on all addresses, like PyTorch's store
        yield reservation.getsockname()[1]
