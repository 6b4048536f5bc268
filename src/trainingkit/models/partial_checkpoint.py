"""Build a Hub model on a host that has only some of its weight files, as the host of a pipeline stage does.

Of an absent file, only the header and the vectors are fetched, with range requests. Its matrices are deferred, and
reading one downloads the file. So the model is always correct, and costs only the files that are really used.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from torch import Tensor

from trainingkit.models.deferred import absent_files

Delegate = Callable[[bool, Callable[[], list[int]]], list[int]]
"""Runs a function on the last stage if its first argument is true, else on the first, and returns the result on all."""

_ALLOWED = ContextVar("partial_checkpoint", default=False)
_DELEGATE: ContextVar[Delegate | None] = ContextVar("partial_checkpoint_delegate", default=None)


@contextlib.contextmanager
def allow_absent_files(delegate: Delegate | None = None) -> Iterator[None]:
    """Build deferred models inside this context without downloading their weight files first."""
    allowed, previous = _ALLOWED.set(True), _DELEGATE.set(delegate)
    try:
        yield
    finally:
        _DELEGATE.reset(previous)
        _ALLOWED.reset(allowed)


def allows_absent_files() -> bool:
    """Return whether the caller is inside `allow_absent_files`."""
    return _ALLOWED.get()


def select_rows(
    select: Callable[[Tensor, set[int]], set[int]], weight: Tensor, candidates: set[int], *, is_head: bool
) -> set[int]:
    """Select token rows of the embedding or head by calling `select` on the pipeline stage that holds `weight`.

    A host without the matrix caches the answer, so that it can build the model alone later, to export an adapter.
    """
    key, delegate = f"{select.__name__} {is_head} {sorted(candidates)}", _DELEGATE.get()
    answer = delegate(is_head, lambda: sorted(select(weight, candidates))) if delegate else None

    def encode() -> bytes:
        return json.dumps(sorted(select(weight, candidates)) if answer is None else answer).encode()

    files = absent_files([weight])
    return set(json.loads(files[0].cached(key, encode) if files else encode()))
