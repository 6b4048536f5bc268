"""Checks for training-loop mistakes that would otherwise let ranks diverge silently.

A step exchanges no gradients if the loss does not depend on DDP's output, or if forward bypasses DDP. Both are reported
at that step. Steps under `no_sync` are taken to be deliberate. Layers that are unfrozen later are added to the
exchange. `sync.script.drift` detects divergence from other causes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.compat.ddp import (
    can_detect_exchanges,
    is_under_join,
    last_exchange_times,
    list_exchanged_parameters,
    rebuild_reducer,
)
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_names
from trainingkit.sync.hooks import nothing
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.script.drift import DriftCheck
from trainingkit.sync.script.steps import StepListener, StepTracker

FIRST_HIDDEN_CHECK = 128
"""Hidden steps skip the frequent early drift checks, whose messages would wait behind the gradients."""


class ExchangeCheck(StepListener):
    """Checks that DDP exchanged gradients before each `optimizer.step()`, and runs the drift check."""

    def __init__(self, ddp: DistributedDataParallel, steps: StepTracker, max_lead: int = 0) -> None:
        self._ddp = ddp
        self._parameters = set(ddp.module.parameters())
        self._initial_times = self._last_times = last_exchange_times(ddp)
        self._saw_synced_forward = False
        self._saw_no_sync_forward = False
        self._drift_check_off = False
        self._steps = 0
        self._checked_steps = -1
        self._drift = DriftCheck(ddp, max_lead)
        steps.add(self, ddp)

    def count_steps_of(self, parameters: Iterable[nn.Parameter]) -> None:
        """Also count the steps of optimizers that hold these sharded parameters. DDP sees only their local shards."""
        self._parameters.update(parameters)

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Note whether this pass will exchange gradients, and run the drift check if it is due."""
        if torch.compiler.is_compiling() or not self._ddp.training:
            return
        self._saw_synced_forward |= self._ddp.require_backward_grad_sync
        self._saw_no_sync_forward |= not self._ddp.require_backward_grad_sync
        self.check_drift()

    def check_drift(self) -> None:
        """Compare the replicas, at most once per step. Raises StepError on all ranks if they have drifted apart."""
        self._drift_check_off |= is_under_join(self._ddp)  # under `join`, ranks take different numbers of steps
        if self._steps == self._checked_steps or self._drift_check_off:
            return
        self._checked_steps = self._steps
        try:
            self._drift.check(self._steps)
        except RuntimeError, ValueError:  # the job's store or default group is gone, and training needs neither
            self._drift_check_off = True

    def count_hidden_step(self) -> None:
        """Count an overlapped exchange's delayed update and check for drift. No rank may have trial weights loaded."""
        self._steps += 1
        if self._steps < FIRST_HIDDEN_CHECK:
            self._checked_steps = self._steps
        self.check_drift()

    def after_step(self, optimizer: Optimizer) -> None:
        """Count an optimizer step. Raise StepError if the gradients should have been exchanged but were not."""
        own = [each for group in optimizer.param_groups for each in group["params"] if each in self._parameters]
        if not own or not can_detect_exchanges(self._ddp) or dist.get_world_size(self._ddp.process_group) == 1:
            return
        now, forward, local = last_exchange_times(self._ddp), self._saw_synced_forward, self._saw_no_sync_forward
        self._saw_synced_forward = False
        if now != self._last_times:
            self._last_times, self._saw_no_sync_forward = now, False
            self._steps += 1
            return
        if getattr(self._ddp, "EXCHANGES_ALL", False):
            if local:  # local steps make the replicas differ until the next exchanged step
                self._checked_steps = self._steps
            return  # otherwise the trainer is replaying its journal
        self._drift_check_off |= local
        if not forward and now != self._initial_times:
            return  # a second optimizer in the same step
        has_gradient = any(each.grad is not None and bool(each.grad.any()) for each in own)
        if forward and not has_gradient:
            raise _no_exchange_error(
                "a loss that does not depend on the model's parameters, while the other ranks wait for this one",
                "Give a batch without targets a loss of 0 * output.sum(), so that its gradient counts as zero.",
            )
        if now == self._initial_times and has_gradient and not local and not forward:
            raise _no_exchange_error(
                "a forward through the bare model, so that each rank trains a model of its own",
                "Call the DistributedDataParallel object itself, not its .module, for the loss.",
            )


class UnfreezeWatcher(StepListener):
    """Rebuilds DDP's reducer before the forward pass that follows an unfreezing. All ranks must unfreeze alike.

    DDP exchanges only the gradients of parameters that were trainable when it was constructed, so a layer that is
    unfrozen later would silently diverge between ranks.

    Args:
        on_rebuild: Called after each rebuild.

    Attributes:
        exchanged: The parameters of the reducer, including those that the script has frozen since it was built.
    """

    def __init__(
        self, ddp: DistributedDataParallel, steps: StepTracker, on_rebuild: Callable[[], None] = nothing
    ) -> None:
        self._ddp = ddp
        self._on_rebuild = on_rebuild
        self.exchanged = list_exchanged_parameters(ddp)
        self._not_exchanged: list[nn.Parameter] = []
        if not getattr(ddp, "EXCHANGES_ALL", False):  # StepDDP rebuilds its own reducer
            is_current = len(self.exchanged) == len(last_exchange_times(ddp))
            self._not_exchanged = self._find_other_parameters(self.exchanged if is_current else [])
            steps.add(self, ddp)

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Rebuild DDP's reducer if a parameter has become trainable since the reducer was built."""
        if torch.compiler.is_compiling():
            return
        unfrozen = self.find_unfrozen()
        if not unfrozen:
            return
        names = parameter_names(self._ddp.module)
        listed = format_names([names[parameter] for parameter in unfrozen], 3)
        LOG.info("now exchanging the gradients of unfrozen parameters: %s", listed)
        rebuild_reducer(self._ddp, ())
        self.exchanged = list_exchanged_parameters(self._ddp)
        self._not_exchanged = self._find_other_parameters(self.exchanged)
        self._on_rebuild()

    def find_unfrozen(self) -> list[nn.Parameter]:
        """Return the parameters that have become trainable since the reducer was built."""
        return [parameter for parameter in self._not_exchanged if parameter.requires_grad]

    def _find_other_parameters(self, known: list[nn.Parameter]) -> list[nn.Parameter]:
        """Return the parameters that are neither in `known` nor ignored by DDP."""
        ignored, exchanged = self._ddp.parameters_to_ignore, set(known)
        named = self._ddp.module.named_parameters()
        return [parameter for name, parameter in named if parameter not in exchanged and name not in ignored]


def _no_exchange_error(found: str, next_step: str) -> StepError:
    return StepError(
        "No gradient of this rank was exchanged in this step.",
        found=found,
        expected="one backward through DistributedDataParallel in each step",
        next_step=next_step,
    )


def check_weight(weight: float) -> None:
    """Raise ConfigError unless `weight` is finite and not negative."""
    if 0.0 <= weight < math.inf:
        return
    raise ConfigError(
        "sync.weight is negative or not finite.",
        field="weight",
        found=weight,
        expected="a finite number, not negative, for example this rank's tokens in the step",
        next_step="Set sync.weight to such a number before the step's backward; 1.0 on all ranks is the plain mean.",
    )


def check_exchanged(buckets_seen: bool) -> None:
    """Raise StepError if DDP produced no bucket in a step, which lets ranks diverge (PyTorch issue 187732)."""
    if buckets_seen:
        return
    raise StepError(
        "No gradient was exchanged since the last step.",
        found="no bucket from DistributedDataParallel",
        expected="one backward outside of no_sync in each step",
        next_step="With static_graph=True the very first backward must not be under no_sync; or wrap the model with "
        "find_unused_parameters=True instead.",
    )
