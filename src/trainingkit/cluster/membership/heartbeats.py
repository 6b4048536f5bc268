"""Exchange heartbeats between all pairs of workers, on a thread that neither computes nor waits for collectives.

A worker connects to each peer and sends its `Member` as one line of JSON. The peer answers with its `Status`, again
whenever that changes, and with an empty line as the heartbeat. A peer has exited if its port refuses a connection. It
is silent if nothing arrives, which a frozen process, a dead machine and a cut link have in common.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.hosts.address import Address
from trainingkit.cluster.membership.roster import Member, Status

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
        with socket.create_connection(address, timeout=self._patience_s) as connection:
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
            reader, writer = await asyncio.open_connection(peer.member.ip, peer.member.port, limit=MAX_LINE_BYTES)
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
