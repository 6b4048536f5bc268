"""The levels and limits of "auto" in version 0.1. A run that began there keeps them, and its embeddings stay in bf16.

Do not change these values: stored snapshots, journals and decision logs depend on them.
"""

from __future__ import annotations

from trainingkit.sync.auto.levels import PLAIN, Level

MAX_RATIO = 10.0
MIN_DENSITY = 0.05
MAX_EVERY = 4
_INT4 = "all|int4(block=64)"
_LEVELS = (
    Level(PLAIN),
    Level("all|bf16"),
    Level("all|int8(block=64)"),
    Level(_INT4),
    Level("all|int3(block=64)", normalise=True),
    Level("all|int2(block=256)", normalise=True),
    Level(_INT4, every=2, tau=1),
    Level(_INT4, every=4, tau=2),
    Level(_INT4, every=4, tau=4),
    Level(_INT4, every=8, tau=8),
    Level("topk(density=0.05, chunk=4096)|int4(block=64)"),
    Level("topk(density=0.015625, chunk=4096)|int2(block=256)"),
)
JOURNAL_CODECS = sorted({level.codec for level in _LEVELS} - {PLAIN})
"""Identifies "auto" in a journal. Each recorded message names its own codec, so new levels need no entry."""


def released_levels(max_every: int | None = None) -> tuple[Level, ...]:
    """Return the levels with at most `max_every` steps between exchanges, least lossy first."""
    return tuple(level for level in _LEVELS if level.every <= (max_every or MAX_EVERY))


def is_released(level: Level) -> bool:
    """Return whether version 0.1 could choose this level."""
    return level in _LEVELS
