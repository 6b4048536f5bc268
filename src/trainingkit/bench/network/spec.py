"""Settings and measurements of the network benchmark."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

from pydantic import Field

from trainingkit.bench.paired import Turns
from trainingkit.bench.rank import RankSettings
from trainingkit.bench.scales import SCALES, Scale
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section
from trainingkit.sync.section import DEFAULT_CODEC

REFERENCE = "none"
AGAIN = " again"
TWIN = REFERENCE + AGAIN
JUDGED = "squeezed"
GUESTS = ("plain", "bf16", "powersgd-2", "powersgd-4")
PLAIN = "plain"
NO_TIME = "there was no time for it; raise --minutes"
"""The reason given for a contender that the time limit excluded."""
KEPT_GOAL = ">= 0.95"
AUTO_GOALS = {"100mbit": ">= 0.97"}
"""For each link, the fraction of communication-free speed that automatic compression must reach."""
AUTO_GOAL = ">= 0.90"
VS_PLAIN_GOAL = ">= 0.98"


def scale_of(name: str) -> Scale:
    """Return the scale that `--scale` names, or raise `ConfigError`."""
    if name not in SCALES:
        close = nearest(name, SCALES)
        raise ConfigError(
            f"There is no scale called {name!r}.",
            field="--scale",
            found=repr(name),
            expected="one of " + ", ".join(SCALES),
            next_step=f"Did you mean {close!r}?" if close else "Choose one of these.",
        )
    return SCALES[name]


class NetworkSpec(Section):
    """Settings of the network benchmark.

    `minutes` limits timing and loss measurement, excluding startup and warm-up. Each contender runs at least
    `guest_turns` trials; the default is three, or five with automatic compression. `until_s` is an overall deadline on
    the monotonic clock, which the lab's hosts share. Work that does not fit is skipped with a note.
    """

    hosts: int = Field(default=4, description="hosts, one process on each")
    link: str = "100mbit"
    delay_s: float = 0.0
    codec: str = DEFAULT_CODEC
    scale: str = "full"
    contenders: list[str] = Field(default=list(GUESTS))
    rounds: int = Field(default=12, ge=1)
    steps_per_turn: int = Field(default=1, ge=1)
    guest_turns: int | None = Field(default=None, ge=1)
    max_every: int | None = Field(default=None, ge=1)
    minutes: float = Field(default=4.0, gt=0)
    until_s: float | None = None
    loss_steps: int = Field(default=40, ge=0)
    eval_every: int = Field(default=5, ge=1)
    warm_steps: int = Field(default=3, ge=1)
    seed: int = Field(default=0, ge=0)
    timeout_s: float = Field(default=120.0, gt=0)

    @property
    def timing_s(self) -> float:
        """The seconds available for trials: 60 % of the limit if losses are also measured, otherwise all."""
        return self.minutes * 60 * (0.6 if self.loss_steps else 1.0)

    @property
    def losses_s(self) -> float:
        """The seconds available for measuring losses after the trials."""
        return self.minutes * 60 - self.timing_s

    def job(self) -> Scale:
        """Return the selected `Scale`, or raise `ConfigError` if its name is unknown."""
        return scale_of(self.scale)

    def rank_settings(self) -> RankSettings:
        """Return what the contenders of a rank share."""
        return RankSettings(
            self.hosts, self.scale, self.seed, self.eval_every, self.codec, self.timeout_s, self.max_every
        )


@dataclass
class NetworkMeasurements:
    """The workers' measurements. Except for `facts`, the dictionaries are keyed by contender.

    Args:
        labels: Display names.
        seconds: The step time in each round.
        failed: The reason why a contender was dropped.
        wire_bytes: Bytes per step that rank 0's interfaces sent in each trial. Empty outside a lab.
        said_bytes: Bytes per step that rank 0 reported in each trial.
        losses: [step, validation loss] pairs.
        facts: Describes the workload, such as its parameter count, threads and compute dtype.
    """

    labels: dict[str, str] = field(default_factory=dict)
    seconds: dict[str, dict[int, float]] = field(default_factory=dict)
    failed: dict[str, str] = field(default_factory=dict)
    wire_bytes: dict[str, list[float]] = field(default_factory=dict)
    said_bytes: dict[str, list[float]] = field(default_factory=dict)
    losses: dict[str, list[list[float]]] = field(default_factory=dict)
    facts: dict[str, Any] = field(default_factory=dict)
    rounds: int = 0

    @property
    def turns(self) -> Turns:
        """The step times as paired trials."""
        return Turns(self.seconds, dict(self.failed), self.rounds)

    def to_json(self) -> str:
        """Serialize the measurements as JSON."""
        return json.dumps(dataclasses.asdict(self))

    @staticmethod
    def from_json(text: str) -> NetworkMeasurements:
        """Parse the output of `to_json`, converting round numbers back to integers."""
        measured = NetworkMeasurements(**json.loads(text))
        measured.seconds = {
            name: {int(number): seconds for number, seconds in by_round.items()}
            for name, by_round in measured.seconds.items()
        }
        return measured
