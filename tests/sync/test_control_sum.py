"""The per-step control message is summed identically on all ranks, both directly and through Gloo's ring."""

from __future__ import annotations

import math

import pytest

from trainingkit.sync import control


def control_sums(context, max_direct_ranks):
    """Sum two vectors across ranks with a `ControlSum` built under the given `MAX_DIRECT_RANKS`."""
    before, control.MAX_DIRECT_RANKS = control.MAX_DIRECT_RANKS, max_direct_ranks
    try:
        message = control.ControlSum(context.group, width=3)
    finally:
        control.MAX_DIRECT_RANKS = before
    sums = []
    for step in (1, 2):
        message.start([step * context.rank, (1e16, 1.0, -1e16)[context.rank], math.inf if context.rank else 0.0])
        sums.append(message.finish())
    return sums


@pytest.mark.parametrize("max_direct_ranks", [3, 2])
def test_order_sensitive_float_sums_are_identical_on_all_ranks(pool, max_direct_ranks):
    first, *others = pool.run(control_sums, 3, max_direct_ranks)
    assert others == [first, first]
    assert [(sums[0], sums[2]) for sums in first] == [(3.0, math.inf), (6.0, math.inf)]
