"""Fit correction factors by ridge regression of log(measured / predicted) on features of a run.

Validation is leave-one-source-out: each source's rows are predicted with coefficients fitted on the other sources.
Every source has the same weight in the fit, regardless of its number of rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from trainingkit.planner.score.missing import WeightedConfiguration
from trainingkit.planner.score.rows import Row

RIDGE = 10.0
"""The ridge penalty. A feature seen in this many sources has its coefficient shrunk by half."""


@dataclass(frozen=True)
class Sample:
    """One regression sample: the row's source, log(measured / predicted), and its features."""

    source: str
    log_ratio: float
    traits: dict[str, float]


def features(row: Row, way: WeightedConfiguration) -> dict[str, float]:
    """Return features that may explain systematic errors: GPU family, precision, software and sharding."""
    del row
    return {
        "one": 1.0,
        f"gpu {way.cluster.gpu.name[:2]}": 1.0,
        "8 bit": float(way.job.precision == "fp8"),
        "flash": float(way.job.software.flash),
        "fully sharded": float(way.layout.shard == 3),
        "conv": float(way.job.is_conv),
    }


def fit(samples: Sequence[Sample], ridge: float = RIDGE) -> dict[str, float]:
    """Fit the regression and return the coefficient of each feature."""
    names = sorted({name for sample in samples for name in sample.traits})
    rows_of = Counter(sample.source for sample in samples)
    weights = np.array([1.0 / rows_of[sample.source] for sample in samples])
    matrix = np.array([[sample.traits.get(name, 0.0) for name in names] for sample in samples])
    target = np.array([sample.log_ratio for sample in samples])
    scaled = matrix.T * weights
    solved = np.linalg.solve(scaled @ matrix + ridge * np.eye(len(names)), scaled @ target)
    return dict(zip(names, solved.tolist(), strict=True))


def shift_of(coefficients: dict[str, float], traits: dict[str, float]) -> float:
    """Return the log correction factor for a run with these features."""
    return sum(coefficients.get(name, 0.0) * value for name, value in traits.items())


def leave_one_out(samples: Sequence[Sample]) -> list[float]:
    """Return each sample's log correction factor, fitted without the sample's source."""
    sources = {sample.source for sample in samples}
    fitted = {s: fit(rest) if (rest := [x for x in samples if x.source != s]) else {} for s in sources}
    return [shift_of(fitted[sample.source], sample.traits) for sample in samples]
