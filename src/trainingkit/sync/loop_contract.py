"""What each way into TrainingKit guarantees about its training loop, and what it has promised to that loop.

The rest of `sync` reads these fields, and never asks who its caller is.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass


class WriteRule(enum.Enum):
    """What happens to the local steps that have not been merged when user code writes a parameter."""

    TENSORS = enum.auto()
    """Every write replaces the whole parameter."""
    ELEMENTS = enum.auto()
    """A write to a few elements, as in pruning, replaces only those."""
    LARGE_CHANGES = enum.auto()
    """A change on the scale of an optimizer step counts as local progress. Any other write replaces the parameter."""


@dataclass(frozen=True)
class LoopContract:
    """The terms between a training loop and its synchronizer.

    Args:
        runs_user_code: Whether code that TrainingKit does not control may read or write the weights.
        reports_steps: Whether the loop calls `begin`, and `commit` or `abort`. Otherwise hooks detect its steps.
        takes_equal_steps: Whether all ranks take equally many steps, so that local steps can be timed and changed.
        agrees_every_step: Whether the ranks exchange a status in each backward pass that DDP would synchronize. That
            keeps them within one step of each other. DDP then still runs, and only its exchange is bypassed.
        names_optimizers: Whether the optimizers are known at the start. Otherwise the first steps must show them.
        shares_between_steps: Whether the model holds the shared weights between steps. Otherwise it holds the rank's
            own, and only evaluations and `state_dict()` get the shared ones.
        write_rule: How a write to the weights is combined with local steps.
    """

    runs_user_code: bool = True
    reports_steps: bool = True
    takes_equal_steps: bool = True
    agrees_every_step: bool = False
    names_optimizers: bool = True
    shares_between_steps: bool = True
    write_rule: WriteRule = WriteRule.TENSORS


RECIPE = LoopContract(runs_user_code=False)
ATTACH = LoopContract()
TRAINER_SCRIPT = LoopContract(write_rule=WriteRule.ELEMENTS)
LAUNCH = LoopContract(reports_steps=False, agrees_every_step=True, names_optimizers=False)
COMPRESS = LoopContract(
    reports_steps=False, takes_equal_steps=False, shares_between_steps=False, write_rule=WriteRule.LARGE_CHANGES
)
