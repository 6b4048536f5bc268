"""Permanently exclude imported objects from garbage collection in tests.

With torch loaded, a full collection takes a third of a second, and in a forked process it copies shared pages. A
training run triggers one, and at its end also unfreezes objects that were frozen before it.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
from collections.abc import Iterator

_FREEZE, _UNFREEZE = gc.freeze, gc.unfreeze
_IMPORTER = os.getpid()


def leave_out_imports() -> None:
    """Freeze the existing objects and enable garbage collection. Later gc.freeze and gc.unfreeze calls do nothing."""
    gc.collect()
    _FREEZE()
    gc.enable()
    gc.freeze = gc.unfreeze = _nothing


@contextlib.contextmanager
def default_gc() -> Iterator[None]:
    """Temporarily unfreeze all objects, and restore Python's gc.freeze and gc.unfreeze."""
    gc.freeze, gc.unfreeze = _FREEZE, _UNFREEZE
    gc.unfreeze()
    try:
        yield
    finally:
        leave_out_imports()


@atexit.register
def _unfreeze_at_exit() -> None:
    """Keep Triton from reporting frozen objects as leaks. Forks skip this, because they would copy all pages."""
    if os.getpid() == _IMPORTER:
        _UNFREEZE()


def _nothing() -> None:
    """Replace gc.freeze and gc.unfreeze with a no-op."""
