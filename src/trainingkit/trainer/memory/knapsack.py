"""Choose the blocks whose activations save the most time within a memory limit (a 0/1 knapsack problem)."""

from __future__ import annotations

import math
from collections.abc import Sequence

CELLS = 1000
"""The free memory is divided into this many units. Sizes are rounded up, so the limit is never exceeded."""


def blocks_to_keep(seconds: Sequence[float], sizes: Sequence[float], room: float) -> set[int]:
    """Return the indices of the blocks that should keep their activations.

    Args:
        seconds: Recomputation time of each block.
        sizes: Activation bytes of each block.
        room: Total bytes available.
    """
    if sum(sizes) <= room:
        return set(range(len(sizes)))
    if room <= 0:
        return {number for number, size in enumerate(sizes) if size <= 0}
    cells = [math.ceil(min(size / room, 2.0) * CELLS) for size in sizes]
    best = [0.0] * (CELLS + 1)
    taken: list[list[bool]] = []
    for gain, width in zip(seconds, cells, strict=True):
        row = [False] * (CELLS + 1)
        for cell in range(CELLS, width - 1, -1):
            if best[cell - width] + gain > best[cell]:
                best[cell], row[cell] = best[cell - width] + gain, True
        taken.append(row)
    chosen, cell = set(), CELLS
    for number in reversed(range(len(cells))):
        if taken[number][cell]:
            chosen.add(number)
            cell -= cells[number]
    return chosen
