"""How a launcher or a worker uses its host's agent. It needs only the host's address, and never the secret.

Each request is one connection to the agent's Unix socket. A failure of the agent itself is reported as an unreachable
host, never as a refusal, which would mean that a peer has ended.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.cluster.tunnel.protocol import (
    MAX_MESSAGE_BYTES,
    OK,
    UNREACHABLE,
    ConnectedHost,
    agent_socket_name,
    connection_error,
    decode,
    encode,
    is_same_user,
    is_tunnel_address,
)
from trainingkit.core.errors import ClusterError
from trainingkit.core.exitcodes import FAILED

TUNNEL_VARIABLE = "TRAININGKIT_TUNNEL"
"""The environment variable that holds this host's address while a tunnel is active."""
REQUEST_S = 30.0
_ATTACHMENTS: dict[tuple[int, str], socket.socket] = {}
"""The connections that tie this process to its agent, by process ID (which a fork changes) and address."""


@dataclass(frozen=True)
class AgentState:
    """What an agent knows about the tunnel.

    Args:
        hub_ip, fan_out_port: The hub's address in the tunnel, and the port there that serves `fan_out`.
        steady_s: For how long the hub has been heard without a gap. It is 0 while the hub is silent or lost.
        times_reported_ended: How often the hub has told the other hosts that this one had ended.
        hosts: The hosts that the hub heard as of the last contact with it, the hub first and then by age.
        direct: The hosts that this one reaches without passing through a third.
        ended_hubs: The addresses of former hubs that were killed while in contact, and have been replaced.
        launch: The ID of the only launch that may train, as the hub has decided, or "" if no host has claimed one.
        own_launch: The ID that this host has claimed, or "".
        busy: The hosts with which this one has exchanged bulk data in the last few seconds.
        is_hub_down: Whether the hub's port has refused or closed the latest attempt to reconnect.
        sent_bytes: All that this host has sent to the others, including what it has forwarded.
        nearest_ping_ms: The shortest round trip to a host that has connected to this one, or 0 if it is unknown.
    """

    hub_ip: str
    fan_out_port: int
    steady_s: float
    times_reported_ended: int
    hosts: list[ConnectedHost]
    direct: list[str]
    ended_hubs: list[str]
    launch: str = ""
    own_launch: str = ""
    busy: Sequence[str] = ()
    is_hub_down: bool = False
    sent_bytes: int = 0
    nearest_ping_ms: int = 0

    def next_hop(self, ip: str) -> str:
        """Return the host to which this one sends the traffic for another."""
        return ip if ip in self.direct else self.hub_ip

    @property
    def is_superseded(self) -> bool:
        """Whether the hub has given its training lock to a different launch than this host's."""
        return bool(self.own_launch) and self.launch not in ("", self.own_launch)


class LocalAgent:
    """The client of the agent that has the address `ip` on this machine."""

    def __init__(self, ip: str) -> None:
        self.ip = ip

    def connect(self, ip: str, port: int, *, timeout_s: float) -> socket.socket:
        """Connect to a port of any host. Both ends see the hosts' addresses in the tunnel.

        Raises:
            ConnectionRefusedError: If the listener has certainly ended.
            OSError: If it cannot be reached.
        """
        if ip == self.ip:
            return socket.create_connection((ip, port), timeout_s, source_address=(self.ip, 0))
        local_port = self.dial(ip, port, timeout_s=timeout_s)
        with _agent_errors():
            return socket.create_connection((ip, local_port), timeout_s, source_address=(self.ip, 0))

    async def connect_async(self, ip: str, port: int) -> socket.socket:
        """Connect like `connect`, from an event loop, and return a non-blocking socket."""
        import asyncio

        loop, connection = asyncio.get_running_loop(), socket.socket()
        try:
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.bind((self.ip, 0))
            if ip == self.ip:
                await loop.sock_connect(connection, (ip, port))
                return connection
            with _agent_errors(), self._send_request(0.0, "dial", ip, port) as request:
                reply = decode(await loop.sock_recv(request, MAX_MESSAGE_BYTES), "result")
            local_port = _port_of(reply)
            with _agent_errors():
                await loop.sock_connect(connection, (ip, local_port))
        except BaseException:
            connection.close()
            raise
        return connection

    def dial(self, ip: str, port: int, *, timeout_s: float) -> int:
        """Connect to another host, and return a single-use port at `ip` that forwards to that connection."""
        return _port_of(self._request(timeout_s, "dial", ip, port))

    def mirror(self, ip: str, port: int) -> None:
        """Make another host's port connectable here, under the same address, for a few minutes.

        A mirror accepts every connection, so unlike `connect` it does not show whether the listener exists.
        """
        _port_of(self._request(REQUEST_S, "mirror", ip, port))

    def disconnect(self, ip: str) -> None:
        """Close the connections of all local processes with another host, without waiting for that host."""
        _port_of(self._request(REQUEST_S, "disconnect", ip))

    def state(self, *, timeout_s: float = REQUEST_S) -> AgentState:
        """Return the agent's view of the hub and the other hosts. Raise OSError if it does not answer."""
        _, hub_ip, port, steady_ms, times, hosts, *rest = self._request(timeout_s, "query")
        return AgentState(hub_ip, port, steady_ms / 1000, times, [ConnectedHost(*each) for each in hosts], *rest)

    def announce(self, port: int) -> None:
        """Advertise to current and future hosts that they can join the run at `port`. Port 0 stops advertising."""
        _port_of(self._request(REQUEST_S, "announce", port))

    def claim(self, launch: str) -> None:
        """Request the hub's training lock, also after reconnecting. Poll `state` for the result."""
        _port_of(self._request(REQUEST_S, "claim", launch))

    def real_address(self, ip: str) -> str:
        """Return the address from which a host reaches the hub, for messages. An unknown `ip` is returned unchanged."""
        with contextlib.suppress(OSError):
            return next((host.real_address for host in self.state().hosts if host.ip == ip), "") or ip
        return ip

    def attach(self) -> None:
        """Keep the agent running while this process lives, and end this process if the agent is killed.

        The other hosts are told that a killed agent's workers have ended, so they must not continue.

        Raises:
            ClusterError: If the agent is not running.
        """
        key = (os.getpid(), self.ip)
        if key in _ATTACHMENTS:
            return
        try:
            with contextlib.ExitStack() as stack:
                connection = stack.enter_context(self._send_request(REQUEST_S, "attach"))
                decode(connection.recv(MAX_MESSAGE_BYTES), "result")
                stack.pop_all()
        except OSError as error:
            raise ClusterError(
                "The process that connects this host to the others is not running.",
                field=TUNNEL_VARIABLE,
                found=self.ip,
                next_step=f"Start this host's command again. Do not set {TUNNEL_VARIABLE} yourself.",
            ) from error
        connection.settimeout(None)
        _ATTACHMENTS[key] = connection
        threading.Thread(target=_exit_with_agent, args=(key, connection), name="trainingkit-agent", daemon=True).start()

    def detach(self) -> None:
        """Undo `attach`, if this process has called it."""
        if connection := _ATTACHMENTS.pop((os.getpid(), self.ip), None):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def _request(self, timeout_s: float, kind: str, *fields: Any) -> list[Any]:
        with _agent_errors(), self._send_request(timeout_s, kind, *fields) as request, request.makefile("rb") as file:
            return decode(file.readline(MAX_MESSAGE_BYTES), "state" if kind == "query" else "result")

    def _send_request(self, timeout_s: float, kind: str, *fields: Any) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(timeout_s)
            connection.connect(agent_socket_name(self.ip))
            if not is_same_user(connection):
                raise PermissionError("the agent belongs to another user")
            connection.sendall(encode(kind, *fields))
        except BaseException:
            connection.close()
            raise
        return connection


def tunnel_address() -> str:
    """Return this host's address if this process belongs to a run that uses a tunnel, and otherwise ""."""
    ip = os.environ.get(TUNNEL_VARIABLE, "")
    return ip if is_tunnel_address(ip) else ""


def active_agent() -> LocalAgent | None:
    """Return this host's agent if this process belongs to a run that uses a tunnel, and otherwise None."""
    ip = tunnel_address()
    return LocalAgent(ip) if ip else None


def agent_for(host: str) -> LocalAgent | None:
    """Return the active agent if `host` is an address in its tunnel, and otherwise None."""
    return active_agent() if is_tunnel_address(host) else None


@contextlib.contextmanager
def _agent_errors() -> Iterator[None]:
    try:
        yield
    except ConnectionError as error:
        raise connection_error(UNREACHABLE) from error


def _port_of(reply: list[Any]) -> int:
    _, result, port = reply
    if result != OK:
        raise connection_error(result)
    return port


def _exit_with_agent(key: tuple[int, str], connection: socket.socket) -> None:
    with connection, contextlib.suppress(OSError):
        connection.recv(1)
    if _ATTACHMENTS.get(key) is connection:
        with contextlib.suppress(OSError):
            os.write(2, b"The process that connects this host to the others was killed, so this worker exits.\n")
        os._exit(FAILED)
