"""Survive an out-of-memory error: the rank sends NaN gradients, and the step is retried with a smaller share."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch import nn
from torch.distributed import ProcessGroup

from trainingkit.core.errors import is_out_of_memory
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.step_ddp import StepDDP, spoil
from trainingkit.trainer.balance.balance import LoadBalancer
from trainingkit.trainer.balance.following import SplitChange
from trainingkit.trainer.balance.memory import free_memory
from trainingkit.trainer.loop.guards.base import Retry, Skip, StepGuard, Verdict
from trainingkit.trainer.loop.step_result import Attempt

T = TypeVar("T")


class OutOfMemoryCatcher:
    """Runs forward and backward, and remembers whether they ran out of memory.

    Args:
        recoverable: Returns whether the step can be retried or skipped. If not, the error propagates.
    """

    def __init__(self, device: torch.device, recoverable: Callable[[], bool]) -> None:
        self.caught = False
        self._device = device
        self._recoverable = recoverable

    def reset(self) -> None:
        """Start a new step."""
        self.caught = False

    def run(self, function: Callable[..., T], *args: Any) -> T | None:
        """Return `function(*args)`, or None if this or an earlier call in the step ran out of memory."""
        if self.caught:
            return None
        try:
            return function(*args)
        except Exception as error:
            if not is_out_of_memory(error) or not self._recoverable():
                raise
            self.caught = True
        free_memory(self._device)  # outside the handler, because the traceback holds the activations
        return None


def poison_gradients(sync: Sync, model: nn.Module, *, is_local: bool) -> None:
    """Put NaN into the step's gradient, so that all ranks skip it (in a local step, only this rank)."""
    if isinstance(sync.module, StepDDP) and not is_local:
        spoil(sync.module)
        return
    parameter = min((each for each in model.parameters() if each.requires_grad), key=torch.numel)
    parameter.grad = torch.full_like(parameter, math.nan)


class OutOfMemoryGuard(StepGuard):
    """Retries a step after halving the batch share of the ranks that ran out of memory.

    Args:
        on_rebalance: Called with the new shares.
    """

    def __init__(
        self, balance: LoadBalancer, group: ProcessGroup | None, on_rebalance: Callable[[SplitChange], None]
    ) -> None:
        self._balance = balance
        self._group = group
        self._on_rebalance = on_rebalance

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a skip into a retry if any rank ran out of memory and the loader can repeat the samples."""
        if not isinstance(verdict, Skip) or attempt.is_local or attempt.is_retry:
            return verdict
        move = self._balance.shrink_after_out_of_memory(attempt.out_of_memory, self._group)
        if move is None:
            return verdict
        self._on_rebalance(move)
        return Retry(verdict.reason)
