"""Decide how many bits pay off when the shared weights must catch up with the latest local steps.

A dense message carries up to 30 steps of a sparse stream's traffic, and nobody trains while it is sent. After ordinary
steps it gains only about three steps. It is therefore sent if it costs little, or if the `Backlog` shows that the
latest steps were not ordinary. The end of a run, a script's evaluations and saves, and the forecasts all use this rule.
"""

from __future__ import annotations

from collections import deque

FREE_BYTES = 32 << 10
"""A message of this size costs about as much as the round trip that precedes it."""
TIME_SHARE = 0.01
MIN_ALLOWANCE_S = 1.0
"""A job may wait for such messages for that share of its time, and for at least these seconds."""
MAX_PASSES = 2
"""A second pass sends the rounding errors of the first. A third one gains nothing measurable."""
BACKLOG_PERIODS = 8
FILLING_FACTOR = 1.05
SURGE_FACTOR = 1.3
"""See `Backlog`. Twelve steps on new classes raise it 1.5 times with the sparsest codec, and more with others."""


def allowance_s(job_s: float) -> float:
    """Return the seconds that a job of this length may spend on merges that gain only a few steps."""
    return max(MIN_ALLOWANCE_S, TIME_SHARE * job_s)


def count_passes(pass_bytes: float, pass_s: float | None, allowed_s: float, *, is_needed: bool) -> int:
    """Return how many dense passes over the weights to send. With zero, the shared weights serve as they are.

    Args:
        pass_bytes, pass_s: The size of one pass, and its time on the link if that has been measured.
        allowed_s: What is left of `allowance_s`.
        is_needed: Whether the latest steps are worth one pass at any cost.
    """
    affordable = FREE_BYTES / max(1.0, pass_bytes)
    if pass_s:
        affordable = max(affordable, allowed_s / pass_s)
    return max(int(is_needed), int(min(affordable, MAX_PASSES)))


def expected_merge_s(pass_s: float, job_s: float) -> float:
    """Return the seconds that the last merge of a job with ordinary last steps takes."""
    return pass_s if pass_s <= allowance_s(job_s) else 0.0


class Backlog:
    """Follows the squared distance between a rank's own weights and the shared ones.

    After a merge it grows until the stream carries as much as the steps produce. It then stays level, or falls with the
    learning rate. If it rises again, the latest steps have taught something that the stream has not delivered.
    """

    def __init__(self) -> None:
        self._is_filling = True
        self._periods = 0
        self._recent: deque[float] = deque(maxlen=BACKLOG_PERIODS)

    @property
    def is_young(self) -> bool:
        """Whether it is too early to judge the latest steps. They are then also a large part of all steps."""
        return self._is_filling or self._periods < BACKLOG_PERIODS

    def add_period(self, size: float) -> None:
        """Record the squared distance, once all weights have been sent again."""
        self._periods += 1
        if self._is_filling and self._recent:
            self._is_filling = size > FILLING_FACTOR * self._recent.pop()
        self._recent.append(size)

    def has_surged(self, size: float) -> bool:
        """Return whether the current squared distance is well above its recent level."""
        return not self._is_filling and size > SURGE_FACTOR * min(self._recent)
