"""Settings and measurements of the precision benchmark."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.bench.suite.frontier.sweep import default_cache
from trainingkit.core.section import Section

NAMES = ("decoder", "vit")
"""The names of the models in `bench.precision.models`."""


class BenchSpec(Section):
    """Settings of the precision benchmark."""

    seeds: int = Field(default=3, ge=1, description="training runs per model and precision")
    steps: int = Field(default=120, ge=4, description="steps per decoder run")
    rounds: int = Field(default=30, ge=5, description="timed trials per contender")
    scale: str = Field(default="full", pattern="^(full|tiny)$", description="size of the models")
    cache: Path = Field(default_factory=default_cache, strict=False, description="cache folder for datasets")

    def steps_of(self, model: str) -> int:
        """Return a model's step count. The ViT gets twice as many, as it learns more slowly in cheaper steps."""
        return self.steps * (2 if model == "vit" else 1)

    @property
    def trainings(self) -> list[tuple[str, int]]:
        """The (model, seed) pairs to train, the most expensive model first."""
        return [(model, seed) for model in NAMES for seed in range(self.seeds)]


@dataclass
class Pair:
    """One model trained in fp32 and in automatic precision, from the same weights and on the same batches.

    Args:
        fp32, auto: The final validation losses.
        low: The fraction of matmul FLOPs that ran in fp8.
        formats: The number of layers that ended in each format.
        moves: The number of format changes.
    """

    model: str
    seed: int
    fp32: float
    auto: float
    low: float
    formats: dict[str, int]
    moves: int

    @property
    def gap(self) -> float:
        """The relative increase of the loss over fp32."""
        return self.auto / self.fp32 - 1.0


@dataclass
class PrecisionMeasurements:
    """The workers' measurements.

    Args:
        memory: Bytes by category, such as "activations", for fp32 and for low precision.
        seconds: Each contender's step times in alternating trials.
        bf16: Step times in fp32 and bf16. Empty if the CPU has no native bf16.
    """

    pairs: list[Pair] = field(default_factory=list)
    memory: dict[str, dict[str, int]] = field(default_factory=dict)
    seconds: dict[str, list[float]] = field(default_factory=dict)
    bf16: dict[str, list[float]] = field(default_factory=dict)
    facts: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize the measurements as JSON."""
        return json.dumps(asdict(self))

    @staticmethod
    def from_json(text: str) -> PrecisionMeasurements:
        """Parse the output of `to_json`."""
        table = json.loads(text)
        return PrecisionMeasurements(**{**table, "pairs": [Pair(**row) for row in table["pairs"]]})
