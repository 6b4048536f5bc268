"""Settings and measurements of the recovery benchmark."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from pydantic import Field, field_validator

from trainingkit.core.section import Section

SCALES: dict[str, dict[str, Any]] = {
    "full": {"layers": 6, "hidden": 256, "feed_forward": 704, "heads": 4, "kv_heads": 4, "seq_len": 256, "batch": 8},
    "small": {"layers": 3, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4, "seq_len": 128, "batch": 8},
    "tiny": {"layers": 1, "hidden": 64, "feed_forward": 128, "heads": 2, "kv_heads": 2, "seq_len": 32, "batch": 2},
}


class RecoverySpec(Section):
    """Settings of the recovery benchmark."""

    ranks: int = Field(default=3, ge=2, description="worker processes on this host")
    scale: str = Field(default="full", pattern="^(full|small|tiny)$", description="size of the model")
    codec: str = Field(default="all|int4(block=64)", description="gradient codec")
    intervals_s: list[float] = Field(default=[30.0, 10.0], min_length=1, description="seconds between snapshots")
    rounds: int = Field(default=15, ge=1, description="trials per configuration")
    steps: int = Field(default=5, ge=2, description="steps per trial; a snapshot must complete within one trial")
    seeds: int = Field(default=5, ge=0, description="number of uninterrupted runs, and of killed runs; 0 skips both")

    @field_validator("seeds")
    @classmethod
    def _seeds_have_a_spread(cls, seeds: int) -> int:
        if seeds == 1:
            raise ValueError("0, or at least 2 for a standard deviation")
        return seeds

    def overrides(self, scale: str | None = None) -> list[str]:
        """Return the benchmark's overrides of the default recipe, optionally for another model `scale`."""
        size = SCALES[scale or self.scale]
        model = {name: size[name] for name in ("layers", "hidden", "feed_forward", "heads", "kv_heads")}
        settings = {f"model.{name}": value for name, value in model.items()}
        settings |= {"data.seq_len": size["seq_len"], "batch.size": size["batch"], "workers": self.ranks}
        settings |= {"sync.codec": repr(self.codec), "eval.every": 0}
        return [f"{name}={value}" for name, value in settings.items()]


@dataclass(frozen=True)
class TrialTimes:
    """One round's trial times, with one value per training instance. All trials have the same length.

    Args:
        plain: Without journal or snapshot.
        journal: With the journal.
        snapshot: With the journal, and a snapshot after the first step.
    """

    plain: tuple[float, ...]
    journal: tuple[float, ...]
    snapshot: tuple[float, ...]

    @property
    def journal_share(self) -> float:
        """The relative increase in step time from the journal."""
        return sum(self.journal) / sum(self.plain) - 1.0

    @property
    def one_snapshot(self) -> float:
        """The seconds that one snapshot adds."""
        return (sum(self.snapshot) - sum(self.journal)) / len(self.plain)


@dataclass(frozen=True)
class Round:
    """The measurements of one round.

    Args:
        cpu: CPU time, summed over all ranks and threads.
        wall: Wall-clock time on rank 0.
        waited_s: The time that rank 0 waited for the journal's queue.
    """

    cpu: TrialTimes
    wall: TrialTimes
    waited_s: float

    @property
    def busy(self) -> float:
        """The mean number of cores that training uses."""
        return sum(self.cpu.plain) / sum(self.wall.plain)


@dataclass
class RecoveryMeasurements:
    """The workers' measurements.

    Args:
        journal_bytes, wire_bytes: Bytes per step and rank.
        trained_per_s, replayed_per_s: Steps per second. Replay includes reading and verification.
    """

    rounds: list[Round] = field(default_factory=list)
    journal_bytes: float = 0.0
    wire_bytes: float = 0.0
    trained_per_s: float = 0.0
    replayed_per_s: float = 0.0
    replayed_steps: int = 0
    facts: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize the measurements as JSON."""
        return json.dumps(asdict(self))

    @staticmethod
    def from_json(text: str) -> RecoveryMeasurements:
        """Parse the output of `to_json`."""
        table = json.loads(text)
        table["rounds"] = [_round(**row) for row in table["rounds"]]
        return RecoveryMeasurements(**table)


def _round(cpu: dict[str, list[float]], wall: dict[str, list[float]], waited_s: float) -> Round:
    return Round(_seconds(cpu), _seconds(wall), waited_s)


def _seconds(of: dict[str, list[float]]) -> TrialTimes:
    return TrialTimes(**{kind: tuple(copies) for kind, copies in of.items()})
