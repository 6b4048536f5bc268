"""Show the end of a failed host's output on another host.

The sender removes credentials. The receiver trusts nothing: it limits the text, escapes it, and marks it as a quote.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from trainingkit.cluster.channel import printable
from trainingkit.core.gate import Gate

MAX_LINES = 20
MAX_LINE_CHARS = 300
TAIL_BYTES = 1 << 18
_NATIVE_FRAME = re.compile(r"^frame #\d+: .*\n", re.MULTILINE)
_OUTER_FRAMES = re.compile(r"(\(most recent call first\):\n(?:  .*\n){8})(?:  .*\n)+")
"""The stacks of a native crash begin with its cause, which their outer frames would push out of the last lines."""


def read_tail(log: Path, start: int = 0) -> str:
    """Return the last whole lines of a log after the byte `start`, or "" if it cannot be read."""
    with contextlib.suppress(OSError), open(log, "rb") as file:
        file.seek(max(start, os.fstat(file.fileno()).st_size - TAIL_BYTES))
        if file.tell() > start:
            file.readline()  # A credential that has lost its beginning would not be recognized.
        return file.read().decode(errors="replace")
    return ""


def lines_to_send(text: str) -> str:
    """Return the last lines of a text. Credentials are masked first, because shortening could cut one in two."""
    text = _NATIVE_FRAME.sub("", text)
    text = _OUTER_FRAMES.sub(r"\1", text)
    masked = Gate().redact(text.encode(errors="replace"))
    return "\n".join(_shorten(masked.decode(errors="replace")))


def quote(text: str) -> str:
    """Format lines from another host so that they can neither control the terminal nor pass for our own."""
    return "\n".join(f"  | {printable(line.expandtabs(4))}" for line in _shorten(text))


def _shorten(text: str) -> list[str]:
    lines = [line[:MAX_LINE_CHARS] for line in text.splitlines() if line.strip(" ^~")]
    return lines[-MAX_LINES:]
