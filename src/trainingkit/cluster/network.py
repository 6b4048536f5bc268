"""Create every socket, store and process group that can reach another host.

Only this module and the tunnel listen or connect (tests/project/test_network_is_confined.py), so this is the one place
in which traffic between hosts can be redirected. `interface` decides which of this host's addresses is used.

While a tunnel is active (see `cluster.tunnel`), hosts have loopback addresses, and this host's agent carries every
connection to another host's. Listeners need nothing special.

Gloo connects every pair of a group's ranks. Large groups connect lazily instead, so that a rank has sockets only to the
peers that its collectives use.

Launchers open sockets before they configure PyTorch's logging, so this module loads without torch.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import re
import socket
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from trainingkit.cluster.interface import reachable_interface, select_nccl_interface
from trainingkit.cluster.open_files import reserve_open_files
from trainingkit.cluster.tunnel.local import LocalAgent, active_agent, agent_for
from trainingkit.core.errors import ConfigError

if TYPE_CHECKING:
    import asyncio

    import torch
    from torch.distributed import ProcessGroup
    from torch.distributed.device_mesh import DeviceMesh

    from trainingkit.compat.distributed import Store, TCPStore

DEFAULT_PORT = 29400
ACCEPT_POLL_S = 0.05
MAX_SERVED_CONNECTIONS = 256
STORE_RETRY_S = 0.2
SEND_BUFFER_BYTES = 4 << 20
MAX_SMALL_GROUP = 32
"""Up to this many ranks connect all pairs at once, and read each other's keys in the store."""
LAZY_VARIABLE = "TORCH_GLOO_LAZY_INIT"
GROUP_FILES = 6
"""The files of a Gloo group besides its connections, such as its listener and its event loop."""
_NEW_DEVICE = threading.Lock()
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


def listen(
    address: Address, *, or_free_port: bool = False, backlog: int | None = None, dual_stack: bool = False
) -> socket.socket:
    """Return a socket that listens on one IP address of this host. Port 0 selects a free port.

    Args:
        or_free_port: Take a free port if the given one is in use.
        dual_stack: Let the IPv6 wildcard also accept IPv4 connections.

    Raises:
        OSError: If the port is in use, or the address does not belong to this host.
    """
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=dual_stack)
    except OSError:
        if not or_free_port:
            raise
        return socket.create_server((address.host, 0), family=family, backlog=backlog, dualstack_ipv6=dual_stack)


def bound_address(listener: socket.socket) -> Address:
    """Return the address at which other hosts reach a socket from `listen`."""
    return Address(*listener.getsockname()[:2])


class ThreadedServer:
    """Accepts connections in the background, and answers each on a thread of its own.

    At `MAX_SERVED_CONNECTIONS`, a new connection displaces the oldest, so idle ones cannot lock out a host.

    Args:
        listener: A socket from `listen`, which the server then owns.
        answer: Receives a connection and the peer's IP address. It may raise OSError, and need not close anything.
    """

    def __init__(self, listener: socket.socket, answer: Callable[[socket.socket, str], None], *, name: str) -> None:
        self.address = bound_address(listener)
        self._closing = threading.Event()
        self._listener = listener
        self._answer = answer
        self._connections: list[socket.socket] = []
        self._lock = threading.Lock()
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
            try:
                connection, peer = self._listener.accept()
            except TimeoutError:
                continue
            except OSError:  # for example, no file descriptor is left
                self._closing.wait(ACCEPT_POLL_S)
                continue
            with self._lock, contextlib.suppress(OSError):
                self._connections.append(connection)
                if len(self._connections) > MAX_SERVED_CONNECTIONS:
                    self._connections.pop(0).shutdown(socket.SHUT_RDWR)
            try:
                threading.Thread(target=self._handle, args=(connection, peer[0]), daemon=True).start()
            except RuntimeError:  # no thread is left
                self._release(connection)

    def _handle(self, connection: socket.socket, peer_ip: str) -> None:
        try:
            with contextlib.suppress(OSError):
                self._answer(connection, peer_ip)
        finally:
            self._release(connection)

    def _release(self, connection: socket.socket) -> None:
        with self._lock, connection, contextlib.suppress(ValueError):
            self._connections.remove(connection)


def connect(address: Address, *, timeout_s: float) -> socket.socket:
    """Open a TCP connection, whose later operations have the same timeout.

    Raises:
        ConnectionRefusedError: If nothing listens there. Callers take this as proof that a process has ended.
        OSError: If the connection fails for another reason.
    """
    if agent := agent_for(address.host):
        return agent.connect(*address, timeout_s=timeout_s)
    return socket.create_connection(address, timeout=timeout_s)


async def connect_stream(address: Address, *, max_line_bytes: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a TCP connection from an event loop. It fails in the same ways as `connect`."""
    import asyncio

    if agent := agent_for(address.host):
        return await asyncio.open_connection(sock=await agent.connect_async(*address), limit=max_line_bytes)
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
            In a tunnel, it is served only on `address`.

    Raises:
        RuntimeError: If the store cannot be reached, or its port is in use.
    """
    from trainingkit.compat.distributed import TCPStore

    servers: list[TCPStore] = []  # keeps a new server alive until the store below shares it
    if agent := agent_for(address.host):
        use_tunnel()
        if address.host != agent.ip:
            address, serve = address._replace(port=_dial_store(agent, address, timeout_s)), False
        elif serve:
            with contextlib.suppress(OSError):  # this process serves it already, or `TCPStore` reports the conflict
                servers.append(serve_store(*address))
    timeout = datetime.timedelta(seconds=timeout_s)
    return TCPStore(*address, is_master=serve, timeout=timeout, wait_for_workers=False, multi_tenant=True)


def connects_lazily(ranks: int) -> bool:
    """Return whether a Gloo group of this size connects a pair only when it is first used. All ranks must agree."""
    return ranks > MAX_SMALL_GROUP and active_agent() is None and os.environ.get(LAZY_VARIABLE) != "0"


def count_first_peers(ranks: int) -> int:
    """Return the connections of a new lazy group, which suffice for all-reduce, all-gather, broadcast and barrier.

    >>> count_first_peers(1024)
    19
    """
    return len({sign * (1 << bit) % ranks for bit in range((ranks - 1).bit_length()) for sign in (1, -1)})


def connect_default_group(
    store: Store,
    rank: int,
    ranks: int,
    *,
    backend: str,
    timeout_s: float,
    eager: bool = False,
    gpu: torch.device | None = None,
) -> ProcessGroup:
    """Initialize the default process group. `groups.open_default` also tracks it.

    Args:
        eager: Connect all pairs now, whatever the group's size.
        gpu: The GPU of NCCL's communicator, which ignores the current device. The first collective connects it.
    """
    import torch.distributed as dist

    with _interface_to(store, backend), _connecting([ranks], eager=eager) as new_groups:
        dist.init_process_group(
            backend,
            store=store,
            rank=rank,
            world_size=ranks,
            timeout=datetime.timedelta(seconds=timeout_s),
            pg_options=_nccl_options(backend),
            device_id=gpu,
        )
        assert dist.group.WORLD is not None
        new_groups.append(dist.group.WORLD)
    return dist.group.WORLD


def connect_group(
    ranks: Sequence[int], *, backend: str, timeout_s: float, eager: bool = False, gpu: torch.device | None = None
) -> ProcessGroup:
    """Create a group of these ranks of the default group. `groups.new_group` also tracks it."""
    import torch.distributed as dist

    from trainingkit.compat.distributed import default_store

    with _interface_to(default_store(), backend), _connecting([len(ranks)], eager=eager) as new_groups:
        group = dist.new_group(
            list(ranks),
            backend=backend,
            timeout=datetime.timedelta(seconds=timeout_s),
            pg_options=_nccl_options(backend),
            use_local_synchronization=len(ranks) < dist.get_world_size(),
            device_id=gpu,
        )
        assert isinstance(group, dist.ProcessGroup)
        new_groups.append(group)
    return group


def _nccl_options(backend: str) -> Any:
    """Return the options with which NCCL connects in a group's first collective, or None for a group without NCCL.

    Otherwise PyTorch would connect while it creates the group, which nothing can interrupt. It would also split a
    subgroup from the default communicator, which needs all ranks.
    """
    import torch.distributed as dist

    if "nccl" not in backend:
        return None
    options = dist.ProcessGroupNCCL.Options()
    options.lazy_init = True
    return options


def connect_script_mesh(device_type: str, sizes: Mapping[str, int]) -> DeviceMesh:
    """Create a mesh of all ranks, and a missing default group, as a script would. `launch` redirects those groups."""
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh(device_type, tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def connect_detached_group(store: Store, rank: int, ranks: int, *, connect_s: float, timeout_s: float) -> ProcessGroup:
    """Create a Gloo group that is independent of the default group, and can include processes outside of it."""
    from trainingkit.compat.distributed import ProcessGroupGloo, gloo_as_group

    use_tunnel()
    return gloo_as_group(ProcessGroupGloo(store, rank, ranks, datetime.timedelta(seconds=connect_s)), timeout_s)


def use_tunnel() -> None:
    """If a tunnel is active, attach this worker to its agent, and route all new Gloo groups through the tunnel.

    That includes the groups that a script creates itself. The functions that create stores and groups call this.
    """
    if agent := active_agent():
        from trainingkit.compat.distributed import choose_gloo_devices

        agent.attach()
        choose_gloo_devices(_tunneled_gloo_device)


@contextlib.contextmanager
def _connecting(sizes: Sequence[int], *, eager: bool) -> Iterator[list[ProcessGroup]]:
    """Prepare for new groups of these sizes, which the caller creates in the context and adds to the yielded list.

    Lazy groups then run a barrier, which connects the ranks at distances of 2^k. Without it, a late first collective
    would need the store after rank 0 has exited, and a pipeline's first `irecv` could wait for its peer.
    """
    from trainingkit.compat.distributed import gloo_backend

    is_lazy = not eager and connects_lazily(max(sizes))
    sockets = sum(GROUP_FILES + (count_first_peers(size) if is_lazy else size - 1) for size in sizes)
    reserve_open_files(sockets, f"a process group of {max(sizes):,} ranks", possible=sum(sizes) if is_lazy else 0)
    sets_variable = is_lazy and LAZY_VARIABLE not in os.environ
    new_groups: list[ProcessGroup] = []
    with contextlib.ExitStack() as stack:
        if sets_variable:  # The groups that a script creates later stay as they are.
            os.environ[LAZY_VARIABLE] = "1"
            stack.callback(os.environ.pop, LAZY_VARIABLE, None)
        yield new_groups
    if not is_lazy:
        return
    for group in new_groups:
        if (backend := gloo_backend(group)) is not None:
            backend.barrier().wait()


def _dial_store(agent: LocalAgent, address: Address, timeout_s: float) -> int:
    """Wait until another host's store can be reached, and return the local port that leads to it."""
    from torch.distributed import DistNetworkError

    deadline = time.monotonic() + timeout_s
    while True:
        try:
            return agent.dial(*address, timeout_s=max(STORE_RETRY_S, deadline - time.monotonic()))
        except OSError as error:
            if time.monotonic() >= deadline:
                raise DistNetworkError(f"Failed to connect to the store of another host: {error}") from error
        time.sleep(STORE_RETRY_S)


def _tunneled_gloo_device(store: Store, rank: int, ranks: int, timeout: datetime.timedelta) -> Any:
    """Create a Gloo device on this host's tunnel address, and forward the other ranks' Gloo ports to this host.

    Gloo exchanges its addresses in a private format, and does not tell its port. It is found as the new listener.
    """
    from trainingkit.compat.distributed import gloo_device

    if (agent := active_agent()) is None:
        return None
    with _NEW_DEVICE:
        before = _listening_ports(agent.ip)
        device = gloo_device(agent.ip)
        opened = _listening_ports(agent.ip) - before
    store.set(f"tunnel/{rank}", json.dumps([agent.ip, sorted(opened)]))
    keys = [f"tunnel/{each}" for each in range(ranks)]
    store.wait(keys, timeout)
    for ip, ports in map(json.loads, store.multi_get(keys)):
        for port in ports if ip != agent.ip else ():
            try:
                agent.mirror(ip, port)
            except OSError as error:
                raise RuntimeError(f"Failed to forward port {port} of another host: {error}") from error
    return device


def _listening_ports(ip: str) -> set[int]:
    """Return the ports at `ip` on which this process listens. psutil would read the kernel's whole table of sockets."""
    ports = set()
    for descriptor, inode in open_sockets():
        with contextlib.suppress(OSError), borrowed_socket(descriptor, inode) as each:
            is_listener = each.family == socket.AF_INET and each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            if is_listener and (address := bound_address(each)).host == ip:
                ports.add(address.port)
    return ports


def open_sockets() -> set[tuple[int, int]]:
    """Return the file descriptor of each socket of this process, with the inode that tells whether it was reused."""
    sockets = set()
    for descriptor in map(int, os.listdir("/dev/fd")):  # noqa: PTH208  Paths would take longer than the system calls.
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode):
                sockets.add((descriptor, status.st_ino))
    return sockets


@contextlib.contextmanager
def borrowed_socket(descriptor: int, inode: int) -> Iterator[socket.socket]:
    """Yield an entry of `open_sockets` as a socket, which stays open. Raise OSError if its owner has closed it."""
    copy = os.dup(descriptor)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, copy)
        if os.fstat(copy).st_ino != inode:
            raise OSError("the file descriptor has been reused")
        # The type is only a label. Without the flag, a default timeout would make the owner's socket non-blocking.
        connection = socket.socket(type=socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), fileno=copy)
        stack.callback(connection.detach)
        yield connection


def enlarge_send_buffers(sockets: Iterable[tuple[int, int]]) -> None:
    """Enlarge the send buffer of each socket, given as (descriptor, inode). Do nothing if a tunnel is active."""
    if active_agent() is not None:
        return
    for descriptor, inode in sockets:
        with contextlib.suppress(OSError), borrowed_socket(descriptor, inode) as connection:
            if connection.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < SEND_BUFFER_BYTES:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)


def _interface_to(store: Store, backend: str) -> contextlib.AbstractContextManager[None]:
    """Return a context in which new groups use the interface that routes to the store's host."""
    from trainingkit.compat.distributed import master_address

    use_tunnel()
    if "nccl" in backend:
        select_nccl_interface(master_address(store))
    return reachable_interface(master_address(store))
