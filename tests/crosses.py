"""Parametrize independent arguments: each value once in the quick tests, and the full product in the slow ones."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable
from typing import Any

import pytest


def crossed(*values: Iterable[Any], quick: Collection[tuple[Any, ...]]) -> list[Any]:
    """Return the Cartesian product for `parametrize`. Combinations that are not in `quick` are marked `slow`.

    crossed([1, 2, 3], ["a", "b"], quick=[(1, "a"), (2, "b"), (3, "a")])
    """
    lists = [list(each) for each in values]
    for place, each in enumerate(lists):
        assert all(any(one[place] == value for one in quick) for value in each), f"not every one of {each} is in quick"
    found = list(itertools.product(*lists))
    assert all(one in found for one in quick)
    return [pytest.param(*one, marks=() if one in quick else pytest.mark.slow) for one in found]
