"""A connection to a launcher's `FileExchange`.

A request is a line with its kind and one argument. Lists and contents may follow in either direction. The answer ends
with a line that holds an error message, or "". A list ends with null. Contents are a `Stamp`, the bytes, and whether
the file has stayed unchanged meanwhile.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from trainingkit.cluster.network import Address, connect
from trainingkit.core.file_copier import read_blocks, read_file, write_file
from trainingkit.core.gate import Gate
from trainingkit.core.units import format_bytes
from trainingkit.launch.sharing.file_stream import read_line, write_lines
from trainingkit.launch.sharing.versions import Stamp

CONNECT_S = 1800.0
FLAG = TypeAdapter(bool)
TEXT = TypeAdapter(str)
_STAMP = TypeAdapter(Stamp)

T = TypeVar("T")


class Connection:
    """Either end of a connection. It has no timeout, because the job's monitor decides when a host is lost."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = connection
        self._stream = connection.makefile("rb")

    @staticmethod
    def to(address: Address) -> Connection:
        """Connect to a launcher."""
        return Connection(connect(address, timeout_s=CONNECT_S))

    def request(self, kind: str, argument: str = "") -> None:
        """Make a request, and wait until it is fulfilled."""
        self.write([kind, argument])
        self.await_answer()

    def await_answer(self) -> None:
        """Wait for the end of an answer, and raise OSError if it reports a failure."""
        if error := self.read(TEXT):
            raise OSError(error)

    def write(self, *values: Any) -> None:
        """Send one line per value."""
        write_lines(self._socket, *values)

    def read(self, schema: TypeAdapter[T]) -> T:
        """Read one line."""
        return read_line(self._stream, schema)

    def read_list(self, schema: TypeAdapter[T | None]) -> Iterator[T]:
        """Yield the items of a list."""
        while (item := self.read(schema)) is not None:
            yield item

    def send_contents(self, path: Path | None, gate: Gate) -> None:
        """Send a file, or say that it is unavailable."""
        with contextlib.ExitStack() as stack:
            file = None
            masks = ()
            stamp = Stamp()
            with contextlib.suppress(OSError):
                if path is not None:
                    file = stack.enter_context(open(path, "rb"))
                    opened = Stamp.of(file.fileno())
                    masks = gate.masks(path)
                    if gate.admits(path) and Stamp.of(path) == opened:
                        stamp = opened
            self.write(stamp)
            if file is not None:
                for block in read_file(file.fileno(), (0, stamp.n_bytes), masks, pads=True):
                    self._socket.sendall(block)
            self.write(file is not None and Stamp.of(file.fileno()) == stamp)

    @contextlib.contextmanager
    def receiving_contents(self, folder: Path, max_bytes: float) -> Iterator[Path | None]:
        """Yield a temporary file with the next contents, or None if they were unavailable or have changed."""
        stamp = self.read(_STAMP)
        if stamp.n_bytes > max_bytes:
            raise OSError(errno.EFBIG, f"A file of {format_bytes(stamp.n_bytes)} exceeds --max-data")
        path = folder / f"arriving-{uuid.uuid4().hex}"
        try:
            mode = 0o777 if stamp.is_executable else 0o666
            write_file(read_blocks(self._stream, stamp.n_bytes), folder, path.name, mode=mode)
            os.utime(path, ns=(stamp.modified_ns, stamp.modified_ns))
            yield path if self.read(FLAG) else None
        finally:
            path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the connection, and wake any thread that waits for it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._stream.close()
        self._socket.close()
