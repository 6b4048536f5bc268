"""The slots in which the ranks' timings are sent with each step's control all-reduce.

A rank fills its own slots and leaves the others zero, so the sum contains every rank's row. In a large job the ranks
take turns, so that neither the message nor the work of reading it grows with their number.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

MAX_SENDERS = 64
"""The most ranks that send their timings in one step."""


class TimingSlots:
    """Places this rank's row of `row_width` values in the message, and collects the rows of all ranks.

    Attributes:
        takes_turns: Whether it takes several steps until every rank has sent a row.
        width: The number of values in the message.
    """

    def __init__(self, rank: int, ranks: int, row_width: int) -> None:
        self._rank = rank
        self._ranks = ranks
        self._turns = math.ceil(ranks / MAX_SENDERS)
        self.takes_turns = self._turns > 1
        # A message may be read several steps late. With turns, a row therefore ends with its sender's rank plus 1.
        self._stride = row_width + 1 if self.takes_turns else row_width
        self.width = min(ranks, MAX_SENDERS) * self._stride
        self._own: list[float] = []
        self._collected: dict[int, Sequence[float]] = {}
        self._complete: list[Sequence[float]] = []

    def control_values(self) -> list[float]:
        """Return this rank's part of the next message."""
        values = [0.0] * self.width
        start = self._rank % MAX_SENDERS * self._stride
        values[start : start + len(self._own)] = self._own
        return values

    def exchange(self, step: int, own: Sequence[float], agreed: Sequence[float]) -> list[Sequence[float]]:
        """Store this rank's row for the next message, and read the summed values of an earlier one.

        Returns:
            A new row of every rank, in rank order, or nothing if some ranks have yet to send theirs.
        """
        if not self.takes_turns:
            self._own = list(own)
            return self._split(agreed)
        has_turn = step % self._turns == self._rank // MAX_SENDERS
        self._own = [*own, self._rank + 1.0] if has_turn else []
        self._collected |= {int(row[-1]) - 1: row[:-1] for row in self._split(agreed) if row[-1]}
        if len(self._collected) < self._ranks:
            return []
        self._complete = [self._collected[rank] for rank in range(self._ranks)]
        self._collected = {}
        return self._complete

    def latest_rows(self, agreed: Sequence[float]) -> list[Sequence[float]]:
        """Return the latest row of every rank, or nothing before all have had a turn."""
        return self._complete if self.takes_turns else self._split(agreed)

    def _split(self, agreed: Sequence[float]) -> list[Sequence[float]]:
        return [agreed[start : start + self._stride] for start in range(0, self.width, self._stride)]
