"""Checks for training-loop mistakes that would otherwise let ranks diverge silently.

A step exchanges no gradients if the loss does not depend on DDP's output, or if forward bypasses DDP. Both are reported
at that step. Steps under `no_sync` are taken to be deliberate. `sync.drift` detects divergence from other causes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.core.errors import ConfigError, StepError
from trainingkit.sync.hooks import ModuleHook, register_step_hooks
from trainingkit.sync.reducer import can_detect_exchanges, last_exchange_times
from trainingkit.sync.script.drift import DriftCheck


class ExchangeCheck:
    """Checks that DDP exchanged gradients before each `optimizer.step()`, and runs the drift check."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp = ddp
        self._parameters = set(ddp.module.parameters())
        self._first = self._last = last_exchange_times(ddp)
        self._forward = False
        self._local = False
        self._drift_check_off = False
        self._steps = 0
        self._checked_steps = -1
        self._drift = DriftCheck(ddp)
        self._handles = [
            ddp.register_forward_pre_hook(ModuleHook(self._before_forward)),
            *register_step_hooks(None, self._after_step),
        ]

    def count_steps_of(self, parameters: Iterable[nn.Parameter]) -> None:
        """Also count the steps of optimizers that hold these parameters, whose local shards DDP exchanges."""
        self._parameters.update(parameters)

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _before_forward(self, _module: nn.Module, _args: Any) -> None:
        if torch.compiler.is_compiling() or not (torch.is_grad_enabled() and self._ddp.training):
            return
        self._forward |= self._ddp.require_backward_grad_sync
        self._local |= not self._ddp.require_backward_grad_sync
        self.check_drift()

    def check_drift(self) -> None:
        """Compare the replicas, at most once per step. Raises StepError on all ranks if they have drifted apart."""
        self._drift_check_off |= self._ddp._join_config.enable  # under `join`, ranks take different numbers of steps
        if self._steps == self._checked_steps or self._drift_check_off:
            return
        self._checked_steps = self._steps
        try:
            self._drift.check(self._steps)
        except (RuntimeError, ValueError):  # the job's store or default group is gone, and training needs neither
            self._drift_check_off = True

    def _after_step(self, optimizer: Optimizer) -> None:
        own = [each for group in optimizer.param_groups for each in group["params"] if each in self._parameters]
        if not own or not can_detect_exchanges(self._ddp) or dist.get_world_size(self._ddp.process_group) == 1:
            return
        now, forward, local = last_exchange_times(self._ddp), self._forward, self._local
        self._forward = False
        if now != self._last:
            self._last, self._local = now, False
            self._steps += 1
            return
        if getattr(self._ddp, "EXCHANGES_ALL", False):
            if local:  # local steps make the replicas differ until the next exchanged step
                self._checked_steps = self._steps
            return  # otherwise the trainer is replaying its journal
        self._drift_check_off |= local
        if not forward and now != self._first:
            return  # a second optimizer in the same step
        learns = any(each.grad is not None and bool(each.grad.any()) for each in own)
        if forward and not learns:
            raise _nothing_exchanged(
                "a loss that does not depend on the model's parameters, while the other ranks wait for this one",
                "Give a batch without targets a loss of 0 * output.sum(), so that its gradient counts as zero.",
            )
        if now == self._first and learns and not local and not forward:
            raise _nothing_exchanged(
                "a forward through the bare model, so that each rank trains a model of its own",
                "Call the DistributedDataParallel object itself, not its .module, for the loss.",
            )


def _nothing_exchanged(found: str, next_step: str) -> StepError:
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
