"""The entries of a synchronizer's state, and which ranks each of them is valid for.

Snapshots, a script's checkpoints and membership changes all divide and resize a state through `SyncState`. An entry
that differs between ranks, or that holds values per parameter, must be listed in `ENTRIES`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.sync.auto.levels import FORMATS_KEY
from trainingkit.sync.contract import ACCUMULATED, AHEAD, EXTRAPOLATED, UNSENT
from trainingkit.sync.gradients.accumulation import mean_accumulated
from trainingkit.sync.gradients.residuals import extract_residuals, mean_residuals

AGREED = "agreed"
"""The key of the shared weights and the outer optimizer's state, under local steps."""
CORRECTION = "correction"
"""The key of a rank's measurements for the learning-rate correction of `stream`."""
PULL = "pull"
"""The key of a rank's measurements of whether the ranks pull apart."""
GRADIENTS_KEY = "gradients"
"""The key of the gradient synchronizer's state, in a run that switched to local steps (`Synchronizer`)."""


class Scope(enum.Flag):
    """What an entry depends on. It cannot be reused where that differs."""

    NOTHING = 0
    RANK = enum.auto()
    WORLD_SIZE = enum.auto()
    PARAMETERS = enum.auto()


ENTRIES: Mapping[str, Scope] = {
    "own": Scope.RANK | Scope.PARAMETERS,
    "answer": Scope.RANK | Scope.PARAMETERS,
    "moment": Scope.PARAMETERS,
    FORMATS_KEY: Scope.WORLD_SIZE,
    # The hidden exchange
    AHEAD: Scope.RANK | Scope.PARAMETERS,
    UNSENT: Scope.RANK | Scope.PARAMETERS,
    ACCUMULATED: Scope.RANK | Scope.PARAMETERS,
    EXTRAPOLATED: Scope.RANK | Scope.PARAMETERS,
    "pending": Scope.PARAMETERS,
    # Local steps
    AGREED: Scope.PARAMETERS,
    GRADIENTS_KEY: Scope.PARAMETERS,
    "update": Scope.RANK | Scope.PARAMETERS,
    "local": Scope.RANK | Scope.PARAMETERS,
    "launched": Scope.RANK | Scope.PARAMETERS,
    "abandoned": Scope.RANK | Scope.PARAMETERS,
    "landed": Scope.RANK,
    CORRECTION: Scope.RANK,
    PULL: Scope.RANK | Scope.PARAMETERS,
}


@dataclass(frozen=True)
class SyncState:
    """One rank's synchronizer state, under its stored keys. The parts that it returns share its tensors."""

    entries: Mapping[str, Any]

    @property
    def shared(self) -> dict[str, Any]:
        """The entries that any rank can load at any world size. A round of local steps in flight is omitted."""
        shared = self.without(Scope.RANK | Scope.WORLD_SIZE)
        if GRADIENTS_KEY in shared:
            shared[GRADIENTS_KEY] = SyncState(shared[GRADIENTS_KEY]).shared
        if AGREED in shared:
            shared[AGREED] = {**shared[AGREED], "mean": {}}
        return shared

    def without(self, scope: Scope) -> dict[str, Any]:
        """Return the entries that depend on nothing in `scope`."""
        return {key: value for key, value in self.entries.items() if not ENTRIES.get(key, Scope.NOTHING) & scope}

    @staticmethod
    def resize(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Return the gradient exchange's state for every rank of a new world size, given those of all old ranks."""
        residuals = [extract_residuals(each) for each in states]
        shared = SyncState(states[0]).shared
        has_residuals = any(each["own"] for each in residuals)
        return shared | mean_accumulated(states) | dict(mean_residuals(residuals) if has_residuals else {})
