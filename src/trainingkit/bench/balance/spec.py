"""Settings and measurements of the load-balancing benchmark."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from itertools import accumulate
from typing import Any

from pydantic import Field, field_validator

from trainingkit.config.sections import AUTO_BALANCE, NO_BALANCE
from trainingkit.core.section import Section

SCALES: dict[str, dict[str, Any]] = {
    "full": {"layers": 4, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4, "seq_len": 64, "batch": 24},
    "tiny": {"layers": 1, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2, "seq_len": 16, "batch": 4},
}
EQUAL, AUTO, LOCAL = "off", "auto", "every"
"""The contenders: equal batches, automatic balancing, and automatic balancing with local steps."""
DROPPED = {AUTO: "auto without slowest", LOCAL: "every without slowest"}
"""The rival of each balanced contender: the same settings and global batch, on all workers but the slowest."""
LOCAL_STEPS = 4
EVEN_WEIGHT = 0.5
"""The time given to a configuration with equal speeds, relative to one with unequal speeds."""


class BalanceSpec(Section):
    """Settings of the load-balancing benchmark."""

    speeds: list[list[float]] = Field(
        default=[[1, 1, 1, 1], [4, 4, 4, 1], [4, 3, 2, 1]],
        min_length=1,
        description="relative worker speeds for each scenario; scenarios follow each other in one run",
    )
    cores: float = Field(default=1.2, gt=0, description="CPU cores shared by all workers")
    codec: str = Field(default="none", description="gradient codec")
    scale: str = Field(default="full", pattern="^(full|tiny)$", description="size of the model")
    minutes: float = Field(default=7.5, gt=0, description="total time limit")

    @field_validator("speeds")
    @classmethod
    def _one_speed_for_each_worker(cls, speeds: list[list[float]]) -> list[list[float]]:
        if min(len(row) for row in speeds) < 2 or len({len(row) for row in speeds}) > 1:
            raise ValueError("the same number of workers in each scenario, two or more")
        if min(speed for row in speeds for speed in row) <= 0:
            raise ValueError("speeds above 0")
        return speeds

    @property
    def ranks(self) -> int:
        """The number of worker processes."""
        return len(self.speeds[0])

    @property
    def ends(self) -> list[float]:
        """The deadline of each speed configuration, in seconds from the start."""
        weights = [EVEN_WEIGHT if len(set(row)) == 1 else 1.0 for row in self.speeds]
        return [60 * self.minutes * each / sum(weights) for each in accumulate(weights)]

    def caps(self, setting: int) -> list[float]:
        """Return each worker's CPU limit in cores."""
        row = self.speeds[setting]
        return [self.cores * speed / sum(row) for speed in row]

    def caps_without_slowest(self, setting: int) -> list[float]:
        """Return the same limits with the lowest one moved to the last worker, which a rival leaves out."""
        caps = self.caps(setting)
        caps.append(caps.pop(caps.index(min(caps))))
        return caps

    def overrides(self, contender: str) -> list[str]:
        """Return a contender's overrides of the default recipe."""
        size = SCALES[self.scale]
        model = {name: size[name] for name in ("layers", "hidden", "feed_forward", "heads", "kv_heads")}
        settings = {f"model.{name}": value for name, value in model.items()}
        workers = self.ranks - 1 if contender in DROPPED.values() else self.ranks
        batch = round(size["batch"] * self.ranks / workers)
        settings |= {"data.seq_len": size["seq_len"], "batch.size": batch, "workers": workers}
        codec = f"every({LOCAL_STEPS})|{self.codec}" if contender in (LOCAL, DROPPED[LOCAL]) else self.codec
        settings |= {"balance": repr(NO_BALANCE if contender == EQUAL else AUTO_BALANCE), "sync.codec": repr(codec)}
        settings |= {"eval.every": 0, "snapshot.every": 0, "run.log_every": 0}
        return [f"{name}={value}" for name, value in settings.items()]


@dataclass
class Setting:
    """The measurements for one speed configuration.

    Args:
        alone: Each worker's samples per second while the others are idle. Empty if all speeds are equal.
        apart: The same while all workers train concurrently without communication.
        rates: Total samples per second, by contender and round.
        idle: The fraction of a step spent waiting, by contender and round.
        first_step: The step of the "auto" contender at which the speeds changed.
        shares: Each later rebalancing, as the step and the per-worker batch sizes.
    """

    speeds: list[float]
    alone: list[float] = field(default_factory=list)
    apart: list[float] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)
    idle: dict[str, list[float]] = field(default_factory=dict)
    first_step: int = 0
    shares: list[tuple[int, list[int]]] = field(default_factory=list)

    @property
    def name(self) -> str:
        """The ratio of the CPU limits, such as "4:4:4:1"."""
        return ":".join(f"{speed:g}" for speed in self.speeds)

    @property
    def ideal(self) -> float:
        """Total samples per second without any waiting."""
        return sum(self.alone)

    @property
    def measured_speeds(self) -> list[float]:
        """Each worker's measured speed as a multiple of the slowest worker's."""
        return [rate / min(self.alone) for rate in self.alone]

    def pace(self, shares: list[int]) -> float:
        """Predict the samples per second for given batch sizes from the workers' individual speeds."""
        return sum(shares) / max(count / rate for count, rate in zip(shares, self.alone, strict=True))

    def steps_to_balance(self) -> int:
        """Count the steps from the speed change until the split reaches 90 % of its final throughput."""
        if not self.shares:
            return 0
        wanted = 0.9 * self.pace(self.shares[-1][1])
        return next(step for step, shares in self.shares if self.pace(shares) >= wanted) - self.first_step


@dataclass
class Found:
    """The measurements of all speed configurations."""

    settings: list[Setting] = field(default_factory=list)
    facts: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize the measurements as JSON."""
        return json.dumps(asdict(self))

    @staticmethod
    def from_json(text: str) -> Found:
        """Parse the output of `to_json`."""
        table = json.loads(text)
        settings = [Setting(**{**row, "shares": [(s, c) for s, c in row["shares"]]}) for row in table["settings"]]
        return Found(settings, table["facts"])
