"""Serve a `TCPStore` on one address. By itself, `TCPStore` listens on every address of the host."""

from __future__ import annotations

import socket

from trainingkit.compat.distributed import TCPStore


def serve_store(address: str, port: int = 0) -> TCPStore:
    """Start a store that listens on the IP `address` only, for as long as the returned object lives.

    The store is multi-tenant: if PyTorch starts a store on the same port in this process, it reuses this server.

    Args:
        port: 0 selects a free port.

    Raises:
        OSError: If the port is in use, or the address does not belong to this host.
    """
    listener = socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    port = listener.getsockname()[1]
    return TCPStore(
        address, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=listener.detach()
    )
