"""Replay a journal with the parameter groups that wrote it, if some parameters have another role today.

A journal holds gradients, which only the same update rule turns into the same weights. So the optimizer takes the
snapshot's groups for the replay, and its state is converted (`upgrade.optimizer_groups`) after the last replayed step.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.optim.roles import is_grouped_by_role
from trainingkit.recovery.journal import MARK
from trainingkit.recovery.training_state import parameter_group_names, unwrap_model
from trainingkit.trainer.checkpoint.rank_state import RestoredState
from trainingkit.trainer.state.lr_schedule import LrSchedule, RecipeSchedule
from trainingkit.upgrade.optimizer_groups import upgrade_group, upgrade_parameter_state


class StoredGroups:
    """Moves an optimizer's parameters into the groups of a snapshot, and back."""

    def __init__(self, model: nn.Module, optimizer: Optimizer, rate: LrSchedule | None) -> None:
        self._model = model
        self._optimizer = optimizer
        self._rate = rate
        self._own_groups: list[dict[str, Any]] = []
        self._own_peaks: list[float] = []

    def enter(self, state: Mapping[str, Any], restored: RestoredState) -> RestoredState:
        """Take the snapshot's groups if a journal may follow it, and if they group the same parameters differently.

        Args:
            state: This rank's JSON state in the snapshot.
            restored: What this rank is about to restore.

        Returns:
            What to restore into the groups that the optimizer now has.
        """
        if not state.get(MARK) or not is_grouped_by_role(self._optimizer):
            return restored
        groups = self._optimizer.param_groups
        stored = state["training"]["optimizer"]["groups"]
        module = unwrap_model(self._model)
        own_names = parameter_group_names(module, self._optimizer)
        stored_names = [group["params"] for group in stored]
        has_same_parameters = set().union(*own_names) == set().union(*stored_names)
        if own_names == stored_names or not has_same_parameters:
            return restored
        # A script's scheduler has a fixed number of groups.
        if len(stored) != len(groups) and not isinstance(self._rate, RecipeSchedule | None):
            return restored
        self._own_groups = list(groups)
        parameters = dict(module.named_parameters())
        own_settings = {group.get("algorithm"): group for group in groups}
        groups[:] = [
            own_settings.get(group.get("algorithm"), {}) | {"params": [parameters[name] for name in group["params"]]}
            for group in stored
        ]
        if isinstance(self._rate, RecipeSchedule):  # The journal has each step's rates, so these are never used.
            self._own_peaks = self._rate.replace_peaks([0.0] * len(groups))
        return replace(restored, rest={**restored.rest, "optimizer": {**restored.rest["optimizer"], "groups": stored}})

    def leave(self) -> bool:
        """Return the parameters to today's groups, and convert their state. Return whether any had moved."""
        if not self._own_groups:
            return False
        groups = self._optimizer.param_groups
        state = self._optimizer.state
        for group in self._own_groups:
            algorithm = group.get("algorithm")
            group.update(upgrade_group(groups, group["params"], algorithm))
            for parameter in group["params"]:
                if parameter in state:
                    state[parameter] = upgrade_parameter_state(state[parameter], algorithm)
        groups[:] = self._own_groups
        self._own_groups = []
        if isinstance(self._rate, RecipeSchedule):
            self._rate.replace_peaks(self._own_peaks)
        return True
