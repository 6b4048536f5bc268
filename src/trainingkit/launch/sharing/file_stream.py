"""The lines of JSON with which launchers request and describe files. `core.file_copier` copies the contents."""

from __future__ import annotations

import contextlib
import json
import socket
from collections import deque
from collections.abc import Iterable, Iterator
from io import BufferedIOBase
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from trainingkit.core.received_files import receiving

MAX_LINE_BYTES = 1 << 16


def write_lines(connection: socket.socket, *values: Any) -> None:
    """Send each value as one line of JSON."""
    connection.sendall("".join(json.dumps(value) + "\n" for value in values).encode())


def append_line(path: Path, value: Any) -> bool:
    """Add a value to a log, and return whether that has worked. A full disk must not stop training."""
    try:
        with open(path, "a", encoding="utf-8") as log:
            log.write(f"\n{json.dumps(value)}\n")  # The line before may be incomplete.
    except OSError:
        return False
    return True


class Log:
    """Appends lines to a file, and holds them while the disk is full."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._unwritten: deque[Any] = deque()

    def append(self, *values: Any) -> None:
        """Write the lines that were held, and then these."""
        self._unwritten.extend(values)
        while self._unwritten and append_line(self.path, self._unwritten[0]):
            self._unwritten.popleft()

    def replace(self, values: Iterable[Any]) -> None:
        """Replace all lines at once."""
        with receiving(self.path.parent, self.path.name) as partial:
            partial.write_text("".join(json.dumps(value) + "\n" for value in values), encoding="utf-8")
        self._unwritten.clear()


def read_lines[T](path: Path, schema: TypeAdapter[T]) -> Iterator[T]:
    """Yield the values of a log, without a line that a kill has left incomplete."""
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as lines:
        for line in lines:
            with contextlib.suppress(ValueError):
                yield schema.validate_python(json.loads(line))


def read_line[T](source: BufferedIOBase, schema: TypeAdapter[T]) -> T:
    """Read one line of JSON. Raise ValueError if it is too long or malformed."""
    line = source.readline(MAX_LINE_BYTES)
    if not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
        raise ConnectionError("the connection was closed")
    try:
        return schema.validate_python(json.loads(line))  # Pydantic's parser refuses file names that are not UTF-8.
    except RecursionError:
        raise ValueError("a message that is nested too deeply") from None
