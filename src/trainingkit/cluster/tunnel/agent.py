"""The agent: one process per host, which forwards connections between the loopback addresses of a run's hosts.

It is a process of its own, so that training never holds its GIL. It forwards over a direct link if it has one, and
otherwise through the hub. A connection is reported as refused only in these cases, and as unreachable in all others:

    The target's own agent finds no listener.
    The target's agent has said goodbye, which it does after its launcher and its workers have ended.
    The target's control connection to the hub was closed, and it did not return in time (see `RETURN_S`).
    The hub's control connection was closed, and another hub has since taken over its port.

A proxy can fake the third case. The hub therefore tells a host that does return that it has been reported as ended, and
that host's workers give up their membership (see `membership.hub_contact`).

The hub also decides which launch may train. A launch keeps that right for as long as the hub hears one of its hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import math
import os
import resource
import signal
import socket
import ssl
import time
from typing import Any, NamedTuple

from trainingkit.cluster.tunnel import protocol
from trainingkit.cluster.tunnel.fan_out import FanOutServer
from trainingkit.cluster.tunnel.links import PING_S, SILENCE_S, Downlink, Link, Rejected, Uplink
from trainingkit.cluster.tunnel.protocol import MAX_HOSTS, OK, PORT_IN_USE, REFUSED, UNREACHABLE, Host, connection_error
from trainingkit.cluster.tunnel.streams import (
    Stream,
    accept_tls,
    connect_local,
    has_wildcard_listener,
    spawn,
    tls_context,
)

RETURN_S, RETURN_ROUND_TRIPS, MAX_RETURN_S = 3.0, 6, 20.0
"""A living host reconnects in three round trips. It gets twice that, and time for a lost packet and a retry."""
KILLED_S, KILLED_ROUND_TRIPS = 0.25, 4
"""The shorter wait if all of a host's connections have closed together, as they do when its processes are killed.

No wait is needed for safety. A host notices a silent hub (`GAP_S`) before its shortest `membership.grace_s` has passed.
"""
GOODBYE_S = 1.0
HUB_RETRY_S, DIRECT_RETRY_S = 0.5, 10.0
REMINDER_S = 60.0
PICKUP_S = 30.0
"""How long a dialed connection waits for the process that asked for it."""
MIRROR_S = 300.0
"""How long a mirror listens. Gloo connects all pairs when a group is created, and never again."""
DRAIN_S = 3.0
"""How long an agent that is ending waits for forwarded connections to deliver their data."""
_OTHER_RUN_ADVICE = "Another run has started there. Resume this run there, or join the new one with its invitation."
_UNREACHABLE_ADVICE = (
    "If its command is running, check its firewall and port mapping, and that --public there names the outer address. "
    "If it cannot have a mapped port, use `trainingkit relay` on a machine that can."
)


class Settings(NamedTuple):
    """The fields of the `start` message.

    Args:
        secret: In hexadecimal.
        listener: The file descriptor of this host's TLS port, or 0.
        hub_host, hub_port: Where the hub listens. The port is 0 on the hub itself.
        direct_host, direct_port: Where other hosts reach `listener`, unless this is the hub.
        needs_hub: Whether the agent is ready only once the hub has answered.
    """

    secret: str
    is_relay: bool
    listener: int
    hub_host: str
    hub_port: int
    direct_host: str
    direct_port: int
    needs_hub: bool = True


class Agent:
    """Serves this host's processes and the other agents.

    Args:
        owner: The connection to the process that has started this one. It receives events.
    """

    def __init__(self, settings: Settings, owner: Stream) -> None:
        self._settings = settings
        self._owner = owner
        self._ip, self._local_listener = _claim_address()
        self._client_context = tls_context(bytes.fromhex(settings.secret), is_server=False)
        self._own = Host(self._ip, direct_host=settings.direct_host, direct_port=settings.direct_port)
        self._hosts = {self._ip: self._own}
        self._launch = ""
        self._sent_hosts: list[Host] = []
        self._hub: Uplink | None = None
        self._uplinks: dict[str, Uplink] = {}
        self._downlinks: dict[str, Downlink] = {}
        self._ended: set[str] = set()
        self._closed_at: dict[str, float] = {}
        self._replaced_hubs: list[str] = []
        self._times_reported_ended = 0
        self._fan_out_port = 0
        self._mirrors: dict[tuple[str, int], float] = {}
        self._workers: set[Stream] = set()
        self._is_ready = self._is_ending = self._is_hub_down = self._has_wrong_secret = False
        self._warned_at = -math.inf

    async def run(self) -> None:
        """Serve until the owner and all attached workers have left."""
        loop, settings = asyncio.get_running_loop(), self._settings
        await loop.create_unix_server(lambda: Stream(self._serve_process), sock=self._local_listener, backlog=1024)
        if settings.hub_port:
            if not settings.needs_hub:
                self._report_ready()
            self._hub = self._start_uplink(
                (settings.hub_host, settings.hub_port), HUB_RETRY_S, self._on_hub_message, self._on_hub_failure
            )
        else:
            fan_out = FanOutServer()
            server = await loop.create_server(lambda: Stream(fan_out.serve), self._ip, 0)
            self._fan_out_port = server.sockets[0].getsockname()[1]
            spawn(self._watch_for_silence())
            self._report_ready()
        if settings.listener:
            context = tls_context(bytes.fromhex(settings.secret), is_server=True)
            spawn(accept_tls(socket.socket(fileno=settings.listener), context, self._serve_agent))
        with contextlib.suppress(OSError):
            await self._owner.receive("close")
        while self._workers:
            await self._workers.pop().closed.wait()
        await _wait_until_closed([each for each in Stream.OPEN if each.carries_data], DRAIN_S)
        await self._say_goodbye()

    async def _say_goodbye(self) -> None:
        self._is_ending = True
        for uplink in filter(None, (self._hub, *self._uplinks.values())):
            uplink.stop()
        links = filter(None, (self._hub, *self._uplinks.values(), *self._downlinks.values()))
        controls = [link.control for link in links if link.control]
        for control in controls:
            control.send("goodbye")
        await _wait_until_closed(controls, GOODBYE_S)

    def _report(self, kind: str, text: str) -> None:
        self._owner.send("event", kind, text)

    def _report_ready(self) -> None:
        self._is_ready = True
        self._report("ready", self._ip)

    async def _open(self, source: str, target: str, port: int) -> Stream:
        stream = await self._route(source, target, port)
        stream.peer_ip = {source: target, target: source}.get(self._ip, "")
        return stream

    async def _route(self, source: str, target: str, port: int) -> Stream:
        if target == self._ip:
            return await connect_local(source, target, port)
        if target in self._ended:
            raise connection_error(REFUSED)
        if self._hub is None:
            if target not in self._downlinks:
                raise connection_error(UNREACHABLE)
            return await self._downlinks[target].open(source, target, port)
        if link := self._direct_link(target):
            try:
                return await link.open(source, target, port)
            except ConnectionRefusedError:
                raise
            except OSError:
                pass
        return await self._hub.open(source, target, port)

    def _direct_link(self, target: str) -> Link | None:
        links = (self._uplinks.get(target), self._downlinks.get(target))
        return next((link for link in links if link is not None and link.steady_s > 0), None)

    async def _forward(self, stream: Stream, source: str, target: str, port: int) -> None:
        """Serve another agent's `open`. Only the hub forwards to third hosts."""
        try:
            if target != self._ip and self._hub is not None:
                raise connection_error(UNREACHABLE)
            onward = await self._open(source, target, port)
        except OSError as error:
            _reply_with_error(stream, error)
        else:
            stream.send("result", OK, 0)
            stream.splice(onward)

    async def _serve_agent(self, stream: Stream) -> None:
        """Serve a connection to this host's TLS port, after its handshake."""
        kind, *fields = await stream.receive("open", "spare", "register")
        if kind == "open":
            await self._forward(stream, *fields)
        elif kind == "register":
            await self._serve_downlink(stream, *fields)
        elif link := self._downlinks.get(fields[0]):
            link.add_spare(stream)
        else:
            stream.close()

    async def _serve_downlink(self, control: Stream, version: int, ip: str) -> None:
        real_address = control.extra_info("peername")[0].removeprefix("::ffff:")
        if self._is_ending:
            raise ConnectionAbortedError
        if reason := self._rejection_reason(version, ip):
            control.send("rejected", reason)
            control.close()
            return
        if previous := self._downlinks.get(ip):
            previous.close()
        link = self._downlinks[ip] = Downlink(control)
        control.send("welcome", self._ip, self._fan_out_port, ip in self._ended)
        if self._hub is None:
            self._ended.discard(ip)
            self._update_host(self._hosts.get(ip, Host(ip))._replace(real_address=real_address))
            if previous is None:
                self._report("host_joined", f"A host at {real_address} has connected.")
        ending = await link.run(lambda offer: self._update_host(Host(ip, real_address, *offer)))
        if self._downlinks.get(ip) is link:
            del self._downlinks[ip]
            if self._hub is None:
                del self._hosts[ip]
                self._update_host(self._own)
                self._report("host_left", f"The host at {real_address} has disconnected.")
                if ending == "goodbye" or (ending == "closed" and await self._fails_to_reconnect(ip, link)):
                    self._ended.add(ip)
        link.close_spares()

    def _rejection_reason(self, version: int, ip: str) -> str | None:
        if version != protocol.VERSION:
            return f"it uses version {protocol.VERSION} of the tunnel's protocol, and this host uses version {version}"
        if ip == self._ip:
            return "this host has drawn the same loopback address"
        if ip not in self._downlinks and len(self._downlinks) + 1 >= MAX_HOSTS:
            return f"it has reached its limit of {MAX_HOSTS} hosts"
        return None

    async def _fails_to_reconnect(self, ip: str, link: Downlink) -> bool:
        """Wait for a disconnected host to reconnect, and return whether it may be reported as ended.

        A proxy in front of a relay closes the connections of all hosts at once. Reporting all of them would leave the
        run without members, so a relay needs one other host whose connection has survived. Any hub waits longer
        in that case, and also if the host still has an idle connection, because it is then probably alive.
        """
        closed_at = self._closed_at[ip] = time.monotonic()
        deadline = closed_at + min(RETURN_S + RETURN_ROUND_TRIPS * link.round_trip_s, MAX_RETURN_S)

        def has_survivor() -> bool:
            return any(each.since < closed_at for each in self._downlinks.values())

        await asyncio.sleep(min(KILLED_S + KILLED_ROUND_TRIPS * link.fastest_round_trip_s, deadline - closed_at))
        is_alone = all(each == ip or at < closed_at - RETURN_S for each, at in self._closed_at.items())
        if not (link.has_lost_all_spares() and (is_alone or has_survivor())):
            await asyncio.sleep(deadline - time.monotonic())
        return (has_survivor() or not self._settings.is_relay) and ip not in self._downlinks

    def _update_host(self, host: Host) -> None:
        """On the hub, update a host's entry, assign the training lock if it is free, and notify all hosts."""
        if self._hub is None:
            self._hosts[host.ip] = host
            hosts = self._sent_hosts = self._heard_hosts()
            launches = [each.launch for each in hosts if each.launch]
            if self._launch not in launches:
                self._launch = next(iter(launches), "")
            for link in self._downlinks.values():
                link.send("hosts", hosts, self._launch)

    def _heard_hosts(self) -> list[Host]:
        return [host for ip, host in self._hosts.items() if ip == self._ip or not self._downlinks[ip].is_silent]

    async def _watch_for_silence(self) -> None:
        """On the hub, resend the list of hosts whenever a host stops responding or responds again."""
        while True:
            await asyncio.sleep(PING_S)
            if self._heard_hosts() != self._sent_hosts:
                self._update_host(self._own)

    def _start_uplink(self, address: tuple[str, int], retry_s: float, on_message: Any, on_failure: Any) -> Uplink:
        uplink = Uplink(
            self._ip,
            address,
            self._client_context,
            retry_s=retry_s,
            on_open=self._forward,
            on_message=on_message,
            on_failure=on_failure,
        )
        spawn(uplink.run())
        return uplink

    def _on_hub_message(self, message: list[Any]) -> None:
        hub = self._hub
        assert hub is not None
        if message[0] == "welcome":
            _, ip, self._fan_out_port, was_reported_ended = message
            self._times_reported_ended += was_reported_ended
            self._is_hub_down = False
            if hub.peer_ip not in ("", ip) and hub.was_closed:
                self._ended.add(hub.peer_ip)
                self._replaced_hubs.append(hub.peer_ip)
            if self._is_ready and self._warned_at > -math.inf:
                self._report("hub_back", f"The connection to {self._hub_name()} is back.")
            self._warned_at, self._has_wrong_secret = -math.inf, False
            hub.send("offer", *self._own[2:])
        elif message[0] == "goodbye":
            self._ended.add(hub.peer_ip)
            self._warned_at = time.monotonic()
            self._report("hub_ended", f"The command on {self._hub_name()} has ended. Trying to reconnect.")
            (hub.control or Stream()).close()
        else:
            self._hosts, self._launch = {entry[0]: Host(*entry) for entry in message[1]}, message[2]
            for host in self._hosts.values():
                if host.direct_port and host.ip != self._ip and host.ip not in self._uplinks:
                    self._uplinks[host.ip] = self._start_uplink(
                        (host.direct_host, host.direct_port),
                        DIRECT_RETRY_S,
                        functools.partial(self._on_direct_message, host),
                        functools.partial(self._on_direct_failure, host),
                    )
            if not self._is_ready:
                self._report_ready()

    def _on_hub_failure(self, error: OSError) -> None:
        self._is_hub_down = isinstance(error, ConnectionError)  # a proxy accepts, and then closes
        reason = _describe_error(error)
        if self._is_ready:
            if isinstance(error, ssl.SSLCertVerificationError) and not self._has_wrong_secret:
                self._warned_at, self._has_wrong_secret = time.monotonic(), True
                self._report(
                    "hub_lost", f"The invitation's secret is wrong for {self._hub_name()}. {_OTHER_RUN_ADVICE}"
                )
            elif self._warned_at == -math.inf:
                self._warned_at = time.monotonic()
                self._report("hub_lost", f"Lost the connection to {self._hub_name()} ({reason}). Trying to reconnect.")
        elif kind := _permanent_failure(error):
            self._report(kind, reason)
        elif time.monotonic() > self._warned_at + REMINDER_S:
            self._warned_at = time.monotonic()
            self._report("waiting", f"Waiting for {self._hub_name()} ({reason}). {_UNREACHABLE_ADVICE}")

    def _hub_name(self) -> str:
        host, role = self._settings.hub_host, "the relay" if self._settings.is_relay else "the inviting host"
        return f"{role} at {f'[{host}]' if ':' in host else host}:{self._settings.hub_port}"

    def _on_direct_message(self, host: Host, message: list[Any]) -> None:
        uplink = self._uplinks[host.ip]
        if message[0] == "goodbye":
            (uplink.control or Stream()).close()
        elif message[0] == "welcome" and message[1] != host.ip:
            # Another agent has that port now. Two uplinks to one agent would displace each other forever.
            uplink.stop()
            (uplink.control or Stream()).close()
        elif message[0] == "welcome" and not uplink.peer_ip:
            self._report("direct", f"Connected directly to the host at {host.direct_host}.")

    def _on_direct_failure(self, host: Host, _error: OSError) -> None:
        if host.ip not in self._hosts:
            self._uplinks.pop(host.ip).stop()

    async def _serve_process(self, stream: Stream) -> None:
        """Serve one request of a process on this host."""
        if not protocol.is_same_user(stream.extra_info("socket")):
            raise PermissionError
        kind, *fields = await stream.receive("dial", "mirror", "announce", "claim", "attach", "query")
        if kind == "dial":
            await self._dial(stream, *fields)
        elif kind == "mirror":
            stream.send("result", self._mirror(*fields), 0)
        elif kind == "query":
            busy = {each.peer_ip for each in Stream.OPEN if each.peer_ip and each.is_moving_bulk(SILENCE_S)}
            stream.send("state", *self._state(), list(busy)[:MAX_HOSTS], self._is_hub_down)
        elif kind in ("announce", "claim"):
            self._own = self._own._replace(**{"lobby_port" if kind == "announce" else "launch": fields[0]})
            self._update_host(self._own)
            if self._hub is not None:
                self._hub.send("offer", *self._own[2:])
            stream.send("result", OK, 0)
        else:
            self._workers.add(stream)
            stream.send("result", OK, 0)
            await stream.closed.wait()
        stream.close()

    def _state(self) -> tuple[Any, ...]:
        """Return this agent's view of the hub and the other hosts, in the field order of `local.AgentState`."""
        hub, hosts, launches = self._hub, list(self._hosts.values()), (self._launch, self._own.launch)
        if hub is None:
            return self._ip, self._fan_out_port, 1 << 40, 0, self._heard_hosts(), list(self._downlinks), [], *launches
        hosts = [each._replace(real_address=each.real_address or _ascii(hub.address[0])) for each in hosts]
        direct = [each.ip for each in hosts if each.ip == hub.peer_ip or self._direct_link(each.ip)]
        steady_ms, ended = math.ceil(1000 * hub.steady_s), self._replaced_hubs[-MAX_HOSTS:]
        return hub.peer_ip, self._fan_out_port, steady_ms, self._times_reported_ended, hosts, direct, ended, *launches

    async def _dial(self, request: Stream, target: str, port: int) -> None:
        """Connect to `target`, and forward the connection to the requesting process through a single-use local port."""
        try:
            onward = await self._open(self._ip, target, port)
        except OSError as error:
            _reply_with_error(request, error)
            return
        try:
            with socket.create_server((target, 0)) as listener:
                listener.setblocking(False)
                request.send("result", OK, listener.getsockname()[1])
                async with asyncio.timeout(PICKUP_S if request.is_open else 0):
                    connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            _, near = await asyncio.get_running_loop().connect_accepted_socket(Stream, connection)
        except OSError:
            onward.close()
            raise
        near.splice(onward)

    def _mirror(self, target: str, port: int) -> str:
        """Listen locally on another host's tunnel address and port, for libraries that must connect there directly."""
        if (target, port) not in self._mirrors:
            try:
                listener = socket.create_server((target, port), backlog=socket.SOMAXCONN)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                # If several hosts share this machine, the port has the real listener or another agent's mirror.
                return PORT_IN_USE if has_wildcard_listener(port) else OK
            spawn(self._serve_mirror(listener, target, port))
        self._mirrors[target, port] = time.monotonic() + MIRROR_S
        return OK

    async def _serve_mirror(self, listener: socket.socket, target: str, port: int) -> None:
        async def forward(near: Stream) -> None:
            near.splice(await self._open(self._ip, target, port))

        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: Stream(forward), sock=listener, backlog=socket.SOMAXCONN)
        while (remaining_s := self._mirrors[target, port] - time.monotonic()) > 0:
            await asyncio.sleep(remaining_s)
        server.close()
        del self._mirrors[target, port]


def _claim_address() -> tuple[str, socket.socket]:
    """Pick a random tunnel address that is unused on this machine, and return it with its bound Unix socket."""
    listener = socket.socket(socket.AF_UNIX)
    while True:
        try:
            listener.bind(protocol.agent_socket_name(ip := protocol.random_address()))
            return ip, listener
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise


def _reply_with_error(stream: Stream, error: OSError) -> None:
    stream.send("result", REFUSED if isinstance(error, ConnectionRefusedError) else UNREACHABLE, 0)
    stream.close()


def _permanent_failure(error: OSError) -> str | None:
    """Return the kind of event for a failure to reach the hub that retrying cannot fix, or None."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "wrong_secret"
    if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLSyscallError):
        return "not_a_hub"
    if isinstance(error, socket.gaierror) and error.errno != socket.EAI_AGAIN:
        return "unknown_name"
    return "rejected" if isinstance(error, Rejected) else None


def _describe_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return "what answers there does not know the invitation's secret"
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return _ascii(error.strerror or str(error) or "the connection was closed")


def _ascii(text: str) -> str:
    return "".join(char if char.isascii() and char.isprintable() else "_" for char in text[:250])


async def _wait_until_closed(streams: list[Stream], timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            for stream in streams:
                await stream.closed.wait()


async def _serve_owner() -> None:
    _, owner = await asyncio.get_running_loop().connect_accepted_socket(Stream, socket.socket(fileno=0))
    try:
        _, *settings = await owner.receive("start")
    except ConnectionResetError:
        return
    await Agent(Settings(*settings), owner).run()
    os._exit(0)  # the kernel closes the remaining connections, and no name lookup delays the exit


def main() -> None:
    """Run an agent. Its standard input is a Unix socket to its owner, so the secret is in no argument or variable."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)  # workers need their connections to save a snapshot after a signal
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would contain the secret
    asyncio.run(_serve_owner())


if __name__ == "__main__":
    main()
