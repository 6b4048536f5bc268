"""Test one TCP link between two hosts, without torch.distributed, which hangs on the links that need diagnosis.

A `LinkServer` greets each client with its token and the address that the connection came from. It then echoes `PING`,
and answers `STREAM` with data until the client disconnects.
"""

from __future__ import annotations

import contextlib
import os
import socket
import socketserver
import threading
import time
import uuid
from collections.abc import Iterator

from trainingkit.cluster.network import Address, connect

TIMEOUT_S = 20.0
PING, STREAM = b"p", b"s"
PINGS = 5
WARMUP_S, MEASURE_S = 1.0, 1.5
"""The transfer is timed after TCP's slow start and after the burst that a rate limiter allows."""
CHUNK_BYTES = 1 << 18
GREETING_BYTES = 128


class LinkServer:
    """Answers link tests on a random port of one address, as Gloo and NCCL would listen.

    Attributes:
        token: Distinguishes this server from another machine with the same private address.
    """

    def __init__(self, ip: str) -> None:
        self.token = token = uuid.uuid4().hex

        class Server(socketserver.ThreadingTCPServer):
            address_family = socket.AF_INET6 if ":" in ip else socket.AF_INET
            daemon_threads = True
            request_queue_size = socket.SOMAXCONN

        class Handler(socketserver.BaseRequestHandler):
            def handle(self) -> None:
                with contextlib.suppress(OSError):
                    _answer(self.request, f"{token} {self.client_address[0]}\n")

        self._server = Server((ip, 0), Handler)
        self.address = Address(ip, self._server.server_address[1])
        threading.Thread(target=self._server.serve_forever, args=(0.05,), name="trainingkit-links", daemon=True).start()

    def close(self) -> None:
        """Stop listening."""
        self._server.shutdown()
        self._server.server_close()


def translated_address(address: Address, token: str) -> str:
    """Connect to a server. Return the address to which NAT translated this host's, or "" if there is no NAT.

    Raises:
        OSError: If the server cannot be reached.
    """
    with _connect(address, token) as (connection, seen_as):
        return "" if seen_as == connection.getsockname()[0] else seen_as


def measure_download(address: Address, token: str) -> tuple[float, float]:
    """Return the bits per second that one TCP stream receives from a server, and the round-trip time in seconds.

    Raises:
        OSError: If the connection fails or stalls.
    """
    with _connect(address, token) as (connection, _):
        round_trip_s = min(_ping(connection) for _ in range(PINGS))
        connection.sendall(STREAM)
        _receive_rate(connection, WARMUP_S)
        return _receive_rate(connection, MEASURE_S), round_trip_s


def _answer(connection: socket.socket, greeting: str) -> None:
    connection.settimeout(TIMEOUT_S)
    connection.sendall(greeting.encode())
    while (request := connection.recv(1)) == PING:
        connection.sendall(PING)
    if request == STREAM:
        chunk, deadline = os.urandom(CHUNK_BYTES), time.monotonic() + TIMEOUT_S  # random, as a tunnel may compress
        while time.monotonic() < deadline:
            connection.send(chunk)


@contextlib.contextmanager
def _connect(address: Address, token: str) -> Iterator[tuple[socket.socket, str]]:
    with connect(address, timeout_s=TIMEOUT_S) as connection:
        with connection.makefile("rb") as file:
            found, _, seen_as = file.readline(GREETING_BYTES).decode(errors="replace").strip().partition(" ")
        if found != token:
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
