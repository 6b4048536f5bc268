"""The settings and cache file of one loss curve. Curves do not depend on timing or link speed.

The file name is a digest of the settings and the torch version, so a cached curve is never recomputed. An interrupted
run writes nothing. Increment `VERSION` after any change that affects the curves.
"""

from __future__ import annotations

import functools
import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from pydantic import Field

from trainingkit.bench.cache import read_kept
from trainingkit.bench.contenders import Compute, read_name
from trainingkit.bench.network.spec import NetworkSpec
from trainingkit.core.files import cache_folder
from trainingkit.core.section import Section, check, choose
from trainingkit.optim import SCHEDULES

VERSION = 1
WARMUP_SHARE = 0.1
STOPPED_S = 3600.0
"""The timeout of a collective. It is long because a busy machine may stall the run."""
FIRST_COMPUTE: Compute = "bf16"
"""The compute dtype that is omitted from digests, so that older cached curves stay valid."""
RATE_OF = {"adamw": "lr", "muon": "muon_lr"}
"""Which setting of an optimizer the sweep varies."""


class CurveSpec(Section):
    """Settings of one run of one contender."""

    name: str = Field(min_length=1, description="contender name, in the syntax of `bench.contenders`")
    rate: float = Field(gt=0, description="peak learning rate")
    steps: int = Field(ge=1, description="total steps of the learning rate schedule")
    schedule: str = Field(default="cosine", description="learning rate schedule after a warm-up over 10 % of the steps")
    seed: int = Field(default=0, ge=0, description="seed of the weights and the data order")
    hosts: int = Field(default=4, ge=1, description="ranks")
    scale: str = Field(default="full", description="model size, as in the network benchmark")
    eval_every: int = Field(default=10, ge=1, description="steps between two validation losses")
    proof_steps: int = Field(default=20, ge=1, description="step at which the parameter digest is recorded")
    compute: Compute = Field(default=FIRST_COMPUTE, description="compute dtype, unless the contender's name sets one")

    def network(self) -> NetworkSpec:
        """Return the equivalent settings of the network benchmark."""
        values = {"hosts": self.hosts, "scale": self.scale, "seed": self.seed}
        return check(NetworkSpec, {**values, "eval_every": self.eval_every, "timeout_s": STOPPED_S})

    def rates(self) -> dict[str, float]:
        """Return the optimizer setting that holds the swept learning rate."""
        return {RATE_OF[read_name(self.name).optimizer["kind"]]: self.rate}

    def factor(self) -> Callable[[int], float]:
        """Return the function that maps a step to its learning-rate multiplier."""
        warmup = round(WARMUP_SHARE * self.steps)
        schedule = choose(SCHEDULES, {"kind": self.schedule, "warmup_steps": warmup}, field="schedule")
        return lambda step: schedule.factor(step, self.steps)

    def digest(self) -> str:
        """Hash everything that determines the curve."""
        return _digest(self, torch.__version__)  # pyright: ignore[reportArgumentType] - frozen models have a hash


@functools.cache
def _digest(spec: CurveSpec, torch_version: str) -> str:
    settings: dict[str, Any] = {**spec.model_dump(), "version": VERSION, "torch": torch_version}
    if spec.compute == FIRST_COMPUTE:
        del settings["compute"]
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


class Curve(Section):
    """The validation losses and other results of one run."""

    spec: CurveSpec
    losses: list[list[float]] = Field(
        min_length=1, description="[steps taken, validation loss of the global model], rising"
    )
    proof: str = Field(description="SHA-256 of all ranks' parameters after `proof_steps`, or at the end")
    end: str = Field(description="SHA-256 of all ranks' final parameters")
    sent_bytes: float = Field(description="mean bytes per step that rank 0 reports sending")
    seconds: float = Field(description="time spent training, possibly on a busy machine")
    eval_seconds: float = Field(default=0.0, description="additional time spent on validation")
    torch: str = Field(description="version")

    @property
    def last_loss(self) -> float:
        """The final validation loss."""
        return self.losses[-1][1]

    def reaches(self, target: float) -> bool:
        """Return whether any evaluation is at or below the target."""
        return any(loss <= target for _, loss in self.losses)


Find = Callable[[CurveSpec], Curve | None]
"""Looks up the cached curve for some settings, or returns None."""


def default_cache() -> Path:
    """Return the default cache folder for curves and step times."""
    return cache_folder("time-to-loss")


def path_of(cache: Path, spec: CurveSpec) -> Path:
    """Return the path of a curve's cache file."""
    return cache / "curves" / f"{spec.digest()[:20]}.json"


def read_curve(cache: Path, spec: CurveSpec) -> Curve | None:
    """Read a cached curve, or return None if it is missing or damaged."""
    return read_kept(path_of(cache, spec), Curve)
