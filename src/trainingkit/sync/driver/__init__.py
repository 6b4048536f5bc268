"""Drive the synchronizer from the hooks of a script's own training loop.

    ScriptDriver    Installs the hooks that the current mode needs, and finds the point at which modes may switch.
    hidden_hooks    Hides the gradient exchange of a loop that calls `optimizer.step()` itself.
    preview         Gives its evaluations and checkpoints the update that is still pending.
    local_hooks     Counts the local steps of such a loop, and gives its checkpoints the latest weights.

The synchronous mode needs only DDP's communication hook. The other driver is the trainer's `StepEngine`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.sync.driver.hidden_hooks import HiddenHooks
from trainingkit.sync.driver.local_hooks import LocalHooks
from trainingkit.sync.hooks import call_uncompiled, weak_hook
from trainingkit.sync.loop.agreement import RankStatus, realign, send_status
from trainingkit.sync.loop.guard import LoopGuard
from trainingkit.sync.modes.hidden import HiddenMode
from trainingkit.sync.script.steps import StepListener

WATCHED_SYNCHRONOUS_STEPS = 10
"""On a slow link, "auto" starts local steps within this many steps. The guard watches those too."""


class ScriptDriver(StepListener):
    """Holds the hooks of one script's model.

    Args:
        hidden: The hidden mode, if the script uses it.
        group: A dedicated Gloo group for the ranks' statuses.
        between_steps: Called at the first training forward pass after a step, if this driver is added to a tracker.

    Attributes:
        hidden_hooks, local_hooks: The hooks of these modes, or None. The script's own calls, such as `settle`, go
            through them.
        has_fallen_back: Whether the guard's findings have ruled out local steps. It is equal on all ranks.
    """

    def __init__(
        self,
        guard: LoopGuard,
        hidden: HiddenMode | None,
        *,
        group: dist.ProcessGroup | None,
        between_steps: Callable[[], None],
    ) -> None:
        self.hidden_hooks = None if hidden is None else HiddenHooks(hidden)
        self.local_hooks: LocalHooks | None = None
        self.has_fallen_back = False
        self._guard = guard
        self._optimizer = guard.model.optimizer
        self._group = group
        self._between_steps = between_steps
        self._has_stepped = False
        self._has_loaded_optimizer = False

    def hook_local_steps(self, weight: Callable[[], float], scaler: Any, *, can_end: bool) -> None:
        """Start counting local steps. See `LocalHooks` for the arguments."""
        self.unhook_local_steps()
        self.local_hooks = LocalHooks(self._guard, self._group, weight, can_end=can_end)
        self.local_hooks.steps.set_scaler(scaler)

    def unhook_local_steps(self) -> None:
        """Stop counting local steps, because they have ended or are being replaced."""
        if self.local_hooks is not None:
            self.local_hooks.remove()
            self.local_hooks = None

    def fall_back(self, scaler: Any = None) -> None:
        """Prepare to exchange gradients instead of taking local steps. All ranks must call this."""
        assert self._optimizer is not None
        assert self._group is not None
        if not self.has_fallen_back:
            self._optimizer.register_load_state_dict_post_hook(weak_hook(self._on_optimizer_load))
        self.has_fallen_back = True
        if scaler is not None:  # In local steps, each rank has adapted its own loss scale.
            scaler.load_state_dict(all_gather_json(scaler.state_dict(), self._group)[0])

    def compare_ranks(self, *, has_finished: bool) -> bool:
        """After `fall_back`, align what the script has written, and return whether only some ranks have finished.

        Each rank calls this before its next step, or in `settle`.
        """
        assert self._group is not None
        guard = self._guard
        guard.check_writes()
        own = RankStatus(
            has_written=bool(guard.written), has_loaded_optimizer=self._has_loaded_optimizer, has_finished=has_finished
        )
        self._has_loaded_optimizer = False
        statuses = send_status(own, self._group)()
        realign(
            guard,
            self._group,
            weights=any(status.has_written for status in statuses),
            optimizers=any(status.has_loaded_optimizer for status in statuses),
        )
        return len({status.has_finished for status in statuses}) > 1

    def before_step(self, optimizer: Optimizer) -> None:
        """Let the guard look for writes before a synchronous step."""
        if optimizer is self._optimizer and self._watches_synchronous_step:
            call_uncompiled(self._guard.check_writes)

    def after_step(self, optimizer: Optimizer) -> None:
        """Record that the model's optimizer has taken a step."""
        if optimizer is not self._optimizer:
            return
        self._has_stepped = True
        if self._watches_synchronous_step:
            call_uncompiled(self._record_update)

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Report the boundary between two steps."""
        if module.training:
            call_uncompiled(self._report_boundary)

    @property
    def _watches_synchronous_step(self) -> bool:
        if self.local_hooks is not None or not self._guard.parameters:
            return False
        return self.has_fallen_back or self._guard.steps < WATCHED_SYNCHRONOUS_STEPS

    def _record_update(self) -> None:
        self._guard.record_update()
        self._guard.count_step()

    def _on_optimizer_load(self, _optimizer: Optimizer) -> None:
        self._has_loaded_optimizer = True

    def _report_boundary(self) -> None:
        if self._has_stepped:
            self._has_stepped = False
            self._between_steps()
