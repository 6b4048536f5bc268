"""Settings of the time-to-loss benchmark, and the run settings derived from them."""

from __future__ import annotations

import functools
import math

import torch
from pydantic import Field

from trainingkit.bench.contenders import Compute, read_name
from trainingkit.bench.network.spec import NetworkSpec
from trainingkit.bench.timetoloss.catalogue import BASELINE, COMPRESSION_ALONE, IN_FP32, WINNER
from trainingkit.bench.timetoloss.curve import CurveSpec
from trainingkit.cluster.machine import cpu_name, has_fast_bf16
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check
from trainingkit.precision.compute import choose_compute
from trainingkit.precision.section import PrecisionSection
from trainingkit.sync.every import parse_every, takes_local_steps

RATES = {"adamw": (1.5e-3, 3e-3, 7.5e-4), "muon": (8e-2, 1.6e-1, 4e-2)}
"""The sweep's initial rates: the best at full scale, its half and its double. The range grows as needed."""
SHORTER = (0.2, 0.25, 0.3, 0.35, 0.4, 0.5, 0.6, 0.8)
"""Candidate run lengths for other optimizers, as fractions of the baseline's samples."""
LONGER = 0.1
"""The fraction of extra steps that `COMPRESSION_ALONE` may use to reach the target."""
GRAIN = 4
"""Lengths are multiples of this."""
EVALUATIONS_FROM = 120
"""Runs of at least this length are evaluated every ten steps, and shorter ones every five."""


def compute_here() -> Compute:
    """Return this machine's default compute dtype."""
    found, _ = choose_compute(PrecisionSection(), torch.device("cpu"), cpu_has_bf16=has_fast_bf16())
    return "bf16" if found == "bf16" else "fp32"


class TimeToLossSpec(Section):
    """Settings of the benchmark. Curves depend on the compute dtype, and step times also on the CPU."""

    hosts: int = Field(default=4, ge=2, description="ranks, one process each")
    scale: str = Field(default="full", description="model size, as in the network benchmark")
    steps: int = Field(default=120, ge=8, description="steps of the baseline, whose final loss is the target")
    sweep_steps: int = Field(default=40, ge=4, description="steps of the initial learning rate sweep")
    seeds: int = Field(default=3, ge=1, description="seeds for the winner and the baseline; others use one")
    winner: str = Field(default=WINNER, min_length=1, description="the contender under test")
    links: list[str] = Field(default=["100mbit", "25mbit", "10mbit"], description="rates of the hosts' links")
    compute: Compute = Field(default_factory=compute_here, description="compute dtype; default: this machine's")
    processor: str = Field(
        default_factory=cpu_name, description="the machine on which steps are timed; default: this one"
    )

    def make_curve_spec(self, name: str, rate: float, steps: int, seed: int = 0) -> CurveSpec:
        """Return the settings of one training run."""
        return _make_curve_spec(name, rate, steps, seed, self.hosts, self.scale, self.compute)

    def deciding_steps(self, optimizer: str) -> int:
        """Return the length of an optimizer's final sweep runs. For AdamW it is the baseline's."""
        return self.steps if optimizer == "adamw" else self.sweep_steps

    def seeds_of(self, name: str) -> range:
        """Return the seeds with which a contender is trained."""
        return range(self.seeds if name in (BASELINE, self.winner) else 1)

    def lengths(self, name: str) -> list[int]:
        """Return a contender's candidate run lengths in ascending order, rounded to whole sync rounds.

        AdamW contenders use the baseline's length, except that `COMPRESSION_ALONE` may run longer. Smaller batches get
        proportionally more steps.
        """
        grain = math.lcm(GRAIN, period_of(name))
        whole = check(NetworkSpec, {"scale": self.scale}).job().batch_size
        batch = read_name(name).batch or whole
        steps = self.steps * whole / batch
        if name.removesuffix(IN_FP32) == COMPRESSION_ALONE:
            return [self.steps, self.steps + GRAIN * max(1, round(LONGER * self.steps / GRAIN))]
        if optimizer_of(name) == "adamw":
            return [self.steps if batch == whole else grain * math.ceil(steps / grain)]
        return sorted({grain * max(1, round(share * steps / grain)) for share in SHORTER})


@functools.cache
def _make_curve_spec(
    name: str, rate: float, steps: int, seed: int, hosts: int, scale: str, compute: Compute
) -> CurveSpec:
    """Build a run's settings. This is cached because the searches request the same runs thousands of times."""
    values = {"name": name, "rate": rate, "steps": steps, "seed": seed, "hosts": hosts, "scale": scale}
    return check(CurveSpec, {**values, "compute": compute, "eval_every": 10 if steps >= EVALUATIONS_FROM else 5})


def period_of(name: str) -> int:
    """Return the number of steps between a contender's exchanges."""
    way = read_name(name).method
    return parse_every(way).every.steps if takes_local_steps(way) else 1


def optimizer_of(name: str, *, field: str = "--only") -> str:
    """Return the kind of a contender's optimizer, or raise `ConfigError` if the sweep does not support it."""
    kind = str(read_name(name).optimizer["kind"])
    if kind not in RATES:
        raise ConfigError(
            "The sweep has no learning rates for this optimizer.",
            field=field,
            found=repr(name),
            expected="one of " + ", ".join(RATES),
            next_step="Use another optimizer in the contender's name.",
        )
    return kind
