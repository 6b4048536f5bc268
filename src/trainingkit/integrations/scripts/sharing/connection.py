"""A connection to a launcher's `FileExchange`.

A request is a line with its kind and its arguments. Lists and contents may follow in either direction. The answer ends
with a line that holds an error message, or "". A list ends with null. Contents are bytes, followed by whether
the file has stayed unchanged meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from trainingkit.cluster.network import Address, connect
from trainingkit.core.file_copier import read_blocks, read_file
from trainingkit.core.gate import Gate, Span
from trainingkit.launch.sharing.file_stream import read_line, write_lines

CONNECT_S = 1800.0
FLAG = TypeAdapter(bool)
TEXT = TypeAdapter(str)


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

    def request(self, kind: str, *arguments: Any) -> None:
        """Make a request, and wait until it is fulfilled."""
        self.write([kind, arguments])
        self.await_answer()

    def await_answer(self) -> None:
        """Wait for the end of an answer, and raise OSError if it reports a failure."""
        if error := self.read(TEXT):
            raise OSError(error)

    def write(self, *values: Any) -> None:
        """Send one line per value."""
        write_lines(self._socket, *values)

    def read[T](self, schema: TypeAdapter[T]) -> T:
        """Read one line."""
        return read_line(self._stream, schema)

    def read_list[T](self, schema: TypeAdapter[T | None]) -> Iterator[T]:
        """Yield the items of a list."""
        while (item := self.read(schema)) is not None:
            yield item

    def send_contents(self, path: Path | None, span: Span, gate: Gate, is_intact: Callable[[], bool]) -> None:
        """Send a range of a file. If it is unavailable, send zeros that the receiver discards."""
        with contextlib.ExitStack() as stack:
            file = None
            masks = ()
            with contextlib.suppress(OSError):
                if path is not None and gate.admits(path):
                    masks = gate.masks(path)
                    file = stack.enter_context(open(path, "rb"))
            source = file or stack.enter_context(open(os.devnull, "rb"))
            for block in read_file(source.fileno(), span, masks, pads=True):
                self._socket.sendall(block)
        self.write(file is not None and is_intact())

    def receive_contents(self, path: Path, n_bytes: int) -> bool:
        """Append contents to a file, and return whether they are intact. After a full disk, the connection works."""
        blocks = read_blocks(self._stream, n_bytes)
        try:
            with open(path, "ab") as file:
                file.writelines(blocks)
        finally:
            for _ in blocks:
                pass
            is_intact = self.read(FLAG)
        return is_intact

    def close(self) -> None:
        """Close the connection, and wake any thread that waits for it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._stream.close()
        self._socket.close()
