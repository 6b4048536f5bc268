"""A link between two tunnel agents. Either can open connections over it, although only one needs an open port.

The side that dials has an `Uplink`, and the side that listens has a `Downlink`. They share one control connection,
which carries a ping every second. Each forwarded connection gets a TLS connection of its own, so that the kernel
controls its flow and a heartbeat never waits behind a tensor. Both directions keep `POOL_SIZE` of them ready, and
opening one therefore takes a single round trip, like plain TCP.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import math
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Any

from trainingkit.cluster.tunnel.protocol import OK, UNREACHABLE, VERSION, connection_error
from trainingkit.cluster.tunnel.streams import HANDSHAKE_S, Stream, connect_tls, spawn

PING_S = 1.0
GAP_S = 3.0
"""The pause between messages after which a link no longer counts as steady."""
SILENCE_S = 6.0
"""The pause after which a new control connection is opened, which escapes TCP's backoff and a stale NAT entry."""
OPEN_S = 20.0
POOL_SIZE = 16
"""Enough for the process groups of three hosts, so that a change of members waits for no handshake."""
MAX_SPARES = 4 * POOL_SIZE
MAX_DIALS = 16
"""The limit on one link's concurrent handshakes, so that a new process group stays below the listener's limit."""


class Rejected(ConnectionError):
    """Raised when the other agent passes authentication but refuses this agent's connection."""


class Link:
    """Base class of `Uplink` and `Downlink`, the two ends of a link between agents.

    Attributes:
        control: The control connection, or None while there is none.
    """

    def __init__(self) -> None:
        self.control: Stream | None = None
        self._heard_at = self._steady_since = -math.inf

    @property
    def steady_s(self) -> float:
        """The seconds for which messages have been arriving without a gap, or 0 if none are arriving now."""
        now = time.monotonic()
        return now - self._steady_since if self.control and now - self._heard_at < GAP_S else 0.0

    def send(self, kind: str, *fields: Any) -> None:
        """Send a message on the control connection, if there is one."""
        if self.control is not None:
            self.control.send(kind, *fields)

    async def open(self, source: str, target: str, port: int) -> Stream:
        """Have the other agent connect to a port of `target`.

        Raises:
            ConnectionRefusedError: Only if that agent says so.
            OSError: For any other failure.
        """
        async with asyncio.timeout(OPEN_S):
            stream = await self._take_connection()
            try:
                stream.send("open", source, target, port)
                _, result, _ = await stream.receive("result")
                if result != OK:
                    raise connection_error(result)
            except BaseException:
                stream.close()
                raise
        return stream

    async def _take_connection(self) -> Stream:
        raise NotImplementedError

    def _record_contact(self, *, is_first: bool = False) -> None:
        now = time.monotonic()
        if is_first or now - self._heard_at >= GAP_S:
            self._steady_since = now
        self._heard_at = now


class Uplink(Link):
    """The dialing side of a link. `run` keeps it connected.

    Args:
        own_ip: This host's address in the tunnel.
        retry_s: The delay after a failed attempt to connect.
        on_open: Serves an `open` from the other side, given its connection, source, target and port.
        on_message: Receives `welcome`, `hosts` and `goodbye`.
        on_failure: Receives the error of each failed attempt, and a TimeoutError when the other side falls silent.

    Attributes:
        peer_ip: The other agent's address in the tunnel, as of its latest `welcome`.
        was_closed: Whether the last control connection was closed while it was steady, as when a process is killed.
    """

    def __init__(
        self,
        own_ip: str,
        address: tuple[str, int],
        context: ssl.SSLContext,
        *,
        retry_s: float,
        on_open: Callable[[Stream, str, str, int], Awaitable[None]],
        on_message: Callable[[list[Any]], None],
        on_failure: Callable[[OSError], None],
    ) -> None:
        super().__init__()
        self.address = address
        self.peer_ip = ""
        self.was_closed = False
        self._own_ip = own_ip
        self._context = context
        self._retry_s = retry_s
        self._on_open, self._on_message, self._on_failure = on_open, on_message, on_failure
        self._ready: collections.deque[Stream] = collections.deque()
        self._refills = 0
        self._dials = asyncio.Semaphore(MAX_DIALS)
        self._is_stopped = False

    def stop(self) -> None:
        """Make `run` return instead of connecting again."""
        self._is_stopped = True

    async def run(self) -> None:
        """Connect, and connect again whenever the control connection ends or falls silent."""
        previous = Stream()
        while not self._is_stopped:
            try:
                control, welcome = await self._register()
            except OSError as error:
                self._on_failure(error)
                await asyncio.sleep(self._retry_s)
                continue
            previous.close()  # not earlier, because the hub takes a closed control connection for a killed host
            self._discard_pool()
            previous = self.control = control
            self._record_contact(is_first=True)
            self._on_message(welcome)
            self.peer_ip = welcome[1]
            self._refill_pool()
            await self._follow(control)
        previous.close()
        self._discard_pool()

    async def _register(self) -> tuple[Stream, list[Any]]:
        control = await connect_tls(*self.address, self._context)
        try:
            control.send("register", VERSION, self._own_ip)
            reply = await control.receive("welcome", "rejected", timeout_s=HANDSHAKE_S)
            if reply[0] == "rejected":
                raise Rejected(reply[1])
        except BaseException:
            control.close()
            raise
        return control, reply

    async def _follow(self, control: Stream) -> None:
        pings = spawn(_ping(control))
        try:
            while True:
                message = await control.receive("ping", "call", "hosts", "goodbye", timeout_s=SILENCE_S)
                self._record_contact()
                if message[0] == "call":
                    spawn(self._serve_spare_connection())
                elif message[0] != "ping":
                    self._on_message(message)
        except OSError as error:
            self.was_closed = isinstance(error, ConnectionResetError) and self.steady_s > 0
            self.control = None
            if isinstance(error, TimeoutError):
                self._on_failure(error)
        finally:
            pings.cancel()

    async def _take_connection(self) -> Stream:
        while self._ready and not self._ready[0].is_open:
            self._ready.popleft()
        stream = self._ready.popleft() if self._ready else None
        self._refill_pool()
        return stream or await self._dial()

    async def _dial(self) -> Stream:
        async with self._dials:
            try:
                return await connect_tls(*self.address, self._context)
            except OSError as error:  # a proxy or a firewall may refuse in the name of a host that is alive
                raise connection_error(UNREACHABLE) from error

    def _refill_pool(self) -> None:
        async def add_connection() -> None:
            with contextlib.suppress(OSError):
                self._ready.append(await self._dial())
            self._refills -= 1

        while self.control is not None and len(self._ready) + self._refills < POOL_SIZE:
            self._refills += 1
            spawn(add_connection())

    def _discard_pool(self) -> None:
        while self._ready:
            self._ready.pop().close()

    async def _serve_spare_connection(self) -> None:
        stream = Stream()
        try:
            stream = await self._dial()
            stream.send("spare", self._own_ip)
            _, source, target, port = await stream.receive("open")
            await self._on_open(stream, source, target, port)
        except OSError:
            stream.close()


class Downlink(Link):
    """The listening side of a link. It lasts as long as one control connection.

    Attributes:
        since: When the other agent registered, as a `time.monotonic` value.
        round_trip_s: The round-trip time as of the last ping.
        fastest_round_trip_s: The shortest round trip so far, which has waited in no queue.
    """

    def __init__(self, control: Stream) -> None:
        super().__init__()
        self.control = control
        self.since = time.monotonic()
        self.round_trip_s = self.fastest_round_trip_s = 0.0
        self._last_spares: list[Stream] = []
        self._spares: asyncio.Queue[Stream | None] = asyncio.Queue()

    @property
    def is_silent(self) -> bool:
        """Whether nothing has arrived for `SILENCE_S`."""
        return time.monotonic() - max(self.since, self._heard_at) > SILENCE_S

    async def run(self, on_offer: Callable[[list[Any]], None]) -> str:
        """Serve the control connection, and return how it ended: "goodbye", "closed" by the other side, or "failed".

        Silence alone does not end it. The other side decides when to replace it.
        """
        control, has_pinged = self.control, False
        assert control is not None
        for _ in range(POOL_SIZE):
            control.send("call")
        try:
            while (message := await control.receive("ping", "offer", "goodbye"))[0] != "goodbye":
                self._record_contact()
                if message[0] == "ping":
                    has_pinged, (self.round_trip_s, self.fastest_round_trip_s) = True, control.round_trips_s()
                    control.send("ping")
                else:
                    on_offer(message[1:])
            return "goodbye"
        except OSError as error:  # an agent that gave up waiting for its `welcome` closes without a ping
            return "closed" if isinstance(error, ConnectionResetError) and has_pinged else "failed"
        finally:
            self.close()

    def add_spare(self, stream: Stream) -> None:
        """Add an idle connection that the other agent has opened to the pool, or close it if it is not needed."""
        if self.control is None or self._spares.qsize() >= MAX_SPARES:
            stream.close()
        else:
            self._spares.put_nowait(stream)

    def close(self) -> None:
        """Close the control connection. Forwarded connections stay open, and the spares until `close_spares`."""
        if self.control is not None:
            self.control.close()
            self.control = None
            while not self._spares.empty():
                self._last_spares.append(self._spares.get_nowait() or Stream())
            self._spares.put_nowait(None)

    def has_lost_all_spares(self) -> bool:
        """Return whether the other side has closed the idle connections too, after `close`."""
        return bool(self._last_spares) and not any(each.is_open for each in self._last_spares)

    def close_spares(self) -> None:
        """Close the idle connections, after `close`."""
        while self._last_spares:
            self._last_spares.pop().close()

    async def _take_connection(self) -> Stream:
        while True:
            self.send("call")
            if (stream := await self._spares.get()) is None:
                self._spares.put_nowait(None)  # for the next task that waits
                raise connection_error(UNREACHABLE)
            if stream.is_open:
                return stream


async def _ping(control: Stream) -> None:
    while True:
        control.send("ping")
        await asyncio.sleep(PING_S)
