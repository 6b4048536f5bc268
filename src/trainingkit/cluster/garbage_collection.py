"""Avoid full garbage collections, which visit every long-lived object.

With torch and a model loaded, a full collection blocks all Python threads for about 0.2 s. It is triggered by bursts of
allocations, for example during a snapshot.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
from collections.abc import Iterator

DEFAULT_THRESHOLD, DEFERRED_THRESHOLD = 10, 1000
"""Values of the generation-2 threshold of `gc.set_threshold`."""
DEFAULT_YOUNG_THRESHOLD = 2000
IMPORT_THRESHOLD = 2_000_000
"""A generation-0 threshold above the number of objects that importing torch and transformers creates."""


def defer_full_collections() -> None:
    """Disable full garbage collections during start-up, and all others until `freeze_imports` is called.

    Garbage collection accounts for a quarter of the import time of torch and transformers.
    """
    if _replace_threshold(2, DEFAULT_THRESHOLD, DEFERRED_THRESHOLD):
        _replace_threshold(0, DEFAULT_YOUNG_THRESHOLD, IMPORT_THRESHOLD)


def freeze_imports() -> None:
    """Exclude imported objects from garbage collection, and re-enable it. Call after `defer_full_collections`."""
    if _replace_threshold(0, IMPORT_THRESHOLD, DEFAULT_YOUNG_THRESHOLD):
        _freeze_until_exit()


def resume_full_collections() -> None:
    """Undo `defer_full_collections`. A threshold that the user has set is kept."""
    _replace_threshold(0, IMPORT_THRESHOLD, DEFAULT_YOUNG_THRESHOLD)
    _replace_threshold(2, DEFERRED_THRESHOLD, DEFAULT_THRESHOLD)


@contextlib.contextmanager
def without_full_collections() -> Iterator[None]:
    """Defer full collections in a block that builds a model."""
    is_deferred = _replace_threshold(2, DEFAULT_THRESHOLD, DEFERRED_THRESHOLD)
    try:
        yield
    finally:
        if is_deferred:
            _replace_threshold(2, DEFERRED_THRESHOLD, DEFAULT_THRESHOLD)


def freeze_gc() -> None:
    """Collect garbage, then exclude all surviving objects from later collections (`gc.freeze`).

    This affects the whole process. Reference cycles among those objects are freed only after `unfreeze_gc`.
    """
    gc.collect()
    _freeze_until_exit()


def collect_garbage(*, freeze: bool) -> None:
    """Run a full garbage collection. With `freeze`, also exclude the surviving objects from later collections."""
    if freeze:
        freeze_gc()
    else:
        gc.collect()


def unfreeze_gc() -> None:
    """Make frozen objects collectable again."""
    gc.unfreeze()


def _freeze_until_exit() -> None:
    """Freeze all objects. If they outlived the interpreter, extensions such as Triton would report them as leaks."""
    gc.freeze()
    atexit.unregister(unfreeze_gc)
    atexit.register(unfreeze_gc)


def _replace_threshold(generation: int, old: int, new: int) -> bool:
    thresholds = list(gc.get_threshold())
    if thresholds[generation] != old:
        return False
    thresholds[generation] = new
    gc.set_threshold(*thresholds)
    return True
