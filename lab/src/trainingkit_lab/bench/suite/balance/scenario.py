"""The options of `bench balance`, its contenders, and the measurements of one scenario."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field, field_validator

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.benchmark import Settings, one_of
from trainingkit_lab.bench.scales import BALANCE_SCALES
from trainingkit_lab.bench.stats import Interval, median_ratio

EQUAL, AUTO, LOCAL = "off", "auto", "every"
"""The contenders with `batch.size`: equal batches, automatic balancing, and that with local steps."""
HIDDEN, COMPRESSED, OVERLAPPED = DEALT = "hidden", "hidden-int4", "overlapped"
"""The contenders with `batch.global`: a hidden exchange, that in 4 bits, and local steps that overlap their rounds."""
CONTENDERS = (EQUAL, AUTO, LOCAL, *DEALT)
WITHOUT_SLOWEST = {name: f"{name} without slowest" for name in CONTENDERS if name != EQUAL}
"""The rival of each balanced contender: the same settings and global batch, on all workers but the slowest."""
TEXT, CHATS = "text", "chats"
LOCAL_STEPS = 4
CODECS = {
    LOCAL: f"every({LOCAL_STEPS})|{{codec}}",
    HIDDEN: "hidden|{codec}",
    COMPRESSED: "hidden|all|int4",
    OVERLAPPED: f"every({LOCAL_STEPS}, tau=2)|{{codec}}",
}
TRIAL_STEPS = {name: 1 if name == EQUAL else LOCAL_STEPS for name in CONTENDERS}
ADAPTING_STEPS, WARM_UP_STEPS = 12, 4
TEACHING_STEPS = 20
"""The length of the run on another model from which the workers' speeds are known."""
MAX_ROUNDS = 8
ALONE_S = 4.0
"""The minimum time for measuring a worker on its own."""
STARTING_S = 20.0
"""Time reserved for worker startup and the last round, since the time limit covers the whole command."""
EVEN_BATCH, EVEN_TRIAL_STEPS = 4, {EQUAL: 2, AUTO: 2}
"""The batch size per worker and the trials at equal speeds. Short steps expose the overhead of balancing."""
EVEN_WEIGHT = 0.5
"""The time given to a scenario with equal speeds, relative to one with unequal speeds."""

# The comparison of pipeline partitions.
STAGES_SHARE = 0.08
"""The fraction of the time limit that is reserved for it."""
STAGE_SPEEDS = (2.0, 1.0)
MAX_STAGE_CORES = 0.9
"""The CPU limit of the faster stage is at most this, because workers are single-threaded."""
STAGE_MODEL = {"layers": 12, "hidden": 128, "feed_forward": 352, "heads": 4, "kv_heads": 4}
STAGE_SEQ = 128
MICRO_BATCHES = 8
"""Micro-batches per step. Each holds one sample."""
MAX_MEASURING_STEPS, STAGE_ROUNDS = 40, 7


class BalanceSettings(Settings):
    """The options of `bench balance`."""

    speeds: tuple[str, ...] = Field(default=("1:1:1:1", "4:4:4:1", "4:3:2:1"), min_length=1)
    """Relative worker speeds, such as 3:1. Separate successive scenarios with commas."""
    cores: float = Field(default=1.2, gt=0)
    """CPU cores shared by all workers. Leave some of the host's capacity free."""
    codec: str = "none"
    """Gradient codec. On chats, the contenders off and auto use the finetune recipe's instead."""
    scale: Annotated[str, one_of(BALANCE_SCALES)] = "full"
    """"full": a decoder of 0.9 M parameters, 24 x 64 bytes for each worker. "tiny": for a quick test."""
    minutes: float = Field(default=7.5, gt=0)
    """Total time limit."""
    stages: bool = True
    """Also compare pipeline partitions on two workers with speeds 2:1."""
    replicas: tuple[Annotated[str, one_of(["shard", "tensor", "pipeline"])], ...] = ()
    """Instead, time two sleeping replicas of two ranks with speeds 2:1, for these layouts: shard, tensor, pipeline."""
    workload: Annotated[str, one_of([TEXT, CHATS])] = TEXT
    """"text": the decoder of --scale. "chats": the finetune recipe with --model and --data."""
    model: str = "EleutherAI/pythia-14m"
    """The pretrained model for chats: a folder or a Hub name."""
    data: str | None = None
    """A file of chats. By default, chats of realistic lengths are generated."""
    contenders: tuple[Annotated[str, one_of(CONTENDERS)], ...] = Field(
        default=(EQUAL, AUTO, LOCAL, HIDDEN), min_length=1
    )
    """Contenders at unequal speeds: off, auto, every, hidden, hidden-int4, overlapped. All but off bring a rival."""
    rounds: int = Field(default=MAX_ROUNDS, ge=1)
    """The most trials per contender at unequal speeds. Intervals need five."""

    @field_validator("speeds")
    @classmethod
    def _validate_speeds(cls, speeds: tuple[str, ...]) -> tuple[str, ...]:
        rows = parse_speeds(speeds)
        if min(len(row) for row in rows) < 2 or len({len(row) for row in rows}) > 1:
            raise ValueError("the same number of workers in each scenario, two or more")
        if not all(0 < speed < float("inf") for row in rows for speed in row):
            raise ValueError("worker speeds above 0")
        return speeds

    @property
    def ranks(self) -> int:
        """The number of worker processes."""
        return len(parse_speeds(self.speeds)[0])

    @property
    def scenario_minutes(self) -> float:
        """The time limit of all scenarios together."""
        return self.minutes * (1 - STAGES_SHARE if self.stages else 1)

    def caps(self, speeds: Sequence[float], contender: str) -> list[float]:
        """Return each worker's CPU limit in cores, with the lowest last if `contender` omits the slowest worker."""
        caps = [self.cores * speed / sum(speeds) for speed in speeds]
        if contender in WITHOUT_SLOWEST.values():
            caps.append(caps.pop(caps.index(min(caps))))
        return caps

    def trial_steps(self) -> dict[str, int]:
        """Return the steps per trial for each selected contender and for its variant without the slowest worker."""
        chosen = [name for name in CONTENDERS if name in self.contenders]
        return {each: TRIAL_STEPS[name] for name in chosen for each in (name, WITHOUT_SLOWEST.get(name, name))}

    def overrides(self, contender: str) -> list[str]:
        """Return a contender's recipe overrides. Text workloads use the default recipe, and chats use `finetune`."""
        scale, kind = BALANCE_SCALES[self.scale], contender.partition(" ")[0]
        workers = self.ranks - 1 if contender in WITHOUT_SLOWEST.values() else self.ranks
        values: dict[str, Any] = {"workers": workers, "balance": repr("off" if contender == EQUAL else "auto")}
        if self.workload == TEXT:
            samples = scale.batch_size * self.ranks
            values |= scale.recipe_settings() | {"batch.size": round(samples / workers), "sync.codec": repr(self.codec)}
            values |= {"batch.size": samples, "batch.global": samples} if kind in DEALT else {}
        else:
            values |= {"run.device": "cpu", "run.threads": 1}
        if kind in CODECS:
            values["sync.codec"] = repr(CODECS[kind].format(codec=self.codec))
        values |= {"eval.every": 0, "snapshot.every": 0, "run.log_every": 0}
        return [f"{name}={value}" for name, value in values.items()]


def parse_speeds(scenarios: Sequence[str]) -> list[list[float]]:
    """Parse ratios such as "4:4:4:1", or raise ConfigError."""
    try:
        return [[float(speed) for speed in scenario.split(":")] for scenario in scenarios]
    except ValueError:
        raise ConfigError(
            "`--speeds` cannot be parsed.",
            field="--speeds",
            found=",".join(scenarios),
            expected="one speed per worker separated by colons, with commas between scenarios",
            next_step="For example: --speeds 4:4:4:1,4:3:2:1",
        ) from None


@dataclass
class Scenario:
    """The measurements at one ratio of CPU limits.

    Attributes:
        alone: Each worker's samples per second while the others are idle. Empty if all speeds are equal.
        apart: The same while all workers train concurrently without communication.
        rates: Total samples per second, by contender and timing trial.
        idle: The fraction of a step spent waiting, by contender and timing trial.
        first_step: The step of the "auto" contender at which the speeds changed.
        shares: Each later rebalancing, as the step and the per-worker batch sizes.
        first_split, final_split: Each worker's share of a step in mean samples, by contender.
    """

    speeds: list[float]
    alone: list[float] = field(default_factory=list)
    apart: list[float] = field(default_factory=list)
    rates: dict[str, list[float]] = field(default_factory=dict)
    idle: dict[str, list[float]] = field(default_factory=dict)
    first_step: int = 0
    shares: list[tuple[int, list[int]]] = field(default_factory=list)
    first_split: dict[str, list[float]] = field(default_factory=dict)
    final_split: dict[str, list[float]] = field(default_factory=dict)

    @property
    def name(self) -> str:
        """The ratio of the CPU limits, such as "4:4:4:1"."""
        return ":".join(f"{speed:g}" for speed in self.speeds)

    @property
    def ideal(self) -> float:
        """The total samples per second if no worker ever waited for another."""
        return sum(self.alone)

    @property
    def measured_speeds(self) -> str:
        """The ratio of the workers' measured speeds, in multiples of the slowest."""
        return ":".join(f"{rate / min(self.alone):.1f}" for rate in self.alone)

    def speedup(self, contender: str, rival: str) -> Interval:
        """Return the median ratio of `contender`'s throughput to `rival`'s, over paired timing trials."""
        return median_ratio(self.rates[contender], self.rates[rival])

    def steps_to_balance(self) -> int:
        """Count the steps after worker speeds change until the batch split reaches 90 % of its final throughput."""
        if not self.shares:
            return 0
        wanted = 0.9 * self._throughput(self.shares[-1][1])
        return next(step for step, shares in self.shares if self._throughput(shares) >= wanted) - self.first_step

    def first_split_error(self, contender: str) -> float:
        """Return the largest change from a worker's initial to its final batch size, relative to the mean size."""
        first, final = self.first_split[contender], self.final_split[contender]
        return max(abs(one - other) for one, other in zip(first, final, strict=True)) / statistics.fmean(final)

    def _throughput(self, batch_sizes: list[int]) -> float:
        """Predict the samples per second for given batch sizes from the workers' individual speeds."""
        return sum(batch_sizes) / max(count / rate for count, rate in zip(batch_sizes, self.alone, strict=True))


@dataclass
class StageTimes:
    """The measurements of the equal and the balanced pipeline partition.

    Attributes:
        partitions: Both partitions, as the tables of `StagePartition`.
        equal_s, balanced_s: The step time in each timing trial.
        compute_s: Each worker's compute time per step in the equal partition.
    """

    partitions: list[dict[str, Any]]
    equal_s: list[float]
    balanced_s: list[float]
    compute_s: list[float]
