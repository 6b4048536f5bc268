"""Handles for asynchronous collectives."""

from __future__ import annotations

from typing import Protocol


class Waitable(Protocol):
    """A collective in progress: a `torch.distributed.Work` or its in-process equivalent."""

    def wait(self) -> object:
        """Block until the data has arrived."""
        ...


class Pending:
    """Keeps a Work and its buffers alive until `wait`. Freeing them early corrupts the data (nanochat issue 843)."""

    def __init__(self, work: Waitable) -> None:
        self._work: Waitable | None = work

    def wait(self) -> None:
        """Block until the data has arrived. Raise RuntimeError if a peer is lost."""
        assert self._work is not None
        self._work.wait()
        self._work = None
