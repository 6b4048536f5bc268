"""Avoid full garbage collections, which visit every long-lived object.

With torch and a model loaded, a full collection blocks all Python threads for about 0.2 s. It is triggered by bursts of
allocations, for example during a snapshot.
"""

from __future__ import annotations

import gc

DEFAULT_THRESHOLD, DEFERRED_THRESHOLD = 10, 1000
"""Values of the generation-2 threshold of `gc.set_threshold`."""


def defer_full_collections() -> None:
    """Skip full collections during start-up, where they take a quarter of the time to import torch and transformers."""
    _replace_threshold(DEFAULT_THRESHOLD, DEFERRED_THRESHOLD)


def resume_full_collections() -> None:
    """Undo `defer_full_collections`. A threshold that the user has set is kept."""
    _replace_threshold(DEFERRED_THRESHOLD, DEFAULT_THRESHOLD)


def freeze_gc() -> None:
    """Collect garbage, then exclude all surviving objects from later collections (`gc.freeze`).

    This affects the whole process. Reference cycles among those objects are freed only after `unfreeze_gc`.
    """
    gc.collect()
    gc.freeze()


def unfreeze_gc() -> None:
    """Make frozen objects collectable again."""
    gc.unfreeze()


def _replace_threshold(old: int, new: int) -> None:
    young, middle, full = gc.get_threshold()
    if full == old:
        gc.set_threshold(young, middle, new)
