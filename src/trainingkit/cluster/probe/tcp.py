"""Test one TCP link between two hosts, without torch.distributed, which hangs on the links that need diagnosis.

A `LinkServer` greets each client with its token and the address that the connection came from. It then echoes `PING`,
and answers `STREAM` with data until the client disconnects.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
import uuid
from collections.abc import Iterator

from trainingkit.cluster.network import Address, ThreadedServer, connect, listen

TIMEOUT_S = 20.0
PING, STREAM = b"p", b"s"
PINGS = 5
WARMUP_S, MEASURE_S = 1.0, 1.5
"""The transfer is timed after TCP's slow start and after the burst that a rate limiter allows."""
CHUNK_BYTES = 1 << 18
GREETING_BYTES = 128


class LinkServer:
    """Answers link tests on a random port of one address, as Gloo and NCCL would listen.

    Args:
        stream_s: The longest time for which it sends to one client.

    Attributes:
        token: Distinguishes this server from another machine with the same private address.
    """

    def __init__(self, ip: str, *, stream_s: float = TIMEOUT_S) -> None:
        self.token = uuid.uuid4().hex
        self._stream_s = stream_s
        self._server = ThreadedServer(
            listen(Address(ip, 0), backlog=socket.SOMAXCONN), self._answer, name="trainingkit-links"
        )
        self.address = Address(ip, self._server.address.port)

    def close(self) -> None:
        """Stop listening."""
        self._server.close()

    def _answer(self, connection: socket.socket, peer_ip: str) -> None:
        connection.settimeout(TIMEOUT_S)
        connection.sendall(f"{self.token} {peer_ip}\n".encode())
        while (request := connection.recv(1)) == PING:
            connection.sendall(PING)
        if request == STREAM:
            chunk = os.urandom(CHUNK_BYTES)  # random, as a tunnel may compress
            deadline = time.monotonic() + self._stream_s
            while time.monotonic() < deadline:
                connection.send(chunk)


def translated_address(address: Address, token: str) -> str:
    """Return this host's address as a server sees it after NAT, or "" if there is no NAT.

    Raises:
        OSError: If the server cannot be reached.
    """
    with _connect(address, token) as (connection, seen_as):
        return "" if seen_as == connection.getsockname()[0] else seen_as


def measure_download(
    address: Address, token: str, warmup_s: float = WARMUP_S, seconds: float = MEASURE_S, pings: int = PINGS
) -> tuple[float, list[float]]:
    """Return the bits per second that one TCP stream receives from a server, and each round-trip time in seconds.

    Raises:
        OSError: If the connection fails or stalls.
    """
    with _connect(address, token) as (connection, _):
        round_trips_s = [_ping(connection) for _ in range(pings)]
        connection.sendall(STREAM)
        _receive_rate(connection, warmup_s)
        return _receive_rate(connection, seconds), round_trips_s


@contextlib.contextmanager
def _connect(address: Address, token: str) -> Iterator[tuple[socket.socket, str]]:
    with connect(address, timeout_s=TIMEOUT_S) as connection:
        with connection.makefile("rb") as file:
            answer, _, seen_as = file.readline(GREETING_BYTES).decode(errors="replace").strip().partition(" ")
        if answer != token:
            raise ConnectionError("another program or machine answered")
        yield connection, seen_as


def _ping(connection: socket.socket) -> float:
    begin = time.perf_counter()
    connection.sendall(PING)
    _receive(connection)
    return time.perf_counter() - begin


def _receive_rate(connection: socket.socket, seconds: float) -> float:
    begin, received = time.perf_counter(), _receive(connection)
    while (elapsed := time.perf_counter() - begin) < seconds:
        received += _receive(connection)
    return 8 * received / elapsed


def _receive(connection: socket.socket) -> int:
    if data := connection.recv(CHUNK_BYTES):
        return len(data)
    raise ConnectionError("the connection was closed")
