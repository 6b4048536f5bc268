"""Describe a choice between implementations of one computation, and its result."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from trainingkit.tuning.turns import BUDGET_S, MIN_GAIN

Candidate = Callable[[], Any]
"""Runs once on a representative input and returns its result as a pytree of tensors and plain values."""


@dataclass(frozen=True)
class Choice:
    """The implementations to time, and how to verify their results.

    Args:
        name: The name shown to the user, for example "codec all|int4(block=64)".
        usual: The candidate that is used without tuning.
        case: What the result depends on besides the device and versions, such as shape and dtype.
        reference: Computes the expected result. By default, the `usual` candidate does.
        tolerance: The allowed error relative to the reference's norm. 0 requires bitwise equality.
        sources: Packages or modules whose source code is part of the cache key.
        budget_s: The time after which no further round starts, once the fewest rounds are done.
        min_gain: The relative speedup that another candidate needs to replace `usual`.
    """

    name: str
    candidates: Mapping[str, Candidate]
    usual: str
    device: str = "cpu"
    case: str = ""
    reference: Candidate | None = None
    tolerance: float = 0.0
    sources: tuple[str, ...] = ()
    budget_s: float = BUDGET_S
    min_gain: float = MIN_GAIN


@dataclass(frozen=True)
class Winner:
    """The result of a choice.

    Args:
        choice: The name of the choice.
        taken: The name of the selected candidate.
        instead_of: The baseline: the default candidate, or the runner-up if the default won. Empty if there is none.
        speedup: The speedup over the baseline.
        seconds: The duration of one call of the selected candidate.
        first_s: The duration of its first call, which may include compilation.
        measured_s: The duration of the whole measurement.
        refused: The reason for each rejected candidate.
    """

    choice: str
    taken: str
    instead_of: str = ""
    speedup: float = 1.0
    seconds: float = 0.0
    first_s: float = 0.0
    measured_s: float = 0.0
    refused: dict[str, str] = field(default_factory=dict)

    def to_table(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return asdict(self)

    @staticmethod
    def from_table(table: Mapping[str, Any]) -> Winner:
        """Parse the result of `to_table`. Raise LookupError, TypeError or ValueError if it is malformed."""
        refused = {str(name): str(reason) for name, reason in table["refused"].items()}
        return Winner(
            choice=str(table["choice"]),
            taken=str(table["taken"]),
            instead_of=str(table["instead_of"]),
            speedup=float(table["speedup"]),
            seconds=float(table["seconds"]),
            first_s=float(table["first_s"]),
            measured_s=float(table["measured_s"]),
            refused=refused,
        )
