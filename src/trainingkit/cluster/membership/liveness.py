"""Find out whether the other workers are alive, on a thread that neither computes nor waits for collectives."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import secrets
import selectors
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from trainingkit.cluster.interface import source_address
from trainingkit.cluster.membership.roster import Member, Status
from trainingkit.cluster.network import Address, connect, connect_stream, listen
from trainingkit.compat.distributed import Store
from trainingkit.core.errors import PeerLost, TrainingKitError
from trainingkit.core.logging import LOG

TICK_S = 0.5
"""The interval between heartbeats. It doubles above `FEW_PEERS`, to limit the traffic."""
FEW_PEERS = 16
MAX_PEERS = 2048
MAX_LINE_BYTES = 4 << 20
RETRY_S = (0.02, 0.5)
"""The initial and maximum delay before reconnecting."""

_MEMBER, _STATUS = TypeAdapter(Member), TypeAdapter(Status)


@dataclass
class Peer:
    """What is known about another worker.

    Attributes:
        status: Its latest status, or None before the first.
        silent_s: The time since its last heartbeat, without the time in which this process was frozen.
        doubted_at: When contact was last lost for long enough that the peer may have moved on unnoticed. Its exit then
            proves nothing about the side that it was on. A new connection clears this.
    """

    member: Member
    status: Status | None = None
    silent_s: float = 0.0
    exited: bool = False
    doubted_at: float | None = None


class Heartbeats:
    """Publishes this worker's status, and collects those of all workers that it learns about.

    Args:
        listener: A listening socket at the address in `status.member`.
        grace_s: The silence after which a peer is no longer heard.
        on_change: Called with `changed` held, after every tick and every change of a peer.

    Attributes:
        changed: Guards `status` and `peers`, and is notified after `on_change`.
    """

    def __init__(
        self, listener: socket.socket, status: Status, *, grace_s: float, on_change: Callable[[], None]
    ) -> None:
        self.status = status
        self.peers: dict[str, Peer] = {}
        self.changed = threading.Condition()
        self._grace_s = grace_s
        self._patience_s = min(10.0, max(1.5, grace_s / 4))
        self._on_change = on_change
        self._listener = listener
        self._watchers: set[asyncio.StreamWriter] = set()
        self._connections: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="heartbeats", daemon=True)
        self._ticked_at = time.monotonic()

    def start(self) -> None:
        """Start the thread, and watch the members of this worker's rosters."""
        _close_in_forks(self)
        self.watch(*self.status.candidates)
        self._thread.start()

    def heard(self) -> dict[str, Status]:
        """Return the statuses of the peers that have neither exited nor exceeded the grace period."""
        return {key: peer.status for key, peer in self.peers.items() if peer.status and not self.is_lost(peer)}

    def is_lost(self, peer: Peer) -> bool:
        """Return whether a peer has exited or exceeded the grace period."""
        return peer.exited or peer.silent_s > self._grace_s

    def publish(self, status: Status) -> None:
        """Replace this worker's status, and send it to all peers if it has changed."""
        with self.changed:
            status = replace(status, hears=frozenset(self.heard()))
            if status != self.status:
                self.status = status
                self._call(self._send, _STATUS.dump_json(status))

    def watch(self, *members: Member) -> None:
        """Start listening to the heartbeats of these workers."""
        with self.changed:
            for member in members:
                if member.id != self.status.member.id and member.id not in self.peers and len(self.peers) < MAX_PEERS:
                    peer = self.peers[member.id] = Peer(member)
                    self._call(lambda peer=peer: self._spawn(self._follow(peer)))

    def introduce(self, address: Address) -> None:
        """Watch the worker at `address`, and through its status the other members.

        Raises:
            OSError, ValueError: If no worker answers there.
        """
        with connect(address, timeout_s=self._patience_s) as connection:
            connection.sendall(_MEMBER.dump_json(self.status.member) + b"\n")
            with connection.makefile("rb") as file:
                status = _STATUS.validate_json(file.readline(MAX_LINE_BYTES))
        self.watch(status.member, *status.candidates)

    def close(self) -> None:
        """Stop the thread and close all sockets, which tells the peers that this worker has exited."""
        self._call(self._loop.stop)
        self._thread.join()

    def _call(self, function: Callable[..., object], *arguments: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *arguments)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _run(self) -> None:
        loop, servers = self._loop, list[asyncio.Server]()

        async def serve() -> None:
            servers.append(await asyncio.start_server(self._accept, sock=self._listener, limit=MAX_LINE_BYTES))
            await self._tick()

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
        loop.run_forever()
        loop.run_until_complete(finish())
        loop.close()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(TICK_S if len(self._watchers) <= FEW_PEERS else 2 * TICK_S)
            self._send(b"")
            with self._changing():
                pass

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        """Hold the lock while peers change. Time is accounted for first, in case this process has just thawed."""
        with self.changed:
            now = time.monotonic()
            elapsed_s, self._ticked_at = now - self._ticked_at, now
            doubt_s = max(self._grace_s / 2, self._patience_s + TICK_S)
            for peer in self.peers.values():
                if not peer.exited:
                    peer.silent_s += min(elapsed_s, 3 * TICK_S)
                    if elapsed_s > doubt_s or (peer.silent_s > doubt_s and peer.doubted_at is None):
                        peer.doubted_at = now
            yield
            self._forget_former_members()
            self.publish(self.status)
            self._on_change()
            self.changed.notify_all()

    def _forget_former_members(self) -> None:
        exited = [key for key, peer in self.peers.items() if peer.exited]
        if exited and self.status.confirmed and not self.status.pending and not self.status.is_stopped:
            named = {member.id for each in (self.status, *self.heard().values()) for member in each.candidates}
            for key in set(exited) - named:
                del self.peers[key]

    def _send(self, line: bytes) -> None:
        for writer in self._watchers:
            if not writer.is_closing():
                writer.write(line + b"\n")

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        self._spawn(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with contextlib.suppress(OSError, ValueError):
                async with asyncio.timeout(self._patience_s):
                    self.watch(_MEMBER.validate_json(await reader.readline()))
                with self.changed:
                    writer.write(_STATUS.dump_json(self.status) + b"\n")
                    self._watchers.add(writer)
                await reader.read(1)
        finally:
            self._watchers.discard(writer)
            self._connections.discard(writer)
            writer.transport.abort()

    async def _follow(self, peer: Peer) -> None:
        """Read a peer's heartbeats until it exits. A new connection escapes TCP's backoff after a link was cut."""
        delay_s = RETRY_S[0]
        while not peer.exited:
            try:
                await self._read(peer)
            except ConnectionRefusedError:
                with self._changing():
                    peer.exited = True
            except (OSError, ValueError) as error:
                if isinstance(error, TimeoutError) and peer.doubted_at is None:
                    with self._changing():  # a refusal after a silence may come from a firewall
                        peer.doubted_at = time.monotonic()
                delay_s = RETRY_S[0] if peer.silent_s <= 2 * TICK_S else min(2 * delay_s, RETRY_S[1])
                await asyncio.sleep(delay_s)

    async def _read(self, peer: Peer) -> None:
        opened_at = time.monotonic()
        async with asyncio.timeout(self._patience_s):
            reader, writer = await connect_stream(
                Address(peer.member.ip, peer.member.port), max_line_bytes=MAX_LINE_BYTES
            )
        self._connections.add(writer)
        try:
            writer.write(_MEMBER.dump_json(self.status.member) + b"\n")
            while (peer.doubted_at or -math.inf) <= opened_at:
                async with asyncio.timeout(self._patience_s):
                    line = await reader.readline()
                if not line.endswith(b"\n"):
                    raise ConnectionResetError
                if line == b"\n" and peer.doubted_at is None and peer.silent_s <= 2 * TICK_S:
                    peer.silent_s = 0.0
                else:
                    self._receive(peer, _STATUS.validate_json(line) if line.strip() else None, opened_at)
        finally:
            self._connections.discard(writer)
            writer.transport.abort()

    def _receive(self, peer: Peer, status: Status | None, opened_at: float) -> None:
        if status is not None and status.member.id != peer.member.id:
            raise ConnectionRefusedError  # another worker has taken over the port
        with self._changing():
            peer.silent_s, peer.status = 0.0, status or peer.status
            if peer.doubted_at is not None and peer.doubted_at < opened_at:
                peer.doubted_at = None
            if status is not None:
                self.watch(*status.candidates)

    def _descriptors(self) -> list[int]:
        sockets = [self._listener, *(writer.get_extra_info("socket") for writer in self._connections)]
        return [each.fileno() for each in sockets if each is not None and each.fileno() >= 0]


def _close_in_forks(heartbeats: Heartbeats) -> None:
    """Release the sockets in forked children, such as loader workers, which would keep a dead worker's port open."""
    known = weakref.ref(heartbeats)

    def close() -> None:
        if (there := known()) is not None:
            with open(os.devnull, "rb") as nothing:
                for descriptor in there._descriptors():
                    os.dup2(nothing.fileno(), descriptor)

    os.register_at_fork(after_in_child=close)


CONNECT_S = 20.0
HELLO_S = 2.0
ENDING_S = 0.5
"""The time that an exiting process may need to close all its sockets."""
KEY = "peerwatch"
TOKEN_BYTES = 16
LEFT = -1
"""Sent instead of a lost rank's number when the sender exits normally."""
_NUMBER = struct.Struct("!i")
_HELLO = struct.Struct(f"!{TOKEN_BYTES}siH")
"""The job's token, the sender's rank, and the port at which it listens."""


class _Peer(NamedTuple):
    rank: int
    host: str
    port: int


class PeerWatch:
    """Monitors the other ranks until `close` is called. Every rank creates one.

    Args:
        store: Publishes rank 0's address. It must not be shared with another `PeerWatch`.
        address: The address at which other ranks reach this host. Only rank 0 uses it.
        on_lost: Called once from a background thread with the lost rank, to abort pending collectives.

    Attributes:
        lost: The first rank that was lost, or None.
    """

    def __init__(self, store: Store, rank: int, *, address: str, on_lost: Callable[[int], None]) -> None:
        self.lost: int | None = None
        self._rank = rank
        self._on_lost = on_lost
        self._failed = False
        self._peers: dict[socket.socket, _Peer] = {}
        self._closing, self._close = socket.socketpair()
        if rank == 0:
            self._token = secrets.token_bytes(TOKEN_BYTES)
            self._listener = listen(Address(address, 0))
            store.set(KEY, json.dumps([address, self._listener.getsockname()[1], self._token.hex()]))
        else:
            host, port, token = json.loads(store.get(KEY))
            self._token = bytes.fromhex(token)
            self._listener = listen(Address(source_address(host) or "127.0.0.1", 0))
            self._connect(_Peer(0, host, port))
        _drop_in_forks(self)
        self._thread = threading.Thread(target=self._watch, name="peerwatch", daemon=True)
        self._thread.start()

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
        self._failed = self._failed or failed
        self._close.close()
        self._thread.join(CONNECT_S)

    def _connect(self, first: _Peer) -> socket.socket | None:
        """Connect to rank 0."""
        try:
            peer = connect(Address(first.host, first.port), timeout_s=CONNECT_S)
            peer.sendall(_HELLO.pack(self._token, self._rank, self._listener.getsockname()[1]))
        except OSError as error:
            LOG.warning("cannot reach rank 0 at %s: only timeouts will detect a lost rank (%s)", first.host, error)
            return None
        peer.settimeout(None)
        self._peers[peer] = first
        return peer

    def _watch(self) -> None:
        with selectors.DefaultSelector() as selector:
            for known in (self._closing, *([self._listener] if self._rank == 0 else []), *self._peers):
                selector.register(known, selectors.EVENT_READ)
            while True:
                for key, _ in selector.select():
                    ready = key.fileobj
                    assert isinstance(ready, socket.socket)
                    if ready is self._closing:
                        if not self._failed:
                            self._send(LEFT)
                        self._drop()
                        return
                    if ready is self._listener:
                        joined = self._accept()
                    else:
                        selector.unregister(ready)
                        joined = self._receive(ready)
                    if joined is not None:
                        selector.register(joined, selectors.EVENT_READ)

    def _accept(self) -> socket.socket | None:
        """Accept a connection. Return None if it does not come from a rank of this job."""
        peer, address = self._listener.accept()
        peer.settimeout(HELLO_S)
        hello = _read(peer, _HELLO.size)
        token, rank, port = _HELLO.unpack(hello or bytes(_HELLO.size))
        if not secrets.compare_digest(token, self._token):
            peer.close()
            return None
        peer.settimeout(None)
        self._peers[peer] = _Peer(rank, address[0], port)
        return peer

    def _receive(self, connection: socket.socket) -> socket.socket | None:
        """Handle a closing connection: its rank has left, or rank 0 reports a lost rank.

        Returns:
            A new connection to rank 0, if rank 0 is still alive and only the connection was lost.
        """
        peer = self._peers.pop(connection)
        with connection:
            number = _read(connection, _NUMBER.size)
        if self.lost is not None:
            return None
        if number is not None:
            lost = _NUMBER.unpack(number)[0]
        elif _has_ended(peer):
            lost = peer.rank
        else:
            LOG.warning("the idle connection to rank %d was closed, but that rank is still running", peer.rank)
            return self._connect(peer) if peer.rank == 0 else None
        if lost != LEFT:
            self.lost = lost
            if self._rank == 0:
                self._send(lost)
            self._on_lost(lost)
        return None

    def _send(self, number: int) -> None:
        for peer in self._peers:
            with contextlib.suppress(OSError):
                peer.sendall(_NUMBER.pack(number))

    def _drop(self) -> None:
        """Close all sockets, the listening one first, because peers probe it when a connection ends."""
        for each in (self._listener, self._closing, self._close, *self._peers):
            each.close()


def lost_rank_error(rank: int) -> PeerLost:
    """Build the error that names a lost rank."""
    return PeerLost(
        f"Lost rank {rank}: it failed, or its process was ended.",
        next_step="See that rank's log for the root cause. Then continue: `trainingkit resume RUN`, or for a "
        "script of your own, start it again (where it attaches, with the same run.folder).",
    )


def _has_ended(peer: _Peer) -> bool:
    """Return whether a rank's port refuses connections. A timeout is not a refusal."""
    for _ in range(3):
        try:
            with connect(Address(peer.host, peer.port), timeout_s=CONNECT_S) as probe:
                probe.settimeout(ENDING_S)
                probe.recv(1)
        except ConnectionRefusedError:
            return True
        except TimeoutError:
            return False
        except OSError:
            continue
    return False


def _read(peer: socket.socket, count: int) -> bytes | None:
    """Read an exact number of bytes, or return None if the connection closes first."""
    found = b""
    with contextlib.suppress(OSError):
        while len(found) < count and (more := peer.recv(count - len(found))):
            found += more
    return found if len(found) == count else None


def _drop_in_forks(watch: PeerWatch) -> None:
    """Close the sockets in forked children, such as loader workers, which could keep a dead rank's open."""
    known = weakref.ref(watch)

    def close() -> None:
        if (there := known()) is not None:
            there._drop()

    os.register_at_fork(after_in_child=close)
