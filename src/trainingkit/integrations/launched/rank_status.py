"""Let the ranks of a launched script agree on what their loops have done, and on overflows.

During local steps, each rank sends its status once per step, and reads those of the others one step later.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.compat.tensors import current_backward
from trainingkit.integrations.launched.evaluations import DIGESTS_PER_STATUS
from trainingkit.sync.control import RowExchange, detect_lost_peers
from trainingkit.sync.hooks import weak_hook
from trainingkit.sync.local_steps.merge_optimizers import optimizer_parameters
from trainingkit.sync.loop_traits import Trait
from trainingkit.sync.parameters import read_norms
from trainingkit.sync.script.steps import ScriptModel

LR_TOLERANCE = 1e-3
"""Hosts may round a schedule differently, and `RowExchange` may round the result."""
SCALARS_PER_STATUS = 6


@dataclass(frozen=True)
class RankStatus:
    """What one rank has seen since its previous status.

    Args:
        has_written: Whether the script has written weights.
        updates: The number of optimizer steps.
        lr: The sum of the learning rates of all parameter groups.
        digests: Digests of this rank's evaluation inputs.
    """

    traits: frozenset[Trait]
    has_overflowed: bool
    has_written: bool
    has_loaded_optimizer: bool
    updates: int
    lr: float
    digests: Sequence[float]


class StatusChannel:
    """Gathers one status per rank in the background, on a Gloo group that only this thread uses."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._rows = RowExchange(group, SCALARS_PER_STATUS + DIGESTS_PER_STATUS)

    def send(self, status: RankStatus) -> None:
        """Start sending this rank's status. All ranks must call this."""
        mask = sum(1 << bit for bit, trait in enumerate(Trait) if trait in status.traits)
        flags = status.has_overflowed, status.has_written, status.has_loaded_optimizer
        with detect_lost_peers():
            self._rows.start([mask, *flags, status.updates, status.lr, *status.digests])

    def receive(self) -> list[RankStatus]:
        """Wait for the statuses in flight, if there are any, and return them in rank order."""
        with detect_lost_peers():
            rows = self._rows.finish() or []
        statuses = []
        for mask, has_overflowed, has_written, has_loaded, updates, lr, *digests in rows:
            traits = frozenset(trait for bit, trait in enumerate(Trait) if int(mask) >> bit & 1)
            status = RankStatus(
                traits=traits,
                has_overflowed=bool(has_overflowed),
                has_written=bool(has_written),
                has_loaded_optimizer=bool(has_loaded),
                updates=int(updates),
                lr=lr,
                digests=digests,
            )
            statuses.append(status)
        return statuses


def find_disagreements(statuses: Sequence[RankStatus]) -> set[Trait]:
    """Return the traits that only a comparison of the ranks shows."""
    traits = set()
    if len({status.updates for status in statuses}) > 1:
        traits.add(Trait.UNEQUAL_STEPS)
    if not all(math.isclose(status.lr, statuses[0].lr, rel_tol=LR_TOLERANCE) for status in statuses):
        traits.add(Trait.UNEQUAL_SETTINGS)
    return traits


class SharedOverflow:
    """Makes all ranks skip the same local steps.

    A rank whose gradient is NaN or Inf must not skip the step alone, and cannot ask the others without waiting. It
    therefore uses a zero gradient. One step later all ranks get NaN, so they all skip and lower their loss scale.
    """

    def __init__(self, model: nn.Module, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self._has_overflowed = False
        self._nan_parameter: nn.Parameter | None = None  # A parameter whose gradient still has the agreed NaN.
        self._backward_id = -1
        self._model = ScriptModel(model)
        self._handles: list[RemovableHandle] = []

    def zero_nonfinite_gradients(self) -> None:
        """After a backward pass, replace gradients that have overflowed with zeros."""
        gradients = list(self._gradients().values())
        if self._nan_parameter is None and not math.isfinite(sum(read_norms(gradients))):
            self._has_overflowed = True
            for gradient in gradients:
                gradient.zero_()

    def end_step(self, previous: Sequence[RankStatus]) -> bool:
        """Show the script an overflow of any rank's previous step. Return whether this rank must report a new one."""
        has_overflowed = self._has_overflowed
        self._has_overflowed = False
        if not any(status.has_overflowed for status in previous):
            return has_overflowed
        gradients = self._gradients()
        for gradient in gradients.values():
            gradient.fill_(math.nan)
        self.close()
        self._nan_parameter = next(iter(gradients), None)
        trainable = [parameter for parameter in self._parameters if parameter.requires_grad]
        self._handles = self._model.hook_gradients(trainable, weak_hook(self._before_gradient))
        return False

    def before_update(self, optimizer: Optimizer) -> None:
        """If the script applies the agreed NaN instead of skipping, replace it with zeros."""
        if self._nan_parameter is None:
            return
        for parameter in optimizer_parameters(optimizer):
            if parameter.grad is not None:
                parameter.grad.nan_to_num_(0.0)

    def close(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()

    def _gradients(self) -> dict[nn.Parameter, torch.Tensor]:
        return {parameter: parameter.grad for parameter in self._parameters if parameter.grad is not None}

    def _before_gradient(self, _parameter: nn.Parameter) -> None:
        """At the start of a backward pass, find out whether the script has cleared the agreed NaN."""
        if self._nan_parameter is None or self._backward_id == current_backward():
            return
        self._backward_id = current_backward()
        gradient = self._nan_parameter.grad
        if gradient is None or not gradient.isnan().any():
            self._nan_parameter = None
