"""Read the kernel's counters of bytes sent, including headers and excluding loopback."""

from __future__ import annotations

from pathlib import Path

COUNTERS = Path("/proc/self/net/dev")
SENT_BYTES_COLUMN = 8


def sent_bytes(text: str | None = None) -> int | None:
    """Return the bytes sent on all interfaces, or None if there is only loopback.

    Args:
        text: The contents of /proc/net/dev. Defaults to those of this process's network namespace.
    """
    lines = (COUNTERS.read_text(encoding="utf-8") if text is None else text).splitlines()
    interfaces = [line.partition(":") for line in lines if ":" in line]
    sent = [int(rest.split()[SENT_BYTES_COLUMN]) for name, _, rest in interfaces if name.strip() != "lo"]
    return sum(sent) if sent else None
