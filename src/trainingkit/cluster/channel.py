"""A TCP connection between two launchers that carries one JSON message per line."""

from __future__ import annotations

import contextlib
import functools
import json
import queue
import socket
import threading
from typing import Any, NamedTuple

from pydantic import TypeAdapter, ValidationError

from trainingkit.core.errors import ClusterError

MAX_LINE_BYTES = 4 << 20
CLOSED = "closed"
"""The kind of a channel's last message: the peer disconnected, or sent something that is not a message."""
_KEEPALIVE = {"TCP_KEEPIDLE": 60, "TCP_KEEPINTVL": 30, "TCP_KEEPCNT": 30}
"""Keeps idle connections open through NAT, and drops a peer that has been silent for 16 minutes."""


class Message(NamedTuple):
    """A received message. Its `body` is unvalidated JSON."""

    sender: Channel
    kind: str
    body: Any


class Channel:
    """Sends messages to one peer, and puts the peer's messages into `inbox` from a background thread.

    Args:
        first_line_bytes: The limit on the first message, for a peer that may be a stranger.
    """

    def __init__(
        self,
        connection: socket.socket,
        peer_ip: str,
        inbox: queue.Queue[Message],
        *,
        first_line_bytes: int = MAX_LINE_BYTES,
    ) -> None:
        self.peer_ip = peer_ip
        self.local_ip: str = connection.getsockname()[0]
        self._connection = connection
        self._line_bytes = first_line_bytes
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            if hasattr(socket, option):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        self._reader = threading.Thread(target=self._read_loop, args=(inbox,), name="trainingkit-channel", daemon=True)
        self._reader.start()

    def send(self, kind: str, body: Any = None) -> None:
        """Send a message. A broken connection does not raise; it appears in the inbox as `CLOSED`."""
        with contextlib.suppress(OSError):
            self._connection.sendall(encode(kind, body))

    def close(self) -> None:
        """Close the connection and stop the background thread."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._reader.join()
        self._connection.close()

    def _read_loop(self, inbox: queue.Queue[Message]) -> None:
        with (
            contextlib.suppress(OSError, ValueError, TypeError, RecursionError),
            self._connection.makefile("rb") as file,
        ):
            while (line := file.readline(self._line_bytes)).endswith(b"\n"):
                self._line_bytes = MAX_LINE_BYTES
                kind, body = json.loads(line)
                inbox.put(Message(self, str(kind), body))
        inbox.put(Message(self, CLOSED, None))


def encode(kind: str, body: Any) -> bytes:
    """Serialize a message to one line of JSON."""
    return json.dumps([kind, body]).encode() + b"\n"


@functools.cache
def _adapter(schema: Any) -> TypeAdapter[Any]:
    return TypeAdapter(schema)


def parse_body[T](schema: type[T], body: Any) -> T:
    """Convert a message body to `schema`, or raise `ClusterError`."""
    try:
        return _adapter(schema).validate_python(body)
    except ValidationError as error:
        raise ClusterError(
            "Another host sent a malformed message.",
            found=error.errors()[0]["msg"],
            next_step="Check the address, and install the same version of TrainingKit on all hosts.",
        ) from error


def printable(text: str) -> str:
    """Escape the control characters, except newlines, in text from another host."""
    return "".join(char if char.isprintable() or char == "\n" else ascii(char)[1:-1] for char in text)
