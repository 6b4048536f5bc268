"""Create every socket, store and process group that can reach another host.

No other module listens or connects by itself (tests/project/test_network_is_confined.py), so this is the one place in
which traffic between hosts can be redirected. `interface` decides which of this host's addresses is used.

Launchers open sockets before they configure PyTorch's logging, so this module loads without torch.
"""

from __future__ import annotations

import contextlib
import datetime
import re
import socket
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from trainingkit.cluster.interface import reachable_interface, select_nccl_interface
from trainingkit.core.errors import ConfigError

if TYPE_CHECKING:
    import asyncio

    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

    from trainingkit.compat.distributed import Store, TCPStore

DEFAULT_PORT = 29400
ACCEPT_POLL_S = 0.05
_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[0-9a-fA-F:.]+)\]|(?P<host>[\w.-]*))(?::(?P<port>[0-9]{1,5}))?")


class Address(NamedTuple):
    """A host name or IP address, and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str, *, field: str, listening: bool = False) -> Address:
    """Parse `HOST`, `HOST:PORT` or `[IPV6]:PORT`, as `--listen` and `join` take them.

    Args:
        listening: Also accept an empty host and port 0, which leave the choice to the caller.
    """
    match = _ADDRESS.fullmatch(text.strip())
    if match is not None:
        address = Address(match["ipv6"] or match["host"], int(match["port"] or DEFAULT_PORT))
        if address.port < 2**16 and (listening or (address.host and address.port)):
            return address
    raise ConfigError(
        "The address is not valid.",
        field=field,
        found=repr(text),
        expected="HOST, HOST:PORT or [IPV6]:PORT, with a port up to 65535",
        next_step=f"Write it like 192.168.1.10:{DEFAULT_PORT}.",
    )


def listen(address: Address, *, or_free_port: bool = False, backlog: int | None = None) -> socket.socket:
    """Return a socket that listens on one IP address of this host. Port 0 selects a free port.

    Args:
        or_free_port: Take a free port if the given one is in use.

    Raises:
        OSError: If the port is in use, or the address does not belong to this host.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server(address, family=family, backlog=backlog)
    except OSError:
        if not or_free_port:
            raise
        return socket.create_server((address.host, 0), family=family, backlog=backlog)


def bound_address(listener: socket.socket) -> Address:
    """Return the address at which other hosts reach a socket from `listen`."""
    return Address(*listener.getsockname()[:2])


class ThreadedServer:
    """Accepts connections in the background, and answers each on a thread of its own.

    Args:
        listener: A socket from `listen`, which the server then owns.
        answer: Receives a connection and the peer's IP address. It may raise OSError, and need not close anything.
    """

    def __init__(self, listener: socket.socket, answer: Callable[[socket.socket, str], None], *, name: str) -> None:
        self.address = bound_address(listener)
        self._closing = threading.Event()
        self._listener = listener
        self._answer = answer
        listener.settimeout(ACCEPT_POLL_S)
        self._thread = threading.Thread(target=self._accept, name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening."""
        self._closing.set()
        self._thread.join()
        self._listener.close()

    def _accept(self) -> None:
        while not self._closing.is_set():
            with contextlib.suppress(OSError):
                connection, peer = self._listener.accept()
                threading.Thread(target=self._handle, args=(connection, peer[0]), daemon=True).start()

    def _handle(self, connection: socket.socket, peer_ip: str) -> None:
        with connection, contextlib.suppress(OSError):
            self._answer(connection, peer_ip)


def connect(address: Address, *, timeout_s: float) -> socket.socket:
    """Open a TCP connection, whose later operations have the same timeout.

    Raises:
        ConnectionRefusedError: If nothing listens there. Callers take this as proof that a process has ended.
        OSError: If the connection fails for another reason.
    """
    return socket.create_connection(address, timeout=timeout_s)


async def connect_stream(address: Address, *, max_line_bytes: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a TCP connection from an event loop. It fails in the same ways as `connect`."""
    import asyncio

    return await asyncio.open_connection(address.host, address.port, limit=max_line_bytes)


def serve_store(ip: str, port: int = 0) -> TCPStore:
    """Start a store that listens on `ip` only, for as long as the returned object lives. Raises like `listen`.

    The store is multi-tenant: if PyTorch starts a store on the same port in this process, it reuses this server.
    """
    from trainingkit.compat.distributed import TCPStore

    listener = listen(Address(ip, port))
    port = bound_address(listener).port
    return TCPStore(
        ip, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=listener.detach()
    )


def connect_store(address: Address, *, timeout_s: float, serve: bool = False) -> TCPStore:
    """Connect to a store, retrying until the timeout, which also applies to its later operations.

    Args:
        serve: Also serve the store, on all addresses of this host, unless `serve_store` already has that port.

    Raises:
        RuntimeError: If the store cannot be reached, or its port is in use.
    """
    from trainingkit.compat.distributed import TCPStore

    timeout = datetime.timedelta(seconds=timeout_s)
    return TCPStore(*address, is_master=serve, timeout=timeout, wait_for_workers=False, multi_tenant=True)


def connect_default_group(store: Store, rank: int, ranks: int, *, backend: str, timeout_s: float) -> ProcessGroup:
    """Initialize the default process group. `groups.open_default` also tracks it."""
    import torch.distributed as dist

    with _interface_to(store, backend):
        timeout = datetime.timedelta(seconds=timeout_s)
        dist.init_process_group(backend, store=store, rank=rank, world_size=ranks, timeout=timeout)
    assert dist.group.WORLD is not None
    return dist.group.WORLD


def connect_group(ranks: Sequence[int], *, backend: str, timeout_s: float) -> ProcessGroup:
    """Create a group of these ranks of the default group. `groups.new_group` also tracks it."""
    import torch.distributed as dist

    from trainingkit.compat.distributed import default_store

    with _interface_to(default_store(), backend):
        timeout, is_partial = datetime.timedelta(seconds=timeout_s), len(ranks) < dist.get_world_size()
        group = dist.new_group(list(ranks), backend=backend, timeout=timeout, use_local_synchronization=is_partial)
    assert isinstance(group, dist.ProcessGroup)
    return group


def connect_mesh(
    device_type: str, sizes: tuple[int, ...], axes: tuple[str, ...], *, timeout_s: float, backends: Any = None
) -> DeviceMesh:
    """Create a device mesh over all ranks, with one process group per axis. All ranks must call this.

    Args:
        backends: A dictionary with the backend of each axis, if they differ from the default group's.
    """
    from torch.distributed.device_mesh import init_device_mesh

    from trainingkit.compat.distributed import default_store, master_address, set_group_timeout

    with reachable_interface(master_address(default_store())):
        mesh = init_device_mesh(device_type, sizes, mesh_dim_names=axes, backend_override=backends)
    for group in mesh.get_all_groups():
        set_group_timeout(group, timeout_s)
    return mesh


def connect_detached_group(store: Store, rank: int, ranks: int, *, connect_s: float, timeout_s: float) -> ProcessGroup:
    """Create a Gloo group that is independent of the default group, and can include processes outside of it."""
    from trainingkit.compat.distributed import ProcessGroupGloo, gloo_as_group

    return gloo_as_group(ProcessGroupGloo(store, rank, ranks, datetime.timedelta(seconds=connect_s)), timeout_s)


def _interface_to(store: Store, backend: str) -> contextlib.AbstractContextManager[None]:
    """Return a context in which new groups use the interface that routes to the store's host."""
    from trainingkit.compat.distributed import master_address

    if "nccl" in backend:
        select_nccl_interface(master_address(store))
    return reachable_interface(master_address(store))
