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
from trainingkit.upgrade.optimizer_groups import upgrade_parameter_state


class StoredGroups:
    """Moves an optimizer's parameters into the groups of a snapshot, and back."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._model = model
        self._optimizer = optimizer
        self._own_members: list[list[nn.Parameter]] | None = None

    def enter(self, state: Mapping[str, Any], restored: RestoredState) -> RestoredState:
        """Take the snapshot's groups if a journal may follow it, and if only their members differ.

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
        # The learning-rate schedule knows each group by its index.
        has_same_groups = [each.get("algorithm") for each in groups] == [each.get("algorithm") for each in stored]
        if own_names == stored_names or not (has_same_parameters and has_same_groups):
            return restored
        self._own_members = [group["params"] for group in groups]
        parameters = dict(module.named_parameters())
        for group, names in zip(groups, stored_names, strict=True):
            group["params"] = [parameters[name] for name in names]
        return replace(restored, rest={**restored.rest, "optimizer": {**restored.rest["optimizer"], "groups": stored}})

    def leave(self) -> bool:
        """Return the parameters to today's groups, and convert their state. Return whether any had moved."""
        if self._own_members is None:
            return False
        state = self._optimizer.state
        for group, members in zip(self._optimizer.param_groups, self._own_members, strict=True):
            group["params"] = members
            for parameter in filter(state.__contains__, members):
                state[parameter] = upgrade_parameter_state(state[parameter], group.get("algorithm"))
        self._own_members = None
        return True
