"""A simulated job with the shapes of a real model, which drives the real policy of "auto" in one process."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, cast

from trainingkit.codec import parse
from trainingkit.codec.cost import cpu_seconds
from trainingkit.codec.size import matrix_bytes
from trainingkit.core.exchange_plan import ExchangePlan
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.estimates import JobCosts
from trainingkit.sync.auto.forecast import ExchangeLoad, Link
from trainingkit.sync.auto.levels import PLAIN, Level, possible_levels
from trainingkit.sync.auto.link_probe import Network
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.loop_contract import RECIPE, LoopContract

Shapes = tuple[tuple[int, int], ...]
DISTILGPT2: Shapes = ((50257, 768), (1024, 768), *((768, 2304), (768, 768), (768, 3072), (3072, 768)) * 6)
SMOLLM2_LORA: Shapes = (*[(8, 576)] * 9, *[(8, 192)] * 2, *[(8, 1536)] * 3) * 30
"""The adapters of rank 8."""
BUCKETS, DELAY_S = 12, 0.02


def link_of(mbit: float) -> Link:
    """Return a `Link` that delivers 95% of `mbit` Mbit/s."""
    return Link(0.95 * mbit * 1e6 / 8, DELAY_S if mbit < 1000 else 1e-4)


@cache
def load_of(level: Level, shapes: Shapes, ranks: int) -> ExchangeLoad:
    """Estimate the bytes sent and the codec time of one exchange at a compression level."""
    ring = 2 * (ranks - 1) / ranks
    if level.codec == PLAIN:
        return ExchangeLoad((ring * 4 * sum(rows * columns for rows, columns in shapes) / BUCKETS,) * BUCKETS, 1, 0.0)
    sent = (ranks - 1 if level.low_rank else ring) * sum(matrix_bytes(parse(level.codec), *each) for each in shapes)
    code_s = cpu_seconds(level.codec, shapes, ranks)
    return ExchangeLoad((sent / BUCKETS,) * BUCKETS, 1, code_s, every=level.every, lag=level.tau)


class EqualRanks:
    """Stands in for `RowExchange`. Rank r computes `slowness[r]` times as long as rank 0."""

    rank = 1

    def __init__(self, slowness: Sequence[float], unevenness: float) -> None:
        self._slowness = slowness
        self._unevenness = unevenness
        self._random = random.Random(1)
        self._rows: list[list[float]] | None = None

    def start(self, row: Sequence[float]) -> None:
        factors = [factor * self._random.lognormvariate(0.0, self._unevenness) for factor in self._slowness]
        self._rows = [[row[0] * factor, *row[1:]] for factor in factors]

    def finish(self) -> list[list[float]] | None:
        rows, self._rows = self._rows, None
        return rows


@dataclass
class Job:
    """Simulates a training job's timings to drive an `AutoPolicy`.

    Batch sizes vary by the fraction `spread`, and the first step takes `cold` times as long. Exchanges of fewer than
    `burst` bytes report 1 GB/s, whatever the link's bandwidth. Larger ones report the fraction `timed_share` of it.
    Each exchange also waits `late_s` for a late peer, which lowers the rate that it reports. Probes see the true rate.
    The loop reports the times `update_s` in turn. `unevenness` is the relative deviation of each rank's own step.
    """

    mbit: float
    shapes: Shapes = DISTILGPT2
    ranks: int = 2
    compute_s: float = 12.0
    estimate_s: float = 12.0
    cold: float = 1.0
    spread: float = 0.0
    burst: float = 0.0
    timed_share: float = 1.0
    late_s: float = 0.0
    update_s: Sequence[float] = ()
    unevenness: float = 0.0
    plan: ExchangePlan | None = None
    error: float = 0.0
    embeddings: bool | None = None
    can_hide: bool = True
    slowness: Sequence[float] = ()
    settings: AutoSettings = field(default_factory=AutoSettings)
    contract: LoopContract = RECIPE

    def __post_init__(self) -> None:
        self.used: list[Level] = []
        self.compiled: set[str] = set()
        self.probed_steps: list[int] = []
        self._random = random.Random(0)
        levels = possible_levels(self.settings.max_every)
        self.policy = AutoPolicy(
            levels,
            self.settings,
            Network(tuple(range(self.ranks)), self.load(Level(PLAIN)).sent_bytes, link_of(self.mbit), self.plan),
            JobCosts(
                self.estimate_s,
                0.02 * self.compute_s,
                lambda level: self.load(level).code_s,
                self.can_hide,
                self.settings.finetuning,
            ),
            contract=self.contract,
            load=self.load,
            rows_exchange=cast(Any, EqualRanks(self.slowness or [1.0] * self.ranks, self.unevenness)),
            probe=cast(Any, self),
            prepare=lambda level: self.compiled.add(level.codec),
            embeddings=self.embeddings,
        )

    def measure(self, _drain_s: float) -> float:
        """Stand in for `RateProbe`."""
        self.probed_steps.append(len(self.used))
        return link_of(self.mbit).bytes_per_s

    def load(self, level: Level) -> ExchangeLoad:
        """Return the bytes sent and the codec time of one exchange at `level`."""
        return load_of(level.synchronous, self.shapes, self.ranks)

    def wire_s(self, level: Level) -> float:
        """Return the seconds that the link needs to transmit one exchange at `level`."""
        return self.load(level).sent_bytes / link_of(self.mbit).bytes_per_s

    def run(self, steps: int) -> Job:
        """Report simulated steps to the policy, and record each step's level in `used`."""
        for _ in range(steps):
            level = self.policy.at(len(self.used))
            tokens = self._random.uniform(1 - self.spread, 1 + self.spread)
            window_s = self.compute_s * tokens * (1.0 if self.used else self.cold)
            wait_s = max(0.0, self.wire_s(level) - window_s * (1.0 if level.hidden or level.local_steps else 0.15))
            load = self.load(level)
            rate = 1e9 if load.sent_bytes < self.burst else self.timed_share * link_of(self.mbit).bytes_per_s
            if self.late_s:
                rate = load.step_bytes / (load.step_bytes / rate + self.late_s)
                wait_s += self.late_s
            self.used.append(level)
            seen = Measurement(window_s, 0.15 * window_s, wait_s, load.code_s, rate, DELAY_S, tokens, error=self.error)
            self.policy.step_done(len(self.used), seen, self.load)
            if self.update_s:
                self.policy.add_update_time(self.update_s[len(self.used) % len(self.update_s)])
        return self

    def resume(self, **changes: Any) -> Job:
        """Return a new job that has loaded this one's state."""
        job = replace(self, **changes)
        job.used = list(self.used)
        job.policy.load_state_dict(self.policy.state_dict())
        return job
