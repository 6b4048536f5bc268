"""The sockets of an agent: TLS from the run's secret, the public port, and connections that read messages or bytes.

The secret is an Ed25519 private key. Every host derives the same self-signed certificate from it, presents it, and
trusts no other. OpenSSL does everything else.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import datetime
import errno
import socket
import ssl
import struct
from collections.abc import Callable, Coroutine
from typing import Any, ClassVar, NamedTuple, Protocol

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from trainingkit.cluster.tunnel.protocol import MAX_MESSAGE_BYTES, REFUSED, connection_error, decode, encode
from trainingkit.core.system import memfd_create

HANDSHAKE_S = 10.0
NEXT_ADDRESS_S = 0.25
"""The head start that each address of a host gets over the next one (Happy Eyeballs, RFC 8305)."""
MAX_HANDSHAKES = 256
"""The limit on connections that have not been authenticated yet."""
BACKLOG_S, MIN_BACKLOG_BYTES, MAX_BACKLOG_BYTES = 0.05, 16 << 10, 1 << 20
"""How much unsent data the kernel holds for a lane. Less costs CPU time, and more delays the next small message."""
FLUSH_S = 120.0
"""How long a closed connection may take to deliver its remaining data."""
UNUSED_IP = "127.63.255.254"
"""A loopback address outside the tunnel's range, on which nothing is expected to listen."""
_VALIDITY = datetime.datetime(1950, 1, 1), datetime.datetime(9999, 12, 31)
"""The widest range that a certificate can have, so that a wrong clock does no harm."""
_KEEPALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 60}
"""Refreshes the NAT entries of idle connections, and gives up after 15 minutes, as TCP does for busy ones."""
MAX_OUTAGE_S = 3600
"""How long a lane outlasts silence instead. Scripts wait for their collectives for 30 minutes, or for longer."""
_TCP_INFO = struct.Struct("68xII72xI")
"""The smoothed round-trip time, its variation and the shortest one in Linux's `tcp_info`, in microseconds."""
_TCP_ACTIVITY = struct.Struct("24xI24xII")
"""The unacknowledged segments in `tcp_info`, and the milliseconds since data and an acknowledgment have arrived."""
_TCP_NOTSENT_LOWAT = 25
"""The option of Linux, whose name conda's builds of Python lack."""
_TCP_PACING = struct.Struct("104xQ")
"""The pacing rate in `tcp_info`, in bytes per second."""
_TCP_SENDING = struct.Struct("2xB13xI48xI28xI40xII")
"""The fields of `SendState` in `tcp_info`."""
_TASKS: set[asyncio.Task[None]] = set()
_READ_BUFFER = memoryview(bytearray(512 << 10))
"""All connections read into this buffer, one at a time."""


class SendState(NamedTuple):
    """The kernel's view of what a TCP connection sends.

    Args:
        timeouts: How often in a row the oldest packet has timed out.
    """

    timeouts: int = 0
    segment_bytes: int = 0
    round_trip_us: int = 0
    retransmissions: int = 0
    unsent_bytes: int = 0
    shortest_us: int = 0


class Consumer(Protocol):
    """Takes over the data and the events of a `Stream`."""

    def read_limit(self) -> int:
        """Return the largest number of bytes that the next `on_data` may get."""
        ...

    def on_data(self, data: memoryview) -> None:
        """Handle bytes that have arrived. They are valid only during the call."""

    def on_writable(self) -> None:
        """Handle that the connection has room for more data again."""

    def on_closed(self) -> None:
        """Handle the end of the connection."""


class Stream(asyncio.BufferedProtocol):
    """A connection that is read message by message, until `attach` hands it to a consumer.

    Args:
        serve: Handles an accepted connection. If it raises OSError, the connection is closed.

    Attributes:
        carries_data: Whether it transports the run's data, which an agent delivers before it exits.
        backlog_bytes: The latest result of `limit_backlog`, or 0.
        closed: Set once the socket is closed.
    """

    OPEN: ClassVar[set[Stream]] = set()
    """All connections of this process. The event loop keeps no reference to those that are paused."""
    sent_bytes: ClassVar[int] = 0
    """What this process has sent to other hosts, without the headers of TLS and TCP."""

    def __init__(self, serve: Callable[[Stream], Coroutine[Any, Any, None]] | None = None) -> None:
        self.carries_data = False
        self.backlog_bytes = 0
        self.closed = asyncio.Event()
        self._serve = serve
        self._transport: Any = None
        self._is_remote = False
        self._error: Exception | None = None
        self._buffer = bytearray()
        self._consumer: Consumer | None = None
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()

    @property
    def is_open(self) -> bool:
        """Whether the connection has been made, and neither side has closed it."""
        return self._transport is not None

    @property
    def is_writable(self) -> bool:
        """Whether there is room for more data, or the connection has ended."""
        return self._writable.is_set()

    def extra_info(self, name: str) -> Any:
        """Return the transport's "socket", "peername" or "ssl_object". Raise OSError if it has none."""
        if not self.is_open or (value := self._transport.get_extra_info(name)) is None:
            raise ConnectionResetError
        return value

    def round_trips_s(self) -> tuple[float, float]:
        """Return a high estimate of the round-trip time under the current load, and the shortest one, or zeros."""
        with contextlib.suppress(OSError, struct.error):
            info = self.extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            mean_us, variation_us, shortest_us = _TCP_INFO.unpack(info)
            return (mean_us + 4 * variation_us) / 1e6, min(mean_us, shortest_us) / 1e6
        return 0.0, 0.0

    def send_state(self) -> SendState:
        """Return the kernel's counters, or zeros if there are none."""
        with contextlib.suppress(OSError, struct.error):
            info = self.extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_SENDING.size)
            return SendState(*_TCP_SENDING.unpack(info))
        return SendState()

    def is_moving(self, within_s: float) -> bool:
        """Return whether the other side has sent or acknowledged data in the last `within_s` seconds."""
        with contextlib.suppress(OSError, struct.error):
            info = self.extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_ACTIVITY.size)
            unacknowledged, data_ms, acknowledgment_ms = _TCP_ACTIVITY.unpack(info)
            return min(data_ms, acknowledgment_ms if unacknowledged else data_ms) < 1000 * within_s
        return False

    def limit_backlog(self) -> int:
        """Limit the unsent data below this TLS connection to `BACKLOG_S` at its current rate, and return that size."""
        with contextlib.suppress(OSError, struct.error):
            connection = self.extra_info("socket")
            if not self.backlog_bytes:
                self.backlog_bytes = MAX_BACKLOG_BYTES
                self._transport.set_write_buffer_limits(1, 0)
            (rate,) = _TCP_PACING.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_PACING.size))
            size = min(max(int(rate * BACKLOG_S), MIN_BACKLOG_BYTES), MAX_BACKLOG_BYTES) if rate else MAX_BACKLOG_BYTES
            connection.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size)
            self.backlog_bytes = size
        return self.backlog_bytes or MAX_BACKLOG_BYTES

    def outlast_outages(self) -> None:
        """Keep this TCP connection open through up to `MAX_OUTAGE_S` without an answer."""
        with contextlib.suppress(OSError):
            self.extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * MAX_OUTAGE_S)

    def send(self, kind: str, *fields: Any) -> None:
        """Send a message, unless the connection has ended."""
        self.write(encode(kind, *fields))

    def write(self, data: bytes) -> None:
        """Send bytes, unless the connection has ended."""
        if data and self.is_open and not self._transport.is_closing():
            self._transport.write(data)
            if self._is_remote:
                Stream.sent_bytes += len(data)

    async def drain(self) -> None:
        """Wait until there is room for more data, or the connection has ended."""
        await self._writable.wait()

    async def receive(self, *kinds: str, timeout_s: float | None = None) -> list[Any]:
        """Return the next message, which must be one of `kinds`.

        Raises:
            ConnectionResetError: If the other side has closed or reset the connection.
            OSError: If it has failed in another way, or timed out.
        """
        async with asyncio.timeout(timeout_s):
            while not (end := self._buffer.find(b"\n") + 1) and len(self._buffer) <= MAX_MESSAGE_BYTES:
                if not await self._wait_for_data():
                    is_failure = isinstance(self._error, OSError) and not isinstance(self._error, ConnectionError)
                    raise OSError(str(self._error)) if is_failure else ConnectionResetError("the connection was closed")
        return decode(self._take(end or len(self._buffer)), *kinds)

    async def read(self) -> bytes:
        """Return the bytes that have arrived, waiting for at least one. Return none once the connection has ended."""
        while not self._buffer and await self._wait_for_data():
            pass
        return self._take(len(self._buffer))

    def attach(self, consumer: Consumer) -> None:
        """Pass the unread data, and all that follows, to `consumer`."""
        self._consumer = consumer
        if self._buffer:
            consumer.on_data(memoryview(self._take(len(self._buffer))))
        if not self.is_open:
            consumer.on_closed()

    def close(self) -> None:
        """Close the connection after the data that has been written. Safe to call twice."""
        transport, self._transport = self._transport, None
        if transport is not None and not transport.is_closing():
            transport.resume_reading()  # TLS must read the other side's confirmation
            transport.close()
        self._readable.set()
        self._writable.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start serving the connection."""
        self._transport = transport
        self._is_remote = transport.get_extra_info("ssl_object") is not None
        Stream.OPEN.add(self)
        if (connection := transport.get_extra_info("socket")).family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        if self._serve is not None:
            spawn(self._close_on_error(self._serve(self)))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the memory for the next read."""
        return _READ_BUFFER[: self._consumer.read_limit()] if self._consumer else _READ_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on or buffer the data that has been read."""
        if self._consumer is not None:
            self._consumer.on_data(_READ_BUFFER[:nbytes])
            return
        self._buffer += _READ_BUFFER[:nbytes]
        self._readable.set()
        if len(self._buffer) > MAX_MESSAGE_BYTES:
            self.set_reading(False)

    def connection_lost(self, exc: Exception | None) -> None:
        """Wake the waiting tasks, and tell the consumer."""
        self._transport, self._error = None, exc
        self.close()
        self.closed.set()
        Stream.OPEN.discard(self)
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            consumer.on_closed()

    def pause_writing(self) -> None:
        """Note that there is no room for more data."""
        if self.is_open:
            self._writable.clear()

    def resume_writing(self) -> None:
        """Note that there is room again, and tell the consumer."""
        self._writable.set()
        if self._consumer is not None:  # not at once, because the transport does not expect to be closed in this call
            asyncio.get_running_loop().call_soon(self._consumer.on_writable)

    def set_reading(self, is_reading: bool) -> None:
        """Pause or resume reading. During a pause, TCP slows down the sender."""
        if self.is_open and not self._transport.is_closing():
            (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    def _take(self, count: int) -> bytes:
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        if len(self._buffer) <= MAX_MESSAGE_BYTES:
            self.set_reading(True)
        return data

    async def _wait_for_data(self) -> bool:
        if not self.is_open:
            return False
        self._readable.clear()
        await self._readable.wait()
        return True

    async def _close_on_error(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except OSError:
            self.close()


def spawn(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run a coroutine in the background. The event loop itself keeps only a weak reference to a task."""
    task = asyncio.create_task(work)
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    return task


def tls_context(secret: bytes, *, is_server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that proves knowledge of the secret, and demands the same of the other side."""
    key = Ed25519PrivateKey.from_private_bytes(secret)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "host")])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(_VALIDITY[0]).not_valid_after(_VALIDITY[1])
    certificate = builder.sign(key, None).public_bytes(Encoding.PEM)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=certificate.decode())
    if is_server:
        context.num_tickets = 0
    with open(memfd_create("key"), "wb", buffering=0) as file:  # ssl reads keys only from paths
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context


async def accept_tls(
    listener: socket.socket,
    context: ssl.SSLContext,
    serve: Callable[[Stream], Coroutine[Any, Any, None]],
    on_error: Callable[[OSError], object],
) -> None:
    """Accept connections forever, and serve those whose peer has proved that it knows the secret.

    At `MAX_HANDSHAKES`, a new connection displaces the oldest one of the address that has the most. Idle connections
    therefore cannot lock out a host, whose handshake takes one round trip.
    """
    loop, pending = asyncio.get_running_loop(), dict[socket.socket, str]()
    listener.setblocking(False)

    async def authenticate(connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            await loop.connect_accepted_socket(
                lambda: Stream(serve),
                connection,
                ssl=context,
                ssl_handshake_timeout=HANDSHAKE_S,
                ssl_shutdown_timeout=FLUSH_S,
            )
        pending.pop(connection, None)

    while True:
        await asyncio.sleep(0)  # `sock_accept` does not yield while connections are queued
        try:
            connection, peer = await loop.sock_accept(listener)
        except OSError as error:  # for example, no file descriptor is left
            on_error(error)
            await asyncio.sleep(0.1)
            continue
        if len(pending) >= MAX_HANDSHAKES:
            ((busiest, _),) = collections.Counter(pending.values()).most_common(1)
            oldest = next(each for each, ip in pending.items() if ip == busiest)
            del pending[oldest]
            with contextlib.suppress(OSError):
                oldest.shutdown(socket.SHUT_RDWR)
        pending[connection] = peer[0]
        spawn(authenticate(connection))


async def connect_local(source: str, ip: str, port: int) -> Stream:
    """Connect to a listener that is bound to exactly `ip`, which sees the connection come from `source`.

    A service on all addresses, such as Jupyter or sshd, would answer at `ip` too, and is treated as absent.
    """
    if not port or has_wildcard_listener(port):
        raise connection_error(REFUSED)
    loop, connection = asyncio.get_running_loop(), socket.socket()
    try:
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a mirror may need this port later
        connection.bind((source, 0))
        await loop.sock_connect(connection, (ip, port))
    except BaseException:
        connection.close()
        raise
    return (await loop.create_connection(Stream, sock=connection))[1]


def has_wildcard_listener(port: int) -> bool:
    """Return whether a service listens on this port of all addresses, which prevents binding it on any one of them."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((UNUSED_IP, port))
        except OSError as error:
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):  # a privileged port is not this user's either
                raise
            return True
    return False
