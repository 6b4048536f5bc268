"""The addresses of hosts in a tunnel, and the messages that agents exchange with each other and with local processes.

A message is one line of JSON: a list of its kind and its fields. `SCHEMAS` lists all of them, and `decode` accepts
nothing else. After `lane`, a connection carries the frames of `channels` instead.
"""

from __future__ import annotations

import errno
import json
import os
import re
import secrets
import socket
import struct
from collections.abc import Callable
from typing import Any, NamedTuple

VERSION = 4
"""The version of these messages. `register` and `rejected` must keep their fields in all versions."""
MAX_MESSAGE_BYTES = 1 << 16
MAX_HOSTS = 128
OK, REFUSED, UNREACHABLE, PORT_IN_USE = "ok", "refused", "unreachable", "port in use"
EXHAUSTED = "exhausted"
"""The result if an agent has no file descriptor left. Local processes see it as `UNREACHABLE`."""
_ERROR_NUMBERS = {
    REFUSED: errno.ECONNREFUSED,
    UNREACHABLE: errno.EHOSTUNREACH,
    PORT_IN_USE: errno.EADDRINUSE,
    EXHAUSTED: errno.EUSERS,
}
_BYTE = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_TUNNEL_ADDRESS = re.compile(rf"127\.(?:6[4-9]|[7-9][0-9]|1[01][0-9]|12[0-7])\.{_BYTE}\.{_BYTE}")
_NAME = re.compile(r"[\w.:%-]{0,253}", re.ASCII)
_CREDENTIALS = struct.Struct("iII")


class ProtocolError(ConnectionError):
    """The other side sent something that is not an expected message. The error never quotes it."""


class ConnectedHost(NamedTuple):
    """A host that is connected to the hub.

    Args:
        ip: Its address in the tunnel.
        real_address: The address from which it reaches the hub.
        lobby_port: The port at `ip` on which it admits other hosts to the run, or 0.
        direct_host, direct_port: Its own TLS port. The port is 0 if it has none.
        launch: The ID of the launch in which it trains or wants to start training, or "".
    """

    ip: str
    real_address: str = ""
    lobby_port: int = 0
    direct_host: str = ""
    direct_port: int = 0
    launch: str = ""


def is_tunnel_address(value: object) -> bool:
    """Return whether a value is an IP address in 127.64.0.0/10, the range from which hosts take theirs."""
    return isinstance(value, str) and _TUNNEL_ADDRESS.fullmatch(value) is not None


def random_address() -> str:
    """Return a random tunnel address. With four million of them, collisions are unlikely without coordination."""
    return f"127.{64 + secrets.randbelow(64)}.{secrets.randbelow(256)}.{1 + secrets.randbelow(254)}"


def agent_socket_name(ip: str) -> str:
    """Return the name of an agent's Unix socket. It is in the abstract namespace, so it leaves no file behind."""
    return f"\0trainingkit-tunnel-{ip}"


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the other end of a Unix socket belongs to this user. Abstract sockets have no permissions."""
    _, user, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return user == os.geteuid()


def connection_error(result: str) -> OSError:
    """Return the error that a direct connection would raise for this result."""
    return OSError(_ERROR_NUMBERS[result], os.strerror(_ERROR_NUMBERS[result]))


_Check = Callable[[Any], bool]


def _integer(limit: int) -> _Check:
    return lambda value: type(value) is int and 0 <= value < limit


def _list_of(check: _Check) -> _Check:
    return lambda value: isinstance(value, list) and len(value) <= MAX_HOSTS and all(map(check, value))


def _matches(values: Any, checks: tuple[_Check, ...]) -> bool:
    if not isinstance(values, list) or len(values) != len(checks):
        return False
    return all(check(value) for check, value in zip(checks, values, strict=True))


def _flag(value: Any) -> bool:
    return isinstance(value, bool)


def _name(value: Any) -> bool:
    return isinstance(value, str) and _NAME.fullmatch(value) is not None


def _text(value: Any) -> bool:
    return isinstance(value, str) and value.isprintable()


_ip, _port, _count = is_tunnel_address, _integer(1 << 16), _integer(1 << 53)
_hosts = _list_of(lambda value: _matches(value, (_ip, _name, _port, _name, _port, _name)))
_addresses = _list_of(lambda value: _matches(value, (_text, _port)))


def _lease(value: Any) -> bool:
    return value is None or _matches(value, (_name, _port, _name, _port, _count))


SCHEMAS: dict[str, tuple[_Check, ...]] = {
    # The first message of a TLS connection
    "register": (_count, _ip),  # version, sender. The connection becomes the sender's control connection.
    "lane": (_ip, _count, _flag),  # sender, its number for the trunk, whether this is the bulk lane
    "extra_lane": (_ip, _count),  # sender, its number for the trunk. Each side then confirms with a ping.
    "probe": (_text,),  # padding that fills a packet. It is sent back, and `lane` follows.
    # The payload of a channel's first frame
    "open": (_ip, _ip, _port),  # source, target, port
    # Control connections
    "welcome": (_ip, _port, _flag),  # sender, its fan-out port, whether it had reported the receiver as ended
    "rejected": (_text,),
    "offer": (_port, _name, _port, _name),  # the last four fields of `ConnectedHost`
    "hosts": (_hosts, _name),  # the hosts that the hub hears, and the launch that may train
    "ping": (),
    "goodbye": (),  # the sender's launcher and workers have ended
    # Requests of local processes
    "dial": (_ip, _port),
    "mirror": (_ip, _port),
    "disconnect": (_ip,),
    "announce": (_port,),
    "claim": (_name,),  # launch
    "attach": (),
    "query": (),
    "gather": (_name, _count, _count),  # group, rank, number of ranks. It is sent to the hub's fan-out port.
    # Replies
    "result": (lambda value: value in (OK, REFUSED, UNREACHABLE, PORT_IN_USE), _port),
    "state": (
        _name,
        _port,
        _count,
        _count,
        _hosts,
        _list_of(_ip),
        _list_of(_ip),
        _name,
        _name,
        _list_of(_ip),
        _flag,
        _count,
        _count,
    ),  # see `local.AgentState`
    # Between an agent and the process that has started it
    "start": (_name, _flag, _count, _addresses, _name, _port, _flag, _flag, _lease, _count),  # see `agent.Settings`
    "event": (_name, _text),
    "close": (),
}


def encode(kind: str, *fields: Any) -> bytes:
    """Serialize a message, including its line break."""
    return json.dumps([kind, *fields], separators=(",", ":")).encode() + b"\n"


def decode(line: bytes, *kinds: str) -> list[Any]:
    """Parse a line into the message's kind and its fields.

    Raises:
        ProtocolError: If it is too long, incomplete, malformed, or not one of `kinds`.
    """
    if len(line) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"a message is longer than {MAX_MESSAGE_BYTES} bytes")
    if not line.endswith(b"\n"):
        raise ProtocolError("the connection ended before a complete message")
    try:
        message = json.loads(line.decode("ascii"))
    except ValueError, RecursionError:
        raise ProtocolError("a message is not valid JSON") from None
    if not (isinstance(message, list) and message and message[0] in kinds):
        raise ProtocolError("a message is of an unexpected kind")
    if not _matches(message[1:], SCHEMAS[message[0]]):
        raise ProtocolError("a message has invalid fields")
    return message
