""" "Read as" notices, which tell the user how a loosely written value was interpreted."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar

_LISTENER: ContextVar[Callable[[str], None] | None] = ContextVar("readings", default=None)


def report_reading(typed: str, meaning: object) -> None:
    """Report that `typed` was interpreted as `meaning`. This does nothing without a listener."""
    listener = _LISTENER.get()
    if listener is not None:
        listener(f"{typed}: {int(meaning) if isinstance(meaning, float) and meaning.is_integer() else meaning}")


@contextlib.contextmanager
def listen_for_readings(listener: Callable[[str], None]) -> Iterator[None]:
    """Send each distinct notice in this context to `listener`."""
    known: set[str] = set()

    def once(line: str) -> None:
        if line not in known:
            known.add(line)
            listener(line)

    token = _LISTENER.set(once)
    try:
        yield
    finally:
        _LISTENER.reset(token)
