"""Keep the network benchmark within its time limit. Rank 0's clock decides for all ranks."""

from __future__ import annotations

import math
import time

from trainingkit.bench.network.spec import NetworkSpec
from trainingkit.bench.rank import Rank, Replica
from trainingkit.netlab.spec import parse_rate

CLOSING_S = 10.0
"""Time reserved for the final evaluation, shutdown and the result."""
WARM_SHARE, SETTLED_SHARE, TURNS_SHARE = 0.35, 0.5, 0.6
"""Fractions of the initial time after which optional contenders are skipped and adaptation stops, and the fraction
of the remaining time that goes to trials instead of losses.
"""


class TimeBudget:
    """Decides which work fits before `until_s`, if that is set. All ranks must call each method."""

    def __init__(self, spec: NetworkSpec, rank: Rank) -> None:
        self._spec = spec
        now_s = time.monotonic()
        self._rank = rank
        self._end_s = math.inf if spec.until_s is None else spec.until_s - CLOSING_S
        self._warm_s = now_s + WARM_SHARE * (self._end_s - now_s)
        self._settled_s = now_s + SETTLED_SHARE * (self._end_s - now_s)
        self._turns_s = math.inf
        self._rate_bps = parse_rate(spec.link, field="--link")

    def warms_up(self) -> bool:
        """Return whether there is time to warm up another contender."""
        return self._is_before(self._warm_s)

    def settles(self) -> bool:
        """Return whether a contender has time to continue adapting its compression."""
        return self._is_before(self._settled_s)

    def begin_timing(self) -> None:
        """Start the time allowance for trials."""
        now_s = time.monotonic()
        share = TURNS_SHARE if self._spec.loss_steps else 1.0
        self._turns_s = now_s + share * (self._end_s - now_s)

    def has_turn(self, entrant: Replica, last_s: float) -> bool:
        """Return whether another trial fits, given the contender's last step time and its traffic."""
        wire_s = 8 * entrant.reported_bytes / self._rate_bps if self._rate_bps else 0.0
        return self._is_before(self._turns_s - max(last_s, wire_s) * self._spec.steps_per_turn)

    def losses_s(self, began_s: float) -> float:
        """Return the seconds left for measuring losses."""
        return max(1e-9, min(self._spec.losses_s, self._end_s - began_s))

    def _is_before(self, moment_s: float) -> bool:
        return self._spec.until_s is None or self._rank.broadcast(float(time.monotonic() < moment_s)) > 0
