"""End a run with a moving average of its weights.

Update t enters the average with the weight (DECAY + 1) / (t + DECAY), as in polynomial-decay averaging (Shamir and
Zhang, ICML 2013). The average thus spans about the last twentieth of a run of any length.

The average is a part of the optimizer's state. Snapshots, the journal, other layouts and joining workers therefore
handle it like a moment, and once it has replaced the weights, evaluation and export need not know about it.
"""

from __future__ import annotations

import torch
from torch.optim import Optimizer

AVERAGE = "weight_average"
"""The key of a parameter's fp32 average in the optimizer's state."""
DECAY = 19


@torch.no_grad()
def update_average(optimizer: Optimizer, update: int) -> None:
    """Add the weights after the given update, counted from 1, to their average."""
    share = (DECAY + 1) / (update + DECAY)
    for parameter in (each for group in optimizer.param_groups for each in group["params"]):
        if AVERAGE in optimizer.state.get(parameter, {}):
            optimizer.state[parameter][AVERAGE].lerp_(parameter.float(), share)
        # An optimizer creates its own state only while that is empty, so it must have seen the parameter first.
        elif optimizer.state.get(parameter) or parameter.grad is not None:
            optimizer.state[parameter][AVERAGE] = parameter.detach().to(torch.float32, copy=True)


@torch.no_grad()
def adopt_average(optimizer: Optimizer) -> None:
    """Replace the weights with their average, if there is one. A further update starts a new average."""
    for parameter, state in optimizer.state.items():
        if AVERAGE in state:
            parameter.copy_(state.pop(AVERAGE))
