"""The lines of JSON with which launchers request and describe files. `core.file_copier` copies the contents."""

from __future__ import annotations

import json
import socket
from io import BufferedIOBase
from typing import Any, TypeVar

from pydantic import TypeAdapter

MAX_LINE_BYTES = 1 << 16

T = TypeVar("T")


def write_lines(connection: socket.socket, *values: Any) -> None:
    """Send each value as one line of JSON."""
    connection.sendall("".join(json.dumps(value) + "\n" for value in values).encode())


def read_line(source: BufferedIOBase, schema: TypeAdapter[T]) -> T:
    """Read one line of JSON. Raise ValueError if it is too long or malformed."""
    line = source.readline(MAX_LINE_BYTES)
    if not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
        raise ConnectionError("the connection was closed")
    try:
        return schema.validate_python(json.loads(line))  # Pydantic's parser refuses file names that are not UTF-8.
    except RecursionError:
        raise ValueError("a message that is nested too deeply") from None
