"""Loopback ports for servers that must be told their port in advance."""

from __future__ import annotations

import atexit
import socket


def reserve_port() -> int:
    """Return a port that the kernel assigns to nobody else while this process lives.

    The socket stays bound but does not listen, so a server that sets SO_REUSEADDR can use the port. It is bound to
    all addresses, as PyTorch's store is: a tunnel could otherwise take the port on another loopback address.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    atexit.register(holder.close)
    return holder.getsockname()[1]
