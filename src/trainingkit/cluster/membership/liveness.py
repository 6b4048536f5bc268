"""Find out whether the other workers are alive, using a dedicated background thread.

Each worker listens on a port of its own. A peer has exited if that port refuses a connection; a closed connection alone
proves nothing, because a proxy may have closed it. A peer is silent if nothing arrives, which a frozen process, a dead
machine and a cut link have in common. `LivenessService` owns the thread and the sockets, and has two topologies:

    Heartbeats    All pairs, except that two reporters pass on what would cross a tunnel's hub in a large run. It
                  notices exits and silence, and carries the statuses by which an elastic run agrees on its members.
    PeerWatch     A star of idle connections around rank 0, which suits any number of ranks. It notices only exits.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import errno
import json
import math
import os
import secrets
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.interface import LOOPBACK, source_address
from trainingkit.cluster.membership.roster import Member, Status
from trainingkit.cluster.membership.status_stream import Absences, StatusStream
from trainingkit.cluster.network import Address, bound_address, connect, connect_stream, listen
from trainingkit.compat.distributed import Store
from trainingkit.core.errors import PeerLost, TrainingKitError
from trainingkit.core.logging import LOG

TICK_S = 0.5
"""The interval between heartbeats. It doubles above `FEW_PEERS`, to limit the traffic."""
FEW_PEERS = 8
REPORTERS = 2
MAX_PEERS_BEHIND_HUB = 7
"""A worker with more peers behind the hub hears them through the reporters."""
LATE_S = 4 * TICK_S
"""The silence after which a reporter stops vouching for a peer, and the others connect to that peer themselves."""
ROUTES_S = 2.0
"""The interval at which a worker asks which hosts it reaches directly."""
SUBSCRIBE = b"1"
UNSUBSCRIBE = b"0"
MAX_PEERS = 2048
MAX_LINE_BYTES = 4 << 20
RETRY_S = (0.02, 0.5)
"""The initial and maximum delay before reconnecting."""

CONNECT_S = 20.0
HELLO_S = 2.0
EXIT_DELAY_S = 0.5
"""The time that an exiting process may need to close all its sockets."""
EXIT_PROBES = 6
STORE_KEY = "peerwatch"
"""The store key of rank 0's address and the job's token."""
TOKEN_BYTES = 16
CLEAN_EXIT = -1
"""Sent instead of a lost rank's number when the sender exits normally."""

_NUMBER = struct.Struct("!i")
_HELLO = struct.Struct(f"!{TOKEN_BYTES}siH")
"""The job's token, the sender's rank, and the port at which it listens."""
_MEMBER = TypeAdapter(Member)
_STATUS = TypeAdapter(Status)


class LivenessService(abc.ABC):
    """Serves this worker's port and its connections to peers, from an event loop on a thread of its own."""

    def __init__(self, listener: socket.socket, *, name: str) -> None:
        self._listener = listener
        self._connections: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread."""
        reference = weakref.ref(self)  # A fork handler cannot be removed, so it must not keep the service alive.

        def release_sockets() -> None:
            service = reference()
            if service is not None:
                service._release_sockets()

        os.register_at_fork(after_in_child=release_sockets)
        self._thread.start()

    def stop(self, timeout_s: float | None = None) -> None:
        """Stop the thread and close all sockets, which tells the peers that this worker has exited."""
        self._call(self._loop.stop)
        self._thread.join(timeout_s)

    @abc.abstractmethod
    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle a connection that a peer has opened. It is closed afterwards."""

    async def _connect(self, address: Address, timeout_s: float) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        async with asyncio.timeout(timeout_s):
            reader, writer = await connect_stream(address, max_line_bytes=MAX_LINE_BYTES)
        self._connections.add(writer)
        return reader, writer

    def _disconnect(self, writer: asyncio.StreamWriter) -> None:
        self._connections.discard(writer)
        writer.transport.abort()

    def _call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function on the service's thread."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *arguments)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _run(self) -> None:
        servers: list[asyncio.Server] = []

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._connections.add(writer)
            self._spawn(self._serve(reader, writer)).add_done_callback(lambda _task: self._disconnect(writer))

        async def serve() -> None:
            server = asyncio.start_server(accept, sock=self._listener, limit=MAX_LINE_BYTES, backlog=socket.SOMAXCONN)
            servers.append(await server)

        async def finish() -> None:
            for server in servers:  # first, because a peer tries this port when its connection ends
                server.close()
            self._listener.close()
            while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks, timeout=TICK_S)
            for writer in self._connections:
                writer.transport.abort()
            await asyncio.sleep(0)

        self._spawn(serve())
        self._loop.run_forever()
        self._loop.run_until_complete(finish())
        self._loop.close()

    def _release_sockets(self) -> None:
        """Release inherited sockets in a forked child, which would otherwise keep them open if its parent died."""
        sockets = [self._listener, *(writer.get_extra_info("socket") for writer in self._connections)]
        with open(os.devnull, "rb") as nothing:
            for each in sockets:
                if each is not None and each.fileno() >= 0:
                    os.dup2(nothing.fileno(), each.fileno())


@dataclass
class Peer:
    """What is known about another worker.

    Attributes:
        status: Its latest status, or None before the first.
        silent_s: The time since its last heartbeat, without the time in which this process was frozen.
        doubted_at: When contact was last lost for so long that the peer may have changed rosters. Its exit then
            does not prove which side of a partition it was on. A new connection clears this.
        is_newcomer: Whether it became known as a worker that wants to join.
        is_firsthand: Whether `silent_s` comes from this worker's own connection to it, and not from a reporter.
        is_reporter: Whether this worker wants it to pass on the statuses of others.
        vouches_for: The IDs of the workers that it passes on, and whose heartbeats its own therefore stand for.
        task, writer: What reads its heartbeats, and the open connection. Both are None if reporters stand in.
    """

    member: Member
    status: Status | None = None
    silent_s: float = 0.0
    exited: bool = False
    doubted_at: float | None = None
    is_newcomer: bool = False
    is_firsthand: bool = False
    is_reporter: bool = False
    vouches_for: Collection[str] = ()
    task: asyncio.Task[None] | None = None
    writer: asyncio.StreamWriter | None = None


class Heartbeats(LivenessService):
    """Publishes this worker's status, and collects those of all workers that it learns about.

    A worker connects to each peer and sends its `Member` as one line of JSON. The peer answers with its `Status`, with
    every change in it (`StatusStream`), and with an empty line as the heartbeat.

    With many peers behind a tunnel's hub, a worker connects only to the first members of two hosts, its reporters, and
    subscribes. A worker with subscribers connects to all peers, and passes on the statuses and exits of those that it
    hears on time. Each worker picks its reporters alone, and connects to any peer that they do not vouch for.

    Args:
        listener: A listening socket at the address in `status.member`.
        grace_s: Seconds without a heartbeat after which a peer counts as lost.
        on_change: Called with `changed` held, after every tick and every change of a peer.
        is_congested: Returns whether bulk data is flowing to or from a peer, behind which its heartbeats may be queued.
        find_direct: In a tunnel, returns the IP addresses that are reached without the hub's link, or raises OSError.

    Attributes:
        changed: Guards `status` and `peers`, and is notified after `on_change`.
        grace_s: The current grace period, which may be changed at any time.
        disconnected: The IDs of the peers whose working connection was closed or reset since the last `on_change`.
    """

    def __init__(
        self,
        listener: socket.socket,
        status: Status,
        *,
        grace_s: float,
        on_change: Callable[[], None],
        is_congested: Callable[[Member], bool] = lambda _member: False,
        find_direct: Callable[[], Collection[str]] | None = None,
    ) -> None:
        super().__init__(listener, name="heartbeats")
        self.status = status
        self.peers: dict[str, Peer] = {}
        self.changed = threading.Condition()
        self.grace_s = grace_s
        self.disconnected: set[str] = set()
        self._is_congested = is_congested
        self._timeout_s = min(10.0, max(1.5, grace_s / 4))
        self._on_change = on_change
        self._find_direct = find_direct
        self._direct: Collection[str] = ()
        self._watchers: dict[asyncio.StreamWriter, StatusStream] = {}
        self._subscribers: set[asyncio.StreamWriter] = set()
        self._certain_exits: set[str] = set()
        self._is_send_due = False
        self._ticked_at = time.monotonic()

    def start(self) -> None:
        """Start the background thread, and listen to the heartbeats of all known members."""
        self._call(lambda: self._spawn(self._tick()))
        if find_direct := self._find_direct:
            self._call(lambda: self._spawn(self._track_routes(find_direct)))
        self.watch(*self.status.candidates)
        super().start()

    def heard(self) -> dict[str, Status]:
        """Return the statuses of the peers that have neither exited nor exceeded the grace period."""
        return {key: peer.status for key, peer in self.peers.items() if peer.status and not self.is_lost(peer)}

    def awaited_members(self, status: Status) -> set[str]:
        """Return the IDs of the members in `status` that have sent nothing yet, but are within the grace period."""
        unheard = {key for key, peer in self.peers.items() if peer.status is None and not self.is_lost(peer)}
        return {key for roster in status.rosters for key in unheard.intersection(roster.ids)}

    def is_lost(self, peer: Peer) -> bool:
        """Return whether a peer has exited or exceeded the grace period."""
        return peer.exited or peer.silent_s > self.grace_s

    def publish(self, status: Status) -> None:
        """Replace this worker's status, and send any change to all peers by the next heartbeat."""
        with self.changed:
            # A leader would take a member that is missing here for a broken link, and drop one of its two ends.
            status = replace(status, hears=frozenset(self.heard()) | self.awaited_members(status))
            if status != self.status:
                # Sending each newly heard peer at once would take N^3 messages while N workers meet.
                is_small_run = len(self.peers) <= MAX_PEERS_BEHIND_HUB
                is_urgent = is_small_run or status != replace(self.status, hears=status.hears)
                self.status = replace(status, version=self.status.version + 1)
                if is_urgent:
                    self._send_soon()

    def watch(self, *members: Member, are_newcomers: bool = False) -> None:
        """Start listening to the heartbeats of these workers."""
        with self.changed:
            known = len(self.peers)
            for member in members:
                if member.id != self.status.member.id and member.id not in self.peers and len(self.peers) < MAX_PEERS:
                    self.peers[member.id] = Peer(member, is_newcomer=are_newcomers)
            if len(self.peers) > known:
                self._call(self._update_connections)

    def introduce(self, address: Address) -> None:
        """Start monitoring the worker at `address`, and the other members that its status lists.

        Raises:
            OSError, ValueError: If no worker answers there.
        """
        with connect(address, timeout_s=self._timeout_s) as connection:
            connection.sendall(_MEMBER.dump_json(self.status.member) + b"\n")
            with connection.makefile("rb") as file:
                status = _STATUS.validate_json(file.readline(MAX_LINE_BYTES))
        self.watch(*status.candidates, status.member)

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S if len(self._watchers) <= FEW_PEERS else 2 * TICK_S)
            self._send(is_heartbeat=True)
            with self._updating_peers():  # This advances the silence timers and calls `on_change`.
                pass

    async def _track_routes(self, find_direct: Callable[[], Collection[str]]) -> None:
        while True:
            if len(self.peers) > MAX_PEERS_BEHIND_HUB:
                with contextlib.suppress(OSError, RuntimeError):  # no thread starts while the interpreter exits
                    self._direct = await asyncio.to_thread(find_direct)
            await asyncio.sleep(ROUTES_S)

    def _is_behind_hub(self, member: Member) -> bool:
        return self._find_direct is not None and member.ip != self.status.member.ip and member.ip not in self._direct

    def _choose_reporters(self) -> list[Peer]:
        """Return the peers that are to pass on the others' statuses, or none if this worker must hear all itself.

        A peer with a direct link is no reporter, because its heartbeats would hide the loss of the hub.
        """
        behind_hub = sum(self._is_behind_hub(peer.member) and not peer.exited for peer in self.peers.values())
        if self._subscribers or behind_hub <= MAX_PEERS_BEHIND_HUB:
            return []
        by_host: dict[str, Peer] = {}
        for member in self.status.candidates or [peer.member for peer in self.peers.values()]:
            if member.id == self.status.member.id and member.ip not in by_host:
                return []
            peer = self.peers.get(member.id)
            if peer and not peer.exited and peer.silent_s < self.grace_s / 2 and member.ip not in self._direct:
                by_host.setdefault(member.ip, peer)
            if len(by_host) == REPORTERS:
                break
        return list(by_host.values())

    def _update_connections(self) -> None:
        """Subscribe to the reporters, and keep connections to exactly those peers for which they cannot stand in."""
        with self.changed:
            reporters = {peer.member.id: peer for peer in self._choose_reporters()}
            for key, peer in self.peers.items():
                if peer.is_reporter != (key in reporters):
                    peer.is_reporter = key in reporters
                    peer.vouches_for = ()
                    if peer.writer is not None and not peer.writer.is_closing():
                        peer.writer.write(SUBSCRIBE if peer.is_reporter else UNSUBSCRIBE)
            vouched = {key for peer in reporters.values() for key in peer.vouches_for}
            for key, peer in self.peers.items():
                is_covered = key in vouched or (peer.task is None and peer.silent_s <= LATE_S)
                is_reported = bool(reporters) and is_covered and self._accepts_reports_of(peer)
                needs_connection = not (peer.exited or is_reported)
                if needs_connection and peer.task is None:
                    peer.task = self._spawn(self._follow(peer))
                elif not needs_connection and peer.task is not None:
                    peer.task.cancel()
                    peer.task = None

    def _accepts_reports_of(self, peer: Peer) -> bool:
        """Return whether a reporter's word may replace this worker's own contact. Only that resolves a doubt."""
        return self._is_behind_hub(peer.member) and not peer.is_reporter and peer.doubted_at is None

    @contextlib.contextmanager
    def _updating_peers(self) -> Iterator[None]:
        """Hold the lock while peers are updated. Silence timers advance first, in case this process was paused."""
        with self.changed:
            now = time.monotonic()
            elapsed_s = now - self._ticked_at
            self._ticked_at = now
            doubt_s = max(self.grace_s / 2, self._timeout_s + TICK_S)
            for peer in self.peers.values():
                if not peer.exited:
                    was_lost = self.is_lost(peer)
                    peer.silent_s += min(elapsed_s, 3 * TICK_S)
                    if elapsed_s > doubt_s or (peer.silent_s > doubt_s and peer.doubted_at is None):
                        peer.doubted_at = now
                    if not was_lost and self.is_lost(peer) and self._is_congested(peer.member):
                        peer.silent_s = self.grace_s / 2
            yield
            self._update_connections()
            self._forget_former_members()
            self.publish(self.status)
            if self._subscribers:
                self._send_soon()
            self._on_change()
            self.disconnected.clear()
            self.changed.notify_all()

    def _forget_former_members(self) -> None:
        exited = [key for key, peer in self.peers.items() if peer.exited]
        if exited and self.status.confirmed and not self.status.pending and not self.status.is_stopped:
            rosters = {
                roster.branch: roster for each in (self.status, *self.heard().values()) for roster in each.rosters
            }
            named = {key for roster in rosters.values() for key in roster.ids}
            for key in set(exited) - named:
                del self.peers[key]

    def _send_soon(self) -> None:
        if not self._is_send_due:
            self._is_send_due = True
            self._call(self._send)

    def _send(self, *, is_heartbeat: bool = False) -> None:
        """Send what has changed to all watchers. This takes no lock, which another thread may hold for long."""
        self._is_send_due = False
        own = {self.status.member.id: self.status}
        peers = self.peers.copy()
        passed_on = own | {key: peer.status for key, peer in peers.items() if peer.status and self._vouches_for(peer)}

        def absence(key: str) -> float | None:
            if key in self._certain_exits:
                return None
            return peers[key].silent_s if key in peers else LATE_S

        for writer, stream in self._watchers.items():
            line = stream.encode(passed_on if writer in self._subscribers else own, absence)
            if (line or is_heartbeat) and not writer.is_closing():
                writer.write(line + b"\n")

    def _vouches_for(self, peer: Peer) -> bool:
        """Return whether a peer is on time, and on a route that proves that subscribers can reach it too."""
        is_on_time = peer.is_firsthand and not peer.exited and peer.doubted_at is None and peer.silent_s <= LATE_S
        return is_on_time and peer.member.ip not in self._direct

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with contextlib.suppress(OSError, ValueError):
                async with asyncio.timeout(self._timeout_s):
                    self.watch(_MEMBER.validate_json(await reader.readline()))
                with self.changed:
                    writer.write(_STATUS.dump_json(self.status) + b"\n")
                    self._watchers[writer] = StatusStream(self.status)
                while request := await reader.read(1):
                    if request == SUBSCRIBE:
                        self._subscribers.add(writer)
                    else:
                        self._subscribers.discard(writer)
                    self._update_connections()
                    self._send_soon()
        finally:
            self._watchers.pop(writer, None)
            self._subscribers.discard(writer)

    async def _follow(self, peer: Peer) -> None:
        """Read a peer's heartbeats until it exits, reconnecting after errors to avoid TCP's retransmission backoff."""
        min_delay_s, max_delay_s = RETRY_S
        delay_s = min_delay_s
        while not peer.exited:
            try:
                await self._read(peer)
            except ConnectionRefusedError:
                with self._updating_peers():
                    peer.exited = True
                    if peer.doubted_at is None:
                        self._certain_exits.add(peer.member.id)
            except (OSError, ValueError) as error:
                if isinstance(error, TimeoutError) and peer.doubted_at is None:
                    with self._updating_peers():  # a refusal after a silence may come from a firewall
                        peer.doubted_at = time.monotonic()
                delay_s = min_delay_s if peer.silent_s <= 2 * TICK_S else min(2 * delay_s, max_delay_s)
                await asyncio.sleep(delay_s)

    async def _read(self, peer: Peer) -> None:
        """Read one connection to a peer. Return once the peer is doubted, which only a newer connection resolves."""
        opened_at = time.monotonic()
        reader, writer = await self._connect(Address(peer.member.ip, peer.member.port), self._timeout_s)
        peer.writer = writer
        stream = None
        try:
            hello = _MEMBER.dump_json(self.status.member) + b"\n"
            if peer.is_reporter:
                hello += SUBSCRIBE
            writer.write(hello)
            while (peer.doubted_at or -math.inf) <= opened_at:
                async with asyncio.timeout(self._timeout_s):
                    line = await reader.readline()
                if not line.endswith(b"\n"):
                    raise ConnectionResetError
                if stream is None:
                    stream = StatusStream(_STATUS.validate_json(line))
                    self._receive(peer, stream.latest, {}, opened_at)
                elif line == b"\n" and not peer.is_reporter and peer.doubted_at is None and peer.silent_s <= 2 * TICK_S:
                    peer.silent_s = 0.0
                else:
                    absences = stream.decode(line) if line.strip() else {}
                    self._receive(peer, stream.latest, absences, opened_at)
        except ConnectionError:
            if stream is not None:
                self.disconnected.add(peer.member.id)
            raise
        finally:
            if peer.writer is writer:
                peer.writer = None
                peer.vouches_for = ()
            self._disconnect(writer)

    def _receive(self, peer: Peer, statuses: dict[str, Status], absences: Absences, opened_at: float) -> None:
        if peer.member.id not in statuses:
            raise ConnectionRefusedError  # another worker has taken over the port
        with self._updating_peers():
            peer.silent_s = 0.0
            peer.is_firsthand = True
            if peer.doubted_at is not None and peer.doubted_at < opened_at:
                peer.doubted_at = None
            self._store_status(peer, statuses[peer.member.id])
            if peer.is_reporter:
                peer.vouches_for = set(statuses)
                self._receive_report(statuses, absences)

    def _receive_report(self, statuses: dict[str, Status], absences: Absences) -> None:
        self.watch(*(each.member for key, each in statuses.items() if key not in self.peers), are_newcomers=True)
        for key, status in statuses.items():
            peer = self.peers.get(key)
            if peer and self._accepts_reports_of(peer):
                peer.silent_s = 0.0
                peer.is_firsthand = False
                self._store_status(peer, status)
        for key, silent_s in absences.items():
            peer = self.peers.get(key)
            if peer and self._accepts_reports_of(peer):
                if silent_s is None:
                    peer.exited = True
                elif not peer.is_firsthand:  # its silence began before the reporter noticed, unless another hears it
                    others = [each.silent_s for each in self.peers.values() if key in each.vouches_for]
                    peer.silent_s = max(peer.silent_s, min([silent_s, *others]))

    def _store_status(self, peer: Peer, status: Status) -> None:
        if peer.status is None or status.version > peer.status.version:
            peer.status = status
            self.watch(*(member for roster in status.rosters for member in roster.members))
            # Newcomers that use reporters never connect to a member, so one without reporters learns of them only here.
            if status.newcomers and (not self.status.rosters or peer.member in self.status.candidates):
                self.watch(*status.newcomers, are_newcomers=True)


class PeerWatch(LivenessService):
    """Detects within seconds that another rank's process has exited, until `close` is called. Every rank creates one.

    Gloo detects this itself, but an NCCL collective with a dead rank blocks until its timeout. When a process dies, its
    kernel closes its connection to rank 0, which notifies the others. There are no heartbeats, so a rank that compiles
    for an hour or sits in a debugger is not considered lost. A host that loses power or its network is detected only by
    the collective's timeout.

    Args:
        store: Publishes rank 0's address. It must not be shared with another `PeerWatch`.
        address: The IP address at which other ranks reach this host. Only rank 0 uses it.
        on_lost: Called once from a background thread with the lost rank, to abort pending collectives.

    Attributes:
        lost: The first rank that was lost, or None.
    """

    def __init__(self, store: Store, rank: int, *, address: str, on_lost: Callable[[int], None]) -> None:
        self.lost: int | None = None
        self._rank = rank
        self._on_lost = on_lost
        self._is_closed = False
        if rank == 0:
            self._token = secrets.token_bytes(TOKEN_BYTES)
            super().__init__(listen(Address(address, 0)), name="peerwatch")
            store.set(STORE_KEY, json.dumps([address, bound_address(self._listener).port, self._token.hex()]))
            self.start()
        else:
            host, port, token = json.loads(store.get(STORE_KEY))
            self._token = bytes.fromhex(token)
            super().__init__(listen(Address(source_address(host) or LOOPBACK, 0)), name="peerwatch")
            self.start()
            asyncio.run_coroutine_threadsafe(self._connect_to_rank_zero(Address(host, port)), self._loop).result()

    def check(self) -> None:
        """Raise `PeerLost` if a rank was lost."""
        if self.lost is not None:
            raise lost_rank_error(self.lost)

    @contextlib.contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Convert errors that follow the loss of a rank into `PeerLost`.

        Errors with an independent cause are unchanged, so ranks that fail in the same way do not blame each other.
        """
        try:
            yield
        except Exception as error:
            if isinstance(error, TrainingKitError) and not isinstance(error, PeerLost):
                raise
            try:
                self.check()
            except PeerLost as lost:
                raise lost from error
            raise

    def close(self, *, failed: bool = False) -> None:
        """Stop monitoring. Safe to call twice.

        Args:
            failed: Report this rank as lost to the others, even if its process keeps running.
        """
        if not (failed or self._is_closed):
            self._call(self._send, CLEAN_EXIT)
        self._is_closed = True
        self.stop(CONNECT_S)  # `on_lost` may never return

    async def _connect_to_rank_zero(self, rank_zero: Address) -> None:
        """Connect to rank 0, and watch it from then on."""
        try:
            reader, writer = await self._connect(rank_zero, CONNECT_S)
        except OSError as error:
            LOG.warning("cannot reach rank 0 at %s: only timeouts will detect a lost rank (%s)", rank_zero.host, error)
            return
        writer.write(_HELLO.pack(self._token, self._rank, bound_address(self._listener).port))
        self._spawn(self._watch(0, rank_zero, reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, EOFError):
            async with asyncio.timeout(HELLO_S):
                token, rank, port = _HELLO.unpack(await reader.readexactly(_HELLO.size))
            if not secrets.compare_digest(token, self._token):
                return
            if origin := writer.get_extra_info("peername"):
                ip, *_ = origin
                await self._watch(rank, Address(ip, port), reader, writer)

    async def _watch(
        self, rank: int, address: Address, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Wait for the end of a connection: its rank has left or died, or rank 0 reports a lost rank."""
        report = None
        with contextlib.suppress(OSError, EOFError):
            (report,) = _NUMBER.unpack(await reader.readexactly(_NUMBER.size))
        self._disconnect(writer)
        if self.lost is not None or report == CLEAN_EXIT:
            return
        if report is None and not _has_exited(address):
            LOG.warning("the idle connection to rank %d was closed, but that rank is still running", rank)
            if rank == 0:
                await self._connect_to_rank_zero(address)
            return
        lost_rank = rank if report is None else int(report)
        self.lost = lost_rank
        if self._rank == 0:
            self._send(lost_rank)
        self._on_lost(lost_rank)

    def _send(self, number: int) -> None:
        for writer in self._connections:
            if not writer.is_closing():
                writer.write(_NUMBER.pack(number))


def lost_rank_error(rank: int) -> PeerLost:
    """Build the error that names a lost rank."""
    return PeerLost(
        f"Lost rank {rank}: it failed, or its process was ended.",
        next_step="See that rank's log for the root cause. Then continue: `trainingkit resume RUN`, or for a "
        "script of your own, start it again (where it attaches, with the same run.folder).",
    )


def _has_exited(address: Address) -> bool:
    """Return whether a rank's port refuses connections. A timeout is not a refusal.

    This blocks on purpose: the event loop's timeouts also expire while another thread holds the GIL.
    """
    for _ in range(EXIT_PROBES):
        try:
            with connect(address, timeout_s=CONNECT_S) as probe:
                probe.settimeout(EXIT_DELAY_S)
                probe.recv(1)
        except ConnectionRefusedError:
            return True
        except TimeoutError:
            return False
        except OSError as error:
            if error.errno == errno.EHOSTUNREACH:  # a tunnel waits a few seconds before it reports a host as ended
                time.sleep(3 * EXIT_DELAY_S)
    return False
