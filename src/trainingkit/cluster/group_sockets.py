"""Unblock the threads that wait in Gloo collectives or on a store, by shutting down the sockets underneath them.

Gloo's `abort()` does not wake a waiting thread, and PyTorch does not expose the sockets. They are therefore identified
as the TCP connections that appear in this process while a group or a store client is being created.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

_Socket = tuple[int, int]
"""A file descriptor, and the inode that tells whether its number has been reused."""


class GroupSockets:
    """Records the sockets of this process's groups while `enabled` is set."""

    def __init__(self) -> None:
        self.enabled = False
        self._lock = threading.Lock()
        self._recorded: set[_Socket] = set()
        self._before: set[_Socket] | None = None
        self._is_cut = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the connections that are opened in this context."""
        if not self.enabled:
            yield
            return
        self._before = _open_sockets()
        try:
            yield
        finally:
            with self._lock:
                self._recorded |= _open_sockets() - self._before
                self._before = None
            if self._is_cut:
                self.cut()

    def cut(self) -> None:
        """Shut down all recorded connections, and those recorded until `reset`. Safe on any thread."""
        with self._lock:
            self._is_cut = True
            opening = _open_sockets() - self._before if self._before is not None else set[_Socket]()
            for descriptor, inode in self._recorded | opening:
                _shut_down(descriptor, inode)
            self._recorded.clear()

    def reset(self, *, enabled: bool = True) -> None:
        """Forget all connections, before new groups are created."""
        with self._lock:
            self.enabled, self._is_cut = enabled, False
            self._recorded.clear()


GROUP_SOCKETS = GroupSockets()
"""Process groups are global to a process, and so are their sockets."""


def _open_sockets() -> set[_Socket]:
    found = set()
    for path in Path("/dev/fd").iterdir():
        with contextlib.suppress(OSError):
            status = os.fstat(int(path.name))
            if stat.S_ISSOCK(status.st_mode):
                found.add((int(path.name), status.st_ino))
    return found


def _shut_down(descriptor: int, inode: int) -> None:
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        copy = os.dup(descriptor)
        stack.callback(os.close, copy)
        if os.fstat(copy).st_ino != inode:
            return
        connection = socket.socket(fileno=copy)
        stack.callback(connection.detach)
        if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getpeername():  # listeners have none
            connection.shutdown(socket.SHUT_RDWR)
