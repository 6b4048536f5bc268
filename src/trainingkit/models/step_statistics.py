"""State that a model estimates from data, such as a router's bias, and that needs sums over a step's whole batch.

A `StepStatistic` only counts and updates. `trainer/state/statistics.py` sums its counts over micro-batches and ranks.
"""

from __future__ import annotations

import abc

from torch import Tensor, nn

_ATTRIBUTE = "_trainingkit_statistic"


class StepStatistic(abc.ABC):
    """Counts something in each training micro-batch, and updates a model once per step from the sums.

    Keep the running count in a tensor attribute of the module, and assign a new tensor instead of adding in place.
    Activation checkpointing and a pipeline's shape inference then undo what their extra passes have counted.

    Attributes:
        width: The number of values that are summed.
    """

    width: int

    @abc.abstractmethod
    def begin(self) -> None:
        """Start counting from zero, before a micro-batch's forward pass."""

    @abc.abstractmethod
    def end(self) -> Tensor:
        """Stop counting after the micro-batch's backward pass, and return its values [width]."""

    @abc.abstractmethod
    def apply(self, sums: Tensor) -> None:
        """Update the model from one step's sums [width], which are float64 and equal on all replicas."""

    @abc.abstractmethod
    def buffers(self) -> list[Tensor]:
        """Return the buffers that only `apply` changes. They stay equal on all replicas without a broadcast."""


def set_step_statistic(module: nn.Module, statistic: StepStatistic) -> None:
    """Make the trainer update `statistic` on the ranks that hold `module`."""
    vars(module)[_ATTRIBUTE] = statistic


def step_statistics(model: nn.Module) -> list[StepStatistic]:
    """Return the statistics of a model's modules, in the order of the modules."""
    return [vars(module)[_ATTRIBUTE] for module in model.modules() if _ATTRIBUTE in vars(module)]
