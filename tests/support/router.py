"""A port mapping on loopback that can stall and reset its connections, without root."""

from __future__ import annotations

import contextlib
import queue
import socket
import threading

from trainingkit.cluster.network import Address, ThreadedServer, listen


class Router:
    """Proxies TCP connections to a loopback port. In each direction, they share one unbounded queue.

    Attributes:
        is_up: While it is cleared, nothing is delivered, not even the end of a connection.
    """

    def __init__(self, port: int) -> None:
        self.is_up = threading.Event()
        self.is_up.set()
        self._port, self._connections = port, list[socket.socket]()
        self._queues = queue.SimpleQueue(), queue.SimpleQueue()
        for each in self._queues:
            threading.Thread(target=self._deliver, args=(each,), daemon=True).start()
        self._server = ThreadedServer(listen(Address("127.0.0.1", 0)), self._forward, name="router")
        self.address = self._server.address

    def reset(self) -> None:
        """Shut down all current connections, but keep accepting new ones."""
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._server.close()
        self.reset()
        self.is_up.set()
        for each in self._queues:
            each.put(None)
        for connection in self._connections:
            connection.close()

    def _forward(self, accepted: socket.socket, _peer: str) -> None:
        """Connect an accepted client to the target port, and start a reader thread for each direction."""
        pair = far, near = socket.create_connection(("127.0.0.1", self._port)), accepted.dup()
        self._connections += pair
        for source, sink, pending in zip(pair, (near, far), self._queues, strict=True):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self._read, args=(source, sink, pending), daemon=True).start()

    def _read(self, source: socket.socket, sink: socket.socket, pending: queue.SimpleQueue) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 14):
                pending.put((sink, data))
        pending.put((sink, b""))

    def _deliver(self, pending: queue.SimpleQueue) -> None:
        for sink, data in iter(pending.get, None):
            self.is_up.wait()
            with contextlib.suppress(OSError):
                sink.sendall(data) if data else sink.shutdown(socket.SHUT_RDWR)
