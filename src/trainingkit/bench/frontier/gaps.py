"""Compute the quality gap to uncompressed training per seed, and a confidence interval for its mean.

Runs are paired by seed. There are too few seeds for a bootstrap, so the interval is Student's, mean +- t(0.95, n - 1) s
/ sqrt(n), which assumes normally distributed gaps.
"""

from __future__ import annotations

from trainingkit.bench.frontier.task import Metric

UNITS: dict[Metric, str] = {"loss": "%", "accuracy": "points"}


def gap(metric: Metric, value: float | None, dense: float | None) -> float | None:
    """Return the loss increase in percent or the accuracy drop in points, or None if either run diverged.

    >>> gap("loss", 2.02, 2.0), gap("accuracy", 89.5, 90.0), gap("loss", None, 2.0)
    (1.0, 0.5, None)
    """
    if value is None or dense is None:
        return None
    return round(100 * (value / dense - 1), 6) if metric == "loss" else round(dense - value, 6)
