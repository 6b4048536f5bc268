"""Let "auto" start local steps inside a user's training loop, which calls neither `commit` nor `abort`.

The switch happens at the first training forward pass after `optimizer.step()`. From then on the run behaves like one
with a fixed `every(H)` codec (`sync.every.script_loop`), and the level no longer changes: ranks may take unequal
numbers of local steps, so they cannot exchange measurements at every step.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.optim.check_optimizer import describe_missing_parameters
from trainingkit.sync.compressed import CompressedSync
from trainingkit.sync.contract import SyncStats
from trainingkit.sync.every.local_steps import LocalStepsSync
from trainingkit.sync.hooks import ModuleHook, register_step_hooks
from trainingkit.sync.switching.switch import SwitchingSync

NO_LOCAL_STEPS = "no local steps in this run, because "


class ScriptSwitchingSync(SwitchingSync):
    """The synchronizer of `compress(model, optimizer=optimizer)`.

    Args:
        group: A dedicated Gloo group of the same ranks, on which local steps exchange their step counts.
    """

    def __init__(self, gradients: CompressedSync, optimizer: Optimizer, group: dist.ProcessGroup) -> None:
        self._optimizer = optimizer
        self._status_group = group
        self._stepped = False
        super().__init__(gradients, optimizer)
        gradients.policy.ask(self._refusal)
        # The hook keeps this object alive as long as the model, even if the script drops the result of `compress`.
        self._handles = [
            self._ddp.register_forward_pre_hook(ModuleHook(self._before_forward), prepend=True),
            *register_step_hooks(None, self._after_step),
        ]

    @property
    def scaler(self) -> Any:
        """The loop's GradScaler."""
        return self.gradients.scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self.gradients.scaler = scaler
        if self.rounds is not None:
            self.rounds.scaler = scaler

    def begin(self) -> None:
        """Commit any exchange that is still open."""
        (self.rounds or self.gradients).begin()

    def commit(self) -> SyncStats:
        """Finish an applied step. A script does not need to call this."""
        return (self.rounds or self.gradients).commit()

    def abort(self) -> SyncStats:
        """Finish a skipped step."""
        return (self.rounds or self.gradients).abort()

    def detach(self) -> None:
        """Switch permanently to plain DDP. All ranks must call this."""
        rounds = self.rounds
        super().detach()
        if rounds is not None:
            rounds.leave_script()
            self.gradients.steps += rounds.steps

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus totals over both modes."""
        stats = super().stats()
        if self.rounds is None:
            return stats
        return {**stats, "steps": stats["steps"] + self.rounds.steps, "rounds": self.rounds.rounds}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a state and its mode. All ranks must call this.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        if self.rounds is not None:
            self.rounds.rest()
            self.rounds.leave_script()
        super().load_state_dict(state_dict)

    def close(self) -> None:
        """Remove the hooks and stop the exchange threads."""
        for handle in self._handles:
            handle.remove()
        if self.rounds is not None:
            self.rounds.leave_script()
        super().close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, so that a copied or saved model has no synchronizer."""
        return type(None), ()

    def _watch(self, rounds: LocalStepsSync) -> None:
        """Let the rounds detect the script's steps. Nothing is timed, because the level is final."""
        rounds.follow_script(self._status_group)
        if self.scaler is not None:
            rounds.scaler = self.scaler

    def _refusal(self) -> str:
        if self._ddp._join_config.enable:
            return NO_LOCAL_STEPS + "the loop uses DDP's join"
        if describe_missing_parameters(self._ddp.module, self._optimizer):
            return NO_LOCAL_STEPS + "the optimizer that was passed to compress lacks some trainable parameters"
        return self._transitions.refusal()

    def _after_step(self, optimizer: Optimizer) -> None:
        self._stepped |= optimizer is self._optimizer

    def _before_forward(self, module: nn.Module, _args: Any) -> None:
        if torch.is_grad_enabled() and module.training:
            compiling = torch.compiler.is_compiling()
            between_steps: Any = torch.compiler.disable(self._between_steps) if compiling else self._between_steps
            between_steps()

    def _between_steps(self) -> None:
        stepped, self._stepped = self._stepped, False
        # Under `join`, a rank without batches runs no forward pass, and commits in its communication hook instead.
        if stepped and self.rounds is None and not self._ddp._join_config.enable:
            with cpu_default_device():
                self.gradients.commit_open_step()
                self._follow_policy()
