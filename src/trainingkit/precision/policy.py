"""The interface of precision policies, which observe finished steps and choose formats for the following ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Protocol

from trainingkit.precision.rules import FormatChange

MaxReduce = Callable[[Sequence[float]], list[float]]
"""An elementwise max all-reduce. All ranks must call it together, and get bitwise equal results."""


class Policy(Protocol):
    """Chooses formats during a run. Choices depend only on all-reduced values, so all ranks agree.

    Attributes:
        kind: The value of `precision.compute` that selects this policy.
    """

    kind: ClassVar[str]

    @property
    def may_use_fp16(self) -> bool:
        """Whether fp16 is among the formats that it can choose."""
        ...

    def formats(self) -> dict[str, str]:
        """Return the current format of each layer. The name "" stands for the whole model."""
        ...

    def micro_batch(self) -> None:
        """Prepare for the forward pass of a micro-batch."""
        ...

    def after_step(self, loss: float, *, committed: bool) -> list[FormatChange]:
        """Return the format changes for the next step. Called on all ranks after every step."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values."""
        ...

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the saved state."""
        ...
