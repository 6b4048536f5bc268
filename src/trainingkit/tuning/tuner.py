"""Resolve choices from the cache, or by measuring once per host."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch

from trainingkit.tuning.cache import ChoiceCache, describe_environment
from trainingkit.tuning.choice import Choice, Winner, measure


class Tuner:
    """Makes the tuning choices of one process.

    Args:
        cache: Where results are stored, or None for no caching.
        anew: Measure again even if a result is cached.
        on_winner: Called with the result of each choice.
        before_measuring: Called with a choice's name before it is measured.

    Attributes:
        winners: The results so far, by the name of the choice.
        measured_s: The time that this process has spent measuring.
    """

    def __init__(
        self,
        cache: ChoiceCache | None,
        *,
        anew: bool = False,
        on_winner: Callable[[Winner], object] = lambda winner: None,
        before_measuring: Callable[[str], object] = lambda name: None,
    ) -> None:
        self.winners: dict[str, Winner] = {}
        self.measured_s = 0.0
        self._cache = cache
        self._anew = anew
        self._on_winner = on_winner
        self._before_measuring = before_measuring
        self._environments: dict[tuple[str, tuple[str, ...]], dict[str, str]] = {}

    def choose(self, choice: Choice) -> str | None:
        """Return the name of the candidate to use, or None if none produces the correct result."""
        result = self.find(choice)
        if result is None:
            with self._cache.measurement_lock() if self._cache is not None else contextlib.nullcontext():
                # Another rank may have measured while this one waited for the lock.
                result = self.find(choice) or self._measure_and_cache(choice)
        if result is None:
            return None
        self.take(result)
        return result.taken

    def find(self, choice: Choice) -> Winner | None:
        """Return the cached winner if it is still a candidate, otherwise None."""
        if self._cache is None or (self._anew and choice.name not in self.winners):
            return None
        result = self._cache.find(self._cache_key(choice))
        return result if result is not None and result.taken in choice.candidates else None

    def keep(self, choice: Choice, winner: Winner) -> None:
        """Cache the winner of a choice that was measured elsewhere."""
        if self._cache is not None:
            self._cache.keep(self._cache_key(choice), winner)

    def take(self, winner: Winner) -> None:
        """Record a winner, and call `on_winner` if the choice is new."""
        if winner.choice not in self.winners:
            self._on_winner(winner)
        self.winners[winner.choice] = winner

    def _measure_and_cache(self, choice: Choice) -> Winner | None:
        self._before_measuring(choice.name)
        winner = measure(choice)
        if winner is not None:
            self.measured_s += winner.measured_s
            self.keep(choice, winner)
        return winner

    def _cache_key(self, choice: Choice) -> dict[str, str]:
        key = choice.device, choice.sources
        if key not in self._environments:
            self._environments[key] = describe_environment(torch.device(choice.device), choice.sources)
        return {"choice": choice.name, "case": choice.case, **self._environments[key]}
