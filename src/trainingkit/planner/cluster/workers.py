"""The performance of CPU workers, several per host, as measured by `trainingkit probe`."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from pydantic import Field

from trainingkit.core.section import Section

ALL_REDUCE_EQUIVALENTS = {"send": 0.5, "shard": 2.0, "split": 4.0}
"""The cost of each kind of communication in all-reduces, used if the probe measured only all-reduce."""
LOCAL_MESSAGES = {"reduce": (2e-3, 1e-9), "send": (2e-3, 2e-9), "shard": (0.008, 8e-9), "split": (0.07, 5e-8)}
"""Typical CPU seconds per call and per byte for two ranks. They replace measurements that include a network."""


class Workers(Section):
    """The median compute and communication speeds of the workers."""

    precision: str = Field(description="compute precision of the workers")
    widths: tuple[int, ...] = Field(description="size of the transformer blocks that were timed")
    start_s: tuple[float, ...] = Field(description="fixed seconds per block, independent of the token count")
    flops: tuple[float, ...] = Field(description="FLOP/s, excluding the fixed time")
    update_s: float = Field(gt=0, description="seconds of an AdamW step per million parameters")
    ranks: int = Field(ge=1, description="number of ranks in the timed collectives")
    messages: dict[str, tuple[float, float]] = Field(description="seconds per call and per byte, by collective")
    alone: float = Field(ge=1, description="workers that share one core")

    def __hash__(self) -> int:
        return hash((self.flops, self.start_s, self.update_s, self.alone))

    def rate(self, width: float) -> float:
        """Return the FLOP/s for transformer blocks of the given width."""
        return self._interpolate(self.flops, width)

    def start(self, width: float) -> float:
        """Return the fixed overhead of a block's forward and backward pass, in seconds. It grows with the weights."""
        low, high = self.widths[0] ** 2, self.widths[-1] ** 2
        place = min(1.0, max(0.0, (width**2 - low) / (high - low)))
        return self.start_s[0] + place * (self.start_s[-1] - self.start_s[0])

    def move(self, kind: str, n_bytes: float, ranks: int) -> float:
        """Return the seconds needed to communicate `n_bytes` among `ranks` ranks.

        Args:
            kind: "reduce", "send", "shard" or "split" (see `cluster.probe_training`).
        """
        if ranks == 1 or "reduce" not in self.messages:
            return 0.0
        times = 1.0 if kind in self.messages else ALL_REDUCE_EQUIVALENTS[kind]
        one, each = (times * figure for figure in self.messages.get(kind, self.messages["reduce"]))
        ring_factor = 1.0 if kind == "send" else (1 - 1 / ranks) / (1 - 1 / self.ranks)
        return one + each * n_bytes * ring_factor

    def _interpolate(self, values: Sequence[float], width: float) -> float:
        """Interpolate in the logarithm of the width, clamped to the measured range."""
        low, high = math.log(self.widths[0]), math.log(self.widths[-1])
        place = min(1.0, max(0.0, (math.log(max(1.0, width)) - low) / (high - low)))
        return values[0] + place * (values[-1] - values[0])


def typical_workers(precision: str) -> Workers:
    """Return the figures of one server core, as a starting point for calibration."""
    return Workers(
        precision=precision,
        widths=(128, 512),
        start_s=(0.004, 0.02),
        flops=(4e10, 6.5e10),
        update_s=0.01,
        ranks=2,
        messages=LOCAL_MESSAGES,
        alone=1.0,
    )


def workers_of(
    training: Sequence[Mapping[str, Any]], collectives: Sequence[Mapping[str, Any]], alone: float
) -> Workers:
    """Aggregate the probe's per-rank measurements.

    Args:
        collectives: The all-reduce timings, ordered by message size.
        alone: The speedup of a worker while the other workers on its host are idle.
    """
    blocks = range(len(training[0]["widths"]))
    messages = {kind: tuple(each) for kind, each in training[0]["messages"].items()}
    if not messages and len(collectives) > 1:
        small, large = collectives[0], collectives[-1]
        each = max(0.0, large["seconds"] - small["seconds"]) / (large["n_bytes"] - small["n_bytes"])
        messages = {"reduce": (max(0.0, small["seconds"] - each * small["n_bytes"]), each)}
    return Workers(
        precision=training[0]["precision"],
        widths=tuple(training[0]["widths"]),
        start_s=tuple(alone * median(rank["start_s"][block] for rank in training) for block in blocks),
        flops=tuple(median(rank["flops"][block] for rank in training) / alone for block in blocks),
        update_s=alone * median(rank["update_s"] for rank in training),
        ranks=len(training),
        messages=messages,
        alone=alone,
    )
