"""Find the Pareto frontier: the schemes whose quality gap no scheme with at most as many bits improves on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

RELATIVE_MARGIN = 0.2
"""The margin of `near` grows by this fraction of the frontier's own gap."""


@dataclass(frozen=True)
class Point:
    """A scheme's bits per parameter and step, and its quality gap to uncompressed training."""

    scheme: str
    bits: float
    gap: float


def frontier(points: Sequence[Point]) -> list[Point]:
    """Return the Pareto-optimal points, sorted by bits.

    >>> [p.scheme for p in frontier([Point("a", 1, 5.0), Point("b", 2, 6.0), Point("c", 4, 0.1), Point("d", 4, 0.3)])]
    ['a', 'c']
    """
    optimal: list[Point] = []
    for point in sorted(points, key=lambda p: (p.bits, p.gap)):
        if not optimal or point.gap < optimal[-1].gap:
            optimal.append(point)
    return optimal


def near(points: Sequence[Point], margin: float) -> set[str]:
    """Return the names of the schemes within `margin` of the frontier."""
    line = frontier(points)
    return {p.scheme for p in points if p.gap <= _allowed(line, p.bits, margin)}


def _allowed(line: Sequence[Point], bits: float, margin: float) -> float:
    best = min(p.gap for p in line if p.bits <= bits)
    return best + margin + RELATIVE_MARGIN * max(0.0, best)
