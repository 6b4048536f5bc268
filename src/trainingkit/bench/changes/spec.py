"""Settings and measurements of the benchmark with changing link rates."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

from pydantic import Field

from trainingkit.bench.network.spec import NetworkSpec
from trainingkit.core.section import Section


class ChangesSpec(Section):
    """Settings of a run with automatic compression whose link rate changes at least twice."""

    hosts: int = Field(default=2, ge=2)
    rates: list[str] = Field(default=["100mbit", "10mbit", "1gbit"], min_length=1)
    steps: int = Field(default=60, ge=10, description="steps at each rate")
    scale: str = "full"
    seed: int = Field(default=0, ge=0)
    timeout_s: float = Field(default=120.0, gt=0)

    def network(self) -> NetworkSpec:
        """Return the equivalent settings of the network benchmark."""
        return NetworkSpec(
            hosts=self.hosts, codec="auto", scale=self.scale, contenders=[], seed=self.seed, timeout_s=self.timeout_s
        )


@dataclass
class Phase:
    """A range of steps at one link rate.

    Args:
        rate: The requested rate.
        first_step, last_step: The number of exchanges before and after the phase.
        level: The compression level at the end of the phase.
        right: The level that the cost model selects for the true rate.
        behind: The predicted step time of `level` divided by that of `right`.
        moves: Each level change, as the step, the new level and the reason.
    """

    rate: str
    first_step: int
    last_step: int
    level: str
    right: str
    behind: float
    moves: list[list[Any]] = field(default_factory=list)

    @property
    def steps_to_level(self) -> int:
        """The number of steps until the controller reached the phase's final level."""
        return max((int(step) for step, *_ in self.moves), default=self.first_step) - self.first_step


@dataclass
class ChangesMeasurements:
    """The measurements of all ranks.

    Args:
        same_decisions: Whether all ranks made the same level changes.
        same_bits: Whether replaying those changes gave identical parameters on all ranks.
    """

    phases: list[Phase] = field(default_factory=list)
    same_decisions: bool = False
    same_bits: bool = False
    facts: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize the measurements as JSON."""
        return json.dumps(dataclasses.asdict(self))

    @staticmethod
    def from_json(text: str) -> ChangesMeasurements:
        """Parse the output of `to_json`."""
        values = json.loads(text)
        return ChangesMeasurements(**{**values, "phases": [Phase(**phase) for phase in values["phases"]]})
