"""End a run with a moving average of its weights.

Update t enters the average with the weight (DECAY + 1) / (t + DECAY), as in polynomial-decay averaging (Shamir and
Zhang, ICML 2013). The average thus spans about the last twentieth of a run of any length.

The average is a part of the optimizer's state. Snapshots, the journal, other layouts and joining workers therefore
handle it like a moment, and once it has replaced the weights, evaluation and export need not know about it.
"""

from __future__ import annotations

import functools
import math

import torch
from torch.optim import Optimizer

AVERAGE = "weight_average"
"""The key of a parameter's fp32 average in the optimizer's state."""
LAST_UPDATE = "weight_average_update"
"""The key of the number of the last update in that average."""
DECAY = 19


@torch.no_grad()
def update_average(optimizer: Optimizer, update: int, *, may_start: bool = True) -> None:
    """Add the weights after the given update, counted from 1, to their average.

    Args:
        may_start: Whether a parameter without an average gets one.
    """
    for parameter in (each for group in optimizer.param_groups for each in group["params"]):
        state = optimizer.state.get(parameter, {})
        if AVERAGE in state:
            state[AVERAGE].lerp_(parameter.float(), _share(min(state[LAST_UPDATE], update - 1), update))
            state[LAST_UPDATE] = update
        # An optimizer creates its own state only while that is empty, so it must have seen the parameter first.
        elif may_start and (state or parameter.grad is not None):
            average = parameter.detach().to(torch.float32, copy=True)
            optimizer.state[parameter].update({AVERAGE: average, LAST_UPDATE: update})


@functools.lru_cache(maxsize=4)
def _share(previous: int, update: int) -> float:
    """Return the combined weight of the updates after `previous`.

    There are several if the state is older than the weights, as after the journal has replayed sync rounds.
    """
    return 1 - math.prod((previous + offset) / (update + offset) for offset in range(DECAY + 1))


@torch.no_grad()
def adopt_average(optimizer: Optimizer) -> None:
    """Replace the weights with their average, if there is one, and remove it from the state."""
    for parameter, state in optimizer.state.items():
        if AVERAGE in state:
            parameter.copy_(state.pop(AVERAGE))
            del state[LAST_UPDATE]
