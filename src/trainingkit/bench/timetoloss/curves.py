"""Train and cache the missing loss curves until all exist or time runs out."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.bench.cache import keep
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec, Find, path_of, read_curve
from trainingkit.bench.timetoloss.pending_curves import find_next_run, runs_of
from trainingkit.bench.timetoloss.spec import TimeToLossSpec
from trainingkit.bench.timetoloss.training import train_here
from trainingkit.core.status import Show, Status


@dataclass(frozen=True)
class Kept:
    """The curves of a cache folder."""

    cache: Path

    @property
    def find(self) -> Find:
        """A function that reads a curve from the cache."""
        return lambda spec: read_curve(self.cache, spec)

    def remembered(self) -> MemoizedCurveLookup:
        """Return a memoized lookup, which is valid until a curve is added."""
        return MemoizedCurveLookup(self.find)


class MemoizedCurveLookup:
    """Memoizes the curve lookup `find`."""

    def __init__(self, find: Find) -> None:
        self._find = find
        self._curves: dict[str, Curve | None] = {}

    def __call__(self, spec: CurveSpec) -> Curve | None:
        """Return the curve, or None if it is missing."""
        key = spec.digest()
        if key not in self._curves:
            self._curves[key] = self._find(spec)
        return self._curves[key]

    @property
    def found_any(self) -> bool:
        """Whether any lookup has found a curve."""
        return any(curve is not None for curve in self._curves.values())


def list_missing_runs(spec: TimeToLossSpec, names: Sequence[str], find: Find) -> list[CurveSpec]:
    """Return the next run needed for each contender and seed. Their results may require further runs."""
    wanted = (find_next_run(spec, name, seed, find) for name, seed in runs_of(spec, names))
    return list({each.digest(): each for each in wanted if each is not None}.values())


def run_missing(
    spec: TimeToLossSpec, names: Sequence[str], cache: Path, *, minutes: float | None, show: Show
) -> list[CurveSpec]:
    """Train and cache the missing curves in order, and return those that remain.

    Args:
        minutes: No run starts after this time. None means no limit.

    Raises:
        ClusterError: If a run fails.
        ConfigError: If the cache is not writable.
    """
    kept = Kept(cache)
    began_s = time.monotonic()
    while todo := list_missing_runs(spec, names, kept.remembered()):
        if minutes is not None and time.monotonic() - began_s >= 60 * minutes:
            break
        curve = train_here(todo[0], watch=make_progress_callback(todo[0], len(todo), show))
        keep(path_of(cache, todo[0]), curve.model_dump_json())
    return todo


def make_progress_callback(spec: CurveSpec, left: int, show: Show) -> Callable[[int, int, float], None]:
    """Return a callback that displays a run's progress."""
    began_s = time.monotonic()

    def watch(taken: int, of: int, loss: float) -> None:
        spent_s = time.monotonic() - began_s
        text = f"{spec.name}, rate {spec.rate:g}, seed {spec.seed}, loss {loss:.4f}; at least {left} to run"
        show(Status("curves", taken / of, spent_s * (of - taken) / taken, text))

    return watch
