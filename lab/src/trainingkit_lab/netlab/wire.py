"""Messages between `Lab` and its holder process: one JSON object per Unix socket packet, plus file descriptors."""

from __future__ import annotations

import json
import socket
from collections.abc import Sequence
from typing import Any

from trainingkit.core.errors import ClusterError, TrainingKitError

PACKET_BYTES = 1 << 22
MAX_FDS = 8
SEND_BUFFER_BYTES = 1 << 21


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Create a pair of connected sockets that preserve message boundaries."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
    return ends


def send(end: socket.socket, message: dict[str, Any], files: Sequence[int] = ()) -> None:
    """Send one message. Raise OSError on failure, with EMSGSIZE if the message exceeds the socket buffer."""
    socket.send_fds(end, [json.dumps(message).encode()], files)


def receive(end: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    """Return the next message and its file descriptors, or None if the peer has disconnected."""
    try:
        data, files, _flags, _address = socket.recv_fds(end, PACKET_BYTES, MAX_FDS)
    except ConnectionResetError:
        return None
    return (json.loads(data), files) if data else None


def pack_error(error: TrainingKitError) -> dict[str, Any]:
    """Encode a `ClusterError` as a message."""
    found = None if error.found is None else str(error.found)
    details = {"field": error.field, "found": found, "expected": error.expected, "next_step": error.next_step}
    return {"error": {"problem": error.problem, **details}}


def unpack(message: dict[str, Any]) -> dict[str, Any]:
    """Return the message, or raise the `ClusterError` that it encodes."""
    if "error" in message:
        details = dict(message["error"])
        raise ClusterError(details.pop("problem"), **details)
    return message
