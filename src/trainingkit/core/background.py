"""Run a blocking call on a thread that the caller may abandon."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future


def in_background[T](call: Callable[[], T], *, name: str) -> Future[T]:
    """Start `call` on a daemon thread. Unlike an executor's thread, it does not delay the exit of the process."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future
