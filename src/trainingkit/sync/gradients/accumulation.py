"""Accumulate the gradients of several steps into one hidden exchange and one update (the codecs `hidden(K)|...`).

This multiplies the optimizer's batch by K. A step still reads the same samples and advances the learning-rate schedule,
so the schedule counts tokens, and K may change whenever hosts or links do. The cost is one copy of the gradients.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.optim.trial_step import Settings, read_settings
from trainingkit.sync.contract import ACCUMULATED, PERIOD

LR_EXPONENT = 0.3
"""Learning rates grow with the batch to this power, as they do in `config.sizing`."""


@dataclass
class Accumulation:
    """The steps since the last exchange.

    Attributes:
        steps, settings: Their number, and the optimizer's hyperparameters in the latest one. All ranks agree on these.
        weight, sums: This rank's total weight in those steps, and the weighted sums of its gradients.
    """

    steps: int = 0
    settings: Settings = field(default_factory=list)
    weight: float = 0.0
    sums: dict[Tensor, Tensor] = field(default_factory=dict)

    def record_settings(self, optimizer: Optimizer) -> None:
        """Keep the current step's hyperparameters, for an update that ends with this step."""
        self.settings = read_settings(optimizer)

    @torch.no_grad()
    def add(self, gradients: Mapping[Tensor, Tensor], weight: float) -> None:
        """Count a step. With a weight of zero, its gradients are ignored."""
        self.steps += 1
        if not weight:
            return
        self.weight += weight
        for parameter, gradient in gradients.items():
            if parameter in self.sums:
                self.sums[parameter].add_(gradient, alpha=weight)
            else:
                self.sums[parameter] = gradient * weight

    def take_means(self) -> dict[Tensor, Tensor]:
        """Remove the sums, and return them divided by their weight."""
        sums, self.sums = self.sums, {}
        return {parameter: total.div_(self.weight) for parameter, total in sums.items()}

    def update_settings(self) -> Settings:
        """Return the hyperparameters of the update, with the learning rates of the larger batch."""
        factor = round(self.steps**LR_EXPONENT, 3)  # The last bits of a power may differ between hosts.
        return [group | {"lr": factor * group["lr"]} if "lr" in group else group for group in self.settings]

    def state(self, names: Mapping[nn.Parameter, str]) -> dict[str, Any]:
        """Return the entries for a synchronizer's state, which share this object's tensors."""
        if not self.steps:
            return {}
        sums = {name: self.sums[parameter] for parameter, name in names.items() if parameter in self.sums}
        return {
            PERIOD: {"steps": self.steps, "settings": self.settings},
            ACCUMULATED: {"weight": self.weight, "sums": sums},
        }

    @staticmethod
    def from_state(state: Mapping[str, Any], names: Mapping[nn.Parameter, str]) -> Accumulation:
        """Restore the result of `state`. A rank without saved gradients starts with a weight of zero."""
        if PERIOD not in state:
            return Accumulation()
        own = state.get(ACCUMULATED) or {}
        stored = own.get("sums", {})
        sums: dict[Tensor, Tensor] = {
            parameter: torch.empty_like(parameter).copy_(stored[name])
            for parameter, name in names.items()
            if name in stored and parameter.requires_grad
        }
        return Accumulation(state[PERIOD]["steps"], state[PERIOD]["settings"], own.get("weight", 0.0), sums)


def mean_accumulated(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the state entry with which any number of ranks continue the period that `states` were saved in."""
    parts = [state[ACCUMULATED] for state in states if state.get(ACCUMULATED)]
    if not parts:
        return {}
    sums: dict[str, Tensor] = {}
    for part in parts:
        for name, total in part.get("sums", {}).items():
            sums[name] = total / len(parts) + sums.get(name, 0.0)
    return {ACCUMULATED: {"weight": sum(part["weight"] for part in parts) / len(parts), "sums": sums}}
