"""The result of a verification, which is also the format of the `--json` output."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from trainingkit.core.errors import TrainingKitError


class CannotVerify(TrainingKitError):
    """The run cannot be compared with the reference. This does not mean that the recipe trains incorrectly."""

    exit_code = 3


@dataclass(frozen=True)
class Difference:
    """A quantity that differs by more than rounding can explain.

    Attributes:
        parameter: The parameter's name, or None for a quantity of the whole model.
        error: The norm of the difference divided by the larger of the two norms, if it was measured.
    """

    step: int
    quantity: Literal["initial value", "gradient", "gradient norm", "loss", "update", "replicas"]
    parameter: str | None = None
    error: float | None = None


@dataclass(frozen=True)
class StepComparison:
    """The losses of one step, and its largest relative errors among the compared parameters."""

    step: int
    loss: float
    reference_loss: float
    gradient_error: float
    update_error: float


@dataclass
class Result:
    """What a verification has found so far.

    Attributes:
        message: The cause of a difference if it is known, or why the verification could not finish.
        notes: What was changed for the comparison, and what it does not cover.
        differences: The differences of the first step that has any. Parameters are in the model's order.
        compared, not_compared: The trainable parameters whose gradients were above and within rounding noise.
        configured_losses: The losses of the second run, which keeps the recipe's approximations.
    """

    status: Literal["match", "differs", "failed", "inconclusive"] = "inconclusive"
    message: str = ""
    notes: list[str] = field(default_factory=list)
    steps: list[StepComparison] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)
    compared: list[str] = field(default_factory=list)
    not_compared: list[str] = field(default_factory=list)
    configured_losses: list[float] = field(default_factory=list)
