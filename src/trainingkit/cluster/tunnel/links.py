"""A link between two tunnel agents. Either can open connections over it, although only one needs an open port.

The side that dials has an `Uplink`, and the side that listens has a `Downlink`. They share one control connection,
which carries a ping every second. The dialing side then adds the connections of a trunk, which carries all
forwarded connections (see `channels`). A new control connection gets a new trunk, because the path of the old one may
be dead. The old trunk stays for as long as it has channels, so that they survive a short outage.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import itertools
import math
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Any

from trainingkit.cluster.tunnel.channels import OnOpen, Trunk
from trainingkit.cluster.tunnel.protocol import UNREACHABLE, VERSION, connection_error
from trainingkit.cluster.tunnel.routes import ProxyFailure, Route, connect_tls, find_routes
from trainingkit.cluster.tunnel.streams import HANDSHAKE_S, NEXT_ADDRESS_S, Stream, spawn

PING_S = 1.0
GAP_S = 3.0
"""The pause between messages after which a link no longer counts as steady."""
SILENCE_S = 6.0
"""The pause after which a new control connection is opened, which escapes TCP's backoff and a stale NAT entry."""
TRUNK_RETRY_S = 0.5
OTHER_ADDRESS_RETRY_S = 3.0
EXTRA_LANE_RETRY_S = 10.0
PROXY_KEEPALIVE_S = 20.0
"""Proxies close connections that carry no data, whatever TCP's own keepalive does."""
SEGMENT_LIMITS = (0, 1200, 536)
"""The TCP payloads to try if a path silently drops large packets: any, and what every IPv6 and IPv4 path carries."""
PROBE_S = 3.0
PROBE_HANDSHAKES = 4
"""A full packet must return within this time, plus this multiple of the time that the handshake took."""
MIN_PROBE_BYTES, MAX_PROBE_BYTES = 1500, 9000
MTU_ADVICE = "Lower the MTU on both machines, as in `ip link set DEVICE mtu 1280`, or leave the VPN."
MEMBER_PROTOCOL = "member"
"""Every agent but the hub selects this name in the TLS handshake (ALPN)."""
_TRUNK_NUMBERS = itertools.count()


class Rejected(ConnectionError):
    """Raised when the other agent passes authentication but refuses this agent's connection."""


class TunnelLink:
    """Base class of `Uplink` and `Downlink`, the two ends of a link between agents.

    Args:
        on_open: Serves the channels that the other side opens.

    Attributes:
        control: The control connection, or None while there is none.
    """

    def __init__(self, on_open: OnOpen) -> None:
        self._on_open = on_open
        self._trunk: Trunk | None = None
        self._changed = asyncio.Event()
        self.control: Stream | None = None
        self._heard_at = self._steady_since = -math.inf

    @property
    def steady_s(self) -> float:
        """The seconds for which messages have been arriving without a gap, or 0 if none are arriving now."""
        now = time.monotonic()
        return now - self._steady_since if self.control and now - self._heard_at < GAP_S else 0.0

    @property
    def has_trunk(self) -> bool:
        """Whether channels can be opened without waiting."""
        return self._trunk is not None and not self._trunk.closed.is_set()

    @property
    def is_stalled(self) -> bool:
        """Whether pings pass, but data does not."""
        return self._trunk is not None and self._trunk.is_stalled(self.steady_s)

    def send(self, kind: str, *fields: Any) -> None:
        """Send a message on the control connection, if there is one."""
        if self.control is not None:
            self.control.send(kind, *fields)

    async def trunk(self) -> Trunk:
        """Return the trunk for new channels, waiting for it while there is a control connection. Raise OSError."""
        while not self.has_trunk:
            if self.control is None:
                raise connection_error(UNREACHABLE)
            self._changed.clear()
            await self._changed.wait()
        assert self._trunk is not None
        return self._trunk

    def replace_trunk(self, trunk: Trunk | None) -> None:
        """Open new channels on another trunk, or on none. The channels of the previous one stay open."""
        if self._trunk is not None:
            self._trunk.retire()
        self._trunk = trunk
        self._changed.set()

    def _record_contact(self, *, is_first: bool = False) -> None:
        now = time.monotonic()
        if is_first or now - self._heard_at >= GAP_S:
            self._steady_since = now
        self._heard_at = now


class Uplink(TunnelLink):
    """The dialing side of a link. `run` keeps it connected.

    Args:
        own_ip: This host's address in the tunnel.
        addresses: Where the other agent may be reached, in the order of preference.
        seeks_hub: Whether that agent is the hub.
        retry_s: The delay after a failed attempt to connect.
        on_message: Receives `welcome`, `hosts` and `goodbye`.
        on_failure: Receives the error of each failed attempt, and a TimeoutError when the other side falls silent.
        on_note: Receives a sentence for the user about a path that drops large packets.

    Attributes:
        route: The route that has last worked, or else the first one.
        peer_ip: The other agent's address in the tunnel, as of its latest `welcome`.
        was_closed: Whether the last control connection was closed while it was steady, as when a process is killed.
    """

    def __init__(
        self,
        own_ip: str,
        addresses: Sequence[tuple[str, int]],
        context: ssl.SSLContext,
        *,
        seeks_hub: bool,
        retry_s: float,
        on_open: OnOpen,
        on_message: Callable[[list[Any]], None],
        on_failure: Callable[[OSError], None],
        on_note: Callable[[str], None],
    ) -> None:
        super().__init__(on_open)
        self._routes = find_routes(addresses)
        self.route = self._routes[0]
        self.peer_ip = ""
        self.was_closed = False
        self._own_ip = own_ip
        self._context = context
        self._seeks_hub = seeks_hub
        self._retry_s = retry_s
        self._on_message, self._on_failure = on_message, on_failure
        self._on_note = on_note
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
            self.replace_trunk(None)
            previous = self.control = control
            self._record_contact(is_first=True)
            self._on_message(welcome)
            self.peer_ip = welcome[1]
            await self._follow(control)
        previous.close()
        self.replace_trunk(None)

    async def _connect_to_any(self) -> Stream:
        """Dial all routes until one proves that it knows the secret.

        Each is retried on its own, so that one which drops packets delays neither a connection nor the news of a
        refusal. A private address may belong to a stranger in this host's network, so its failure alone means nothing.
        """
        winner: asyncio.Future[Stream] = asyncio.get_running_loop().create_future()
        errors: dict[Route, OSError] = {}
        routes = dict.fromkeys([self.route, *self._routes])
        telling = [route for route in routes if route.host == self.route.host or not _is_private(route.host)]

        async def dial(position: int, route: Route) -> None:
            await asyncio.sleep(position * NEXT_ADDRESS_S)
            while not (winner.done() or self._is_stopped):
                try:
                    stream = await self._connect_control(route)
                except OSError as error:
                    errors[route] = error
                    if self.peer_ip and route == self.route:
                        self._on_failure(error)
                    elif not self.peer_ip and len(errors) == len(routes):
                        self._on_failure(max((errors[each] for each in telling), key=_handshake_progress))
                    await asyncio.sleep(OTHER_ADDRESS_RETRY_S if position else self._retry_s)
                    continue
                if winner.done():
                    stream.close()
                else:
                    self.route = route
                    winner.set_result(stream)
            if not winner.done():
                winner.set_exception(connection_error(UNREACHABLE))

        tasks = [spawn(dial(position, route)) for position, route in enumerate(routes)]
        try:
            return await winner
        finally:
            for task in tasks:
                task.cancel()

    async def _connect_control(self, route: Route) -> Stream:
        stream = await connect_tls(route, self._context, SEGMENT_LIMITS[-1])
        is_hub = stream.extra_info("ssl_object").selected_alpn_protocol() != MEMBER_PROTOCOL
        if is_hub != self._seeks_hub:
            stream.close()  # Another home's private address may lead to an agent in this one.
            raise OSError("another host of the run answers there")
        return stream

    async def _register(self) -> tuple[Stream, list[Any]]:
        if len(self._routes) > 1:
            control = await self._connect_to_any()
        else:
            control = await self._connect_control(self.route)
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
        tasks = spawn(_ping(control)), spawn(self._keep_trunk())
        try:
            while True:
                message = await control.receive("ping", "hosts", "goodbye", timeout_s=SILENCE_S)
                self._record_contact()
                if message[0] != "ping":
                    self._on_message(message)
        except OSError as error:
            self.was_closed = isinstance(error, ConnectionResetError) and self.steady_s > 0
            self.control = None
            if isinstance(error, TimeoutError):
                self._on_failure(error)
        finally:
            self._changed.set()
            for task in tasks:
                task.cancel()

    async def _keep_trunk(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                trunk = await self._dial_trunk()
                self.replace_trunk(trunk)
                await trunk.closed.wait()
            await asyncio.sleep(TRUNK_RETRY_S)

    async def _dial_trunk(self) -> Trunk:
        """Open a trunk with the largest packets that the path carries."""
        route = self.route
        problem = f"The path to {route.host} seems to drop large packets"
        for segment_bytes in SEGMENT_LIMITS:
            try:
                express, bulk = await self._dial_first_lanes(route, segment_bytes)
            except TimeoutError:
                continue
            if segment_bytes and not route.proxy:
                self._on_note(f"Note: {problem}, so the run sends at most {segment_bytes} bytes in each.")
            key = (self._own_ip, next(_TRUNK_NUMBERS))
            express.send("lane", *key, False)
            bulk.send("lane", *key, True)
            trunk = Trunk(express, bulk, key, is_dialer=True, on_open=self._on_open)
            spawn(self._add_wanted_lanes(trunk, route, segment_bytes))
            if route.proxy:
                spawn(_keep_alive(trunk))
            return trunk
        self._on_note(f"{problem}: pings pass, but data does not. {MTU_ADVICE}")
        raise connection_error(UNREACHABLE)

    async def _dial_first_lanes(self, route: Route, segment_bytes: int) -> list[Stream]:
        """Open two connections. Raise TimeoutError unless a full packet passes in both directions."""
        lanes: list[Stream] = []
        began = time.monotonic()

        async def dial() -> None:
            lanes.append(await connect_tls(route, self._context, segment_bytes))

        try:
            for error in await asyncio.gather(dial(), dial(), return_exceptions=True):
                if error is not None:
                    raise error
            size = min(max(lanes[0].send_state().segment_bytes, MIN_PROBE_BYTES), MAX_PROBE_BYTES)
            lanes[0].send("probe", " " * size)
            await lanes[0].receive("probe", timeout_s=PROBE_S + PROBE_HANDSHAKES * (time.monotonic() - began))
        except BaseException:
            for lane in lanes:
                lane.close()
            raise
        return lanes

    async def _add_wanted_lanes(self, trunk: Trunk, route: Route, segment_bytes: int) -> None:
        started = 1
        while not trunk.closed.is_set():
            for _ in range(started, trunk.wanted_lanes):
                spawn(self._add_lane(trunk, route, segment_bytes))
            started = trunk.wanted_lanes
            trunk.changed.clear()
            await trunk.changed.wait()

    async def _add_lane(self, trunk: Trunk, route: Route, segment_bytes: int) -> None:
        """Dial one more bulk lane. Both sides confirm it first, because a lane that fails later ends its trunk."""
        while not trunk.closed.is_set():
            lane = Stream()
            try:
                lane = await connect_tls(route, self._context, segment_bytes)
                lane.send("extra_lane", *trunk.key)
                await lane.receive("ping", timeout_s=HANDSHAKE_S)
            except OSError:
                lane.close()
                await asyncio.sleep(EXTRA_LANE_RETRY_S)
            else:
                lane.send("ping")
                trunk.add_lane(lane)
                return


async def accept_extra_lane(lane: Stream, ip: str, trunk_number: int) -> None:
    """Add a lane to its trunk, which may be older than the current link. Raise OSError if that has ended."""
    trunk = next((trunk for trunk in Trunk.ALL if trunk.key == (ip, trunk_number)), None)
    if trunk is None:
        raise ConnectionAbortedError
    lane.send("ping")
    await lane.receive("ping")
    trunk.add_lane(lane)


class Downlink(TunnelLink):
    """The listening side of a link. It lasts as long as one control connection.

    Args:
        previous: The link to the same agent that this one replaces.
        peer_ip: That agent's address in the tunnel.

    Attributes:
        since: When the other agent registered, as a `time.monotonic` value.
        round_trip_s: The round-trip time as of the last ping.
        fastest_round_trip_s: The shortest round trip so far, which has waited in no queue.
    """

    def __init__(self, control: Stream, on_open: OnOpen, previous: Downlink | None = None, peer_ip: str = "") -> None:
        super().__init__(on_open)
        self._peer_ip = peer_ip
        self.control = control
        self.since = time.monotonic()
        self.round_trip_s = self.fastest_round_trip_s = 0.0
        self._lanes: dict[bool, Stream] = {}
        self._trunk_number = -1
        self._sent_hosts = b""
        earlier = [*previous._earlier_trunks, previous._trunk] if previous else []
        self._earlier_trunks: list[Trunk] = [trunk for trunk in earlier if trunk and not trunk.closed.is_set()]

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

    def send_hosts(self, message: bytes) -> None:
        """Send an encoded `hosts` message, unless it repeats the previous one."""
        if self.control is not None and message != self._sent_hosts:
            self._sent_hosts = message
            self.control.write(message)

    def add_lane(self, stream: Stream, trunk_number: int, is_bulk: bool) -> None:
        """Take a connection that the other agent has opened. The second one with the same number completes a trunk."""
        if trunk_number > self._trunk_number:
            self._trunk_number = trunk_number
            self._discard_lanes()
        if self.control is None or trunk_number < self._trunk_number or is_bulk in self._lanes:
            stream.close()
            return
        self._lanes[is_bulk] = stream
        if len(self._lanes) == 2:
            express, bulk = self._lanes.pop(False), self._lanes.pop(True)
            key = (self._peer_ip, trunk_number)
            self.replace_trunk(Trunk(express, bulk, key, is_dialer=False, on_open=self._on_open))

    def close(self) -> None:
        """Close the control connection. The trunk stays open."""
        if self.control is not None:
            self.control.close()
            self.control = None
            self._discard_lanes()
            self._changed.set()

    def close_earlier_trunks(self) -> None:
        """Close the trunks from before an outage, once the other agent has ended. A dead path would not report it."""
        for trunk in self._earlier_trunks:
            trunk.close()

    def has_lost_trunk(self) -> bool:
        """Return whether there was a trunk, and the other side has closed it."""
        return self._trunk is not None and self._trunk.closed.is_set()

    def _discard_lanes(self) -> None:
        while self._lanes:
            self._lanes.popitem()[1].close()


def _handshake_progress(error: OSError) -> int:
    """Rank a failure by how far its connection got. The one that got furthest tells the user the most."""
    stages = (OSError, TimeoutError, ConnectionError, ProxyFailure, ssl.SSLError, ssl.SSLCertVerificationError)
    return max(stage for stage, kind in enumerate(stages) if isinstance(error, kind))


async def _ping(control: Stream) -> None:
    while True:
        control.send("ping")
        await asyncio.sleep(PING_S)


async def _keep_alive(trunk: Trunk) -> None:
    while not trunk.closed.is_set():
        await asyncio.sleep(PROXY_KEEPALIVE_S)
        trunk.keep_alive()


def _is_private(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_private
    return False
