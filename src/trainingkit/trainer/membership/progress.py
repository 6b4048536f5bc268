"""`Progress`: how far one worker's loop has come, in a form from which another worker can continue."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from trainingkit.trainer.checkpoint.journal.optimizer_settings import get_hyperparameters, set_hyperparameters
from trainingkit.trainer.loop.state import TrainState


@dataclass
class Progress:
    """The place in the loop to which a worker returns when it is interrupted.

    Attributes:
        step: The last completed step.
        position: The data position after that step, or at the start of the pass if that came later.
        results: The results of the operations since that step, such as evaluations. All members run the same ones.
        is_current: False for a worker that is new or was dropped, until it has the members' state.
    """

    step: int
    position: dict[str, Any]
    results: list[Any] = field(default_factory=list)
    is_current: bool = True

    def describe(self, state: TrainState) -> dict[str, Any]:
        """Return this with the JSON state of the loop."""
        return {
            "step": self.step,
            "position": self.position,
            "results": self.results,
            "history": state.history.state_dict(),
            "precision": state.compute.state_dict(),
            "rate": state.rate.state_dict() if state.rate else None,
            "groups": list(get_hyperparameters(state.optimizer)),
            "kept": state.kept.plain(),
            "ending": [state.stopped, state.finished_early, state.rollback_step],
        }

    def follow(self, state: TrainState, lead: Mapping[str, Any]) -> None:
        """Take over the most advanced member's `describe`. A worker at the same step keeps its own data position."""
        if not self.is_current or self.step != lead["step"]:
            self.step, self.position = lead["step"], lead["position"]
            self.results = [] if self.is_current else list(lead["results"])
            state.history.load_state_dict(lead["history"])
        state.step = self.step
        state.stopped, state.finished_early, state.rollback_step = lead["ending"]
        if state.compute.state_dict() != lead["precision"]:
            state.compute.load_state_dict(lead["precision"])
        if state.rate is not None and state.rate.state_dict() != lead["rate"]:
            state.rate.load_state_dict(lead["rate"])
        set_hyperparameters(state.optimizer, lead["groups"])
