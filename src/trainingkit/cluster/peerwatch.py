"""Detect within seconds that another rank's process has exited.

Gloo detects this itself, but an NCCL collective with a dead rank blocks until its timeout. Each rank therefore keeps an
idle TCP connection to rank 0. When a process dies, its kernel closes the connection, and rank 0 notifies the others.
There are no heartbeats, so a rank that compiles for an hour or sits in a debugger is not considered lost.

A proxy may also close an idle connection, so a rank counts as lost only if its port refuses a new one. A host that
loses power or its network is detected only by the collective's timeout.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import selectors
import socket
import struct
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import NamedTuple

from trainingkit.cluster.interface import source_address
from trainingkit.cluster.torchprivate import Store
from trainingkit.core.errors import PeerLost, TrainingKitError
from trainingkit.core.logging import LOG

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
            self._listener = _listen(address)
            store.set(KEY, json.dumps([address, self._listener.getsockname()[1], self._token.hex()]))
        else:
            host, port, token = json.loads(store.get(KEY))
            self._token = bytes.fromhex(token)
            self._listener = _listen(source_address(host) or "127.0.0.1")
            self._connect(_Peer(0, host, port))
        _close_in_forks(self)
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
            peer = socket.create_connection((first.host, first.port), timeout=CONNECT_S)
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


def _listen(address: str) -> socket.socket:
    return socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)


def _has_ended(peer: _Peer) -> bool:
    """Return whether a rank's port refuses connections. A timeout is not a refusal."""
    for _ in range(3):
        try:
            with socket.create_connection((peer.host, peer.port), timeout=CONNECT_S) as probe:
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


def _close_in_forks(watch: PeerWatch) -> None:
    """Close the sockets in forked children, such as loader workers, which could keep a dead rank's open."""
    known = weakref.ref(watch)

    def close() -> None:
        if (there := known()) is not None:
            there._drop()

    os.register_at_fork(after_in_child=close)
