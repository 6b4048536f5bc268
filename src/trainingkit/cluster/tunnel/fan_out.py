"""An all-gather in which each rank uploads its message once, and the hub copies it to the other ranks.

Gloo's ring makes each of N ranks upload N-1 messages in N-1 consecutive steps, and through a hub each step crosses two
links. Here a message crosses two links in total, and the hub forwards its first bytes before the last have arrived.

    rank -> hub    `gather`, then for each collective the message's size and its bytes
    hub -> rank    chunks of the other ranks' streams, each after its sender and size. An empty chunk ends a stream.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import queue
import socket
import struct
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trainingkit.cluster.tunnel.protocol import ProtocolError, encode

if TYPE_CHECKING:
    from trainingkit.cluster.tunnel.streams import Stream

MEET_S = 120.0
"""How long the hub waits for all ranks of a group to connect."""
_SIZE = struct.Struct("!Q")
_CHUNK_HEADER = struct.Struct("!II")


@dataclass
class _Group:
    ranks: int
    streams: dict[int, Stream] = field(default_factory=dict)
    is_complete: asyncio.Event = field(default_factory=asyncio.Event)


class FanOutServer:
    """The hub's side, which copies each rank's stream to the other ranks of its group."""

    def __init__(self) -> None:
        self._incomplete: dict[str, _Group] = {}

    async def serve(self, stream: Stream) -> None:
        """Serve one rank until it disconnects. Raise OSError if it does not fit its group, or the others are late."""
        _, name, rank, ranks = await stream.receive("gather", timeout_s=MEET_S)
        group = self._incomplete.setdefault(name, _Group(ranks))
        try:
            if ranks != group.ranks or rank >= ranks or rank in group.streams:
                raise ProtocolError("a rank does not fit its group")
            group.streams[rank], stream.carries_data = stream, True
            if len(group.streams) == ranks:
                group.is_complete.set()
            await asyncio.wait_for(group.is_complete.wait(), MEET_S)
        finally:
            self._incomplete.pop(name, None)
        others = [each for each in group.streams.values() if each is not stream]
        while True:
            data = await stream.read()
            chunk = _CHUNK_HEADER.pack(rank, len(data)) + data
            for other in others:
                other.write(chunk)
            if not data:
                return
            for other in others:
                await other.drain()


@dataclass
class _Collective:
    rows: Sequence[memoryview]
    done: Future[None]
    missing: set[int]
    """The ranks whose messages have not arrived. This rank counts until its own has been sent."""


class FanOut:
    """One rank's side. All ranks of the group must start the same collectives in the same order.

    Args:
        connection: A connection to the hub's fan-out port, which this object then owns.
        name: Identifies the group at the hub.
    """

    def __init__(self, connection: socket.socket, name: str, rank: int, ranks: int) -> None:
        self._connection = connection
        self._rank = rank
        self._lock = threading.RLock()
        self._pending: collections.deque[_Collective] = collections.deque()
        self._received = {each: bytearray() for each in range(ranks) if each != rank}
        self._departed: set[int] = set()
        self._failure: str | None = None
        self._outbox: queue.SimpleQueue[tuple[bytes, _Collective] | None] = queue.SimpleQueue()
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(encode("gather", name, rank, ranks))
        self._sender = threading.Thread(target=self._send_loop, name="trainingkit-fan-out-send", daemon=True)
        self._sender.start()
        threading.Thread(target=self._receive_loop, name="trainingkit-fan-out-receive", daemon=True).start()

    def all_gather(self, rows: Sequence[memoryview]) -> Future[None]:
        """Send this rank's row of bytes, and receive the other ranks' rows in place.

        Returns:
            A future that fails with RuntimeError if a rank or the hub is lost, as Gloo's collectives do.
        """
        collective = _Collective(rows, Future(), set(range(len(rows))))
        own = rows[self._rank]
        with self._lock:
            self._pending.append(collective)
            self._outbox.put((_SIZE.pack(len(own)) + own, collective))
            self._advance()
        return collective.done

    def close(self) -> None:
        """Disconnect. Pending collectives fail, here and on the other ranks. Safe to call twice, from any thread."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)

    def _send_loop(self) -> None:
        try:
            while (item := self._outbox.get()) is not None:
                self._connection.sendall(item[0])
                with self._lock:
                    item[1].missing.discard(self._rank)
                    self._advance()
                del item  # an idle thread must not keep the messages alive
        except OSError:
            self.close()

    def _receive_loop(self) -> None:
        # It also reads while no collective is pending, so that a slow rank does not hold up the messages for others.
        with contextlib.suppress(OSError, KeyError, struct.error), self._connection.makefile("rb") as file:
            while True:
                sender, size = _CHUNK_HEADER.unpack(file.read(_CHUNK_HEADER.size))
                data = file.read(size)
                with self._lock:
                    self._received[sender] += data
                    if not size:
                        self._departed.add(sender)
                    self._advance()
        self.close()
        self._outbox.put(None)
        self._sender.join()
        self._connection.close()
        with self._lock:
            self._failure = self._failure or "Connection closed by peer: the all-gather has lost the hub"
            self._advance()

    def _advance(self) -> None:
        """Move complete messages into their rows, and finish the collectives that have all of them."""
        while self._pending:
            collective = self._pending[0]
            for sender in collective.missing - {self._rank}:
                if self._failure is None and self._deliver(sender, collective.rows[sender]):
                    collective.missing.remove(sender)
            if collective.missing and self._failure is None:
                return
            self._pending.popleft()
            if collective.missing:
                self.close()
                collective.done.set_exception(RuntimeError(self._failure))
            else:
                collective.done.set_result(None)

    def _deliver(self, sender: int, row: memoryview) -> bool:
        received, end = self._received[sender], _SIZE.size + len(row)
        if len(received) >= _SIZE.size and (size := _SIZE.unpack_from(received)[0]) != len(row):
            self._failure = f"Rank {sender} sent {size} bytes to an all-gather of {len(row)} bytes per rank"
        elif len(received) >= end:
            with memoryview(received) as view:
                row[:] = view[_SIZE.size : end]
            del received[:end]
            return True
        elif sender in self._departed:
            self._failure = f"Connection closed by peer: rank {sender} has left the all-gather"
        return False
