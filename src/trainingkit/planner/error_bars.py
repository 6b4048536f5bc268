"""The error bars of predicted step time and memory by kind of run, and the verdict on whether a run fits.

The bars follow from the planner's errors on published runs. A bar spans the weighted 5% and 95% quantiles of measured /
predicted. Runs of one source share their software and most of their error, so weights are assigned per source.
docs/design/planning.md gives the reasons.
"""

from __future__ import annotations

import csv
from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Literal, NamedTuple

from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.models import Transformer

RESIDUALS_FILE = Path(__file__).with_name("residuals.csv")
"""The residuals of the published runs, written by `python -m trainingkit_lab.plan_score.refit`."""
QUANTILES = (0.05, 0.95)
POOLED_SOURCES = 3.0
"""The weight, in sources, that the pool of all kinds has in each kind's interval. It dominates for rare kinds."""
HALF_WEIGHT_RUNS = 5
"""The number of runs at which a source has half of its full weight, so that a single run cannot set an interval."""
TUNED_WEIGHT = 0.5
"""The full weight of a source that was used to set the cost model's constants, since its errors are optimistic."""

Quantity = Literal["time", "memory"]
Verdict = Literal["fits", "tight", "does not fit"]


class ErrorBar(NamedTuple):
    """The range in which the ratio measured / predicted is expected to lie for 90% of runs."""

    low: float
    high: float


def run_kind(job: TrainingJob, layout: Layout) -> str:
    """Return the kind of a run, which selects its error bars."""
    model = job.model
    if not isinstance(model, Transformer) or model.family != "decoder":
        return "encoder_vision"
    if model.experts:
        return "moe"
    if layout.shard < 3 and not job.software.fsdp2:
        return "dense"
    return "fsdp_tp" if layout.tp * layout.pp * layout.cp > 1 else "fsdp"


@lru_cache(maxsize=1000)
def error_bar(quantity: Quantity, kind: str, *, without: str | None = None) -> ErrorBar:
    """Return the error bar for a kind of run, derived from all publications except the one named `without`."""
    others = [one for one in stored_residuals() if one.quantity == quantity and one.source != without]
    return ErrorBar(*interval(others, kind))


def memory_verdict(estimate: float, high: float, capacity: float) -> Verdict:
    """Compare a memory estimate and the upper end of its error bar with a device's capacity, all in the same unit."""
    return "fits" if high <= capacity else "tight" if estimate <= capacity else "does not fit"


class Residuals(NamedTuple):
    """The measured / predicted ratios of the runs of one kind that one publication reports."""

    quantity: str
    kind: str
    source: str
    tuned: bool
    ratios: tuple[float, ...]

    @property
    def run_weight(self) -> float:
        """The statistical weight of each run in this group. The group's weights sum to less than 1."""
        return (TUNED_WEIGHT if self.tuned else 1.0) / (len(self.ratios) + HALF_WEIGHT_RUNS)


@lru_cache(maxsize=1)
def stored_residuals() -> tuple[Residuals, ...]:
    """Read the planner's errors on published runs, which ship with the package."""
    _, *lines = csv.reader(RESIDUALS_FILE.read_text(encoding="utf-8").splitlines())
    return tuple(
        Residuals(quantity, kind, source, tuned == "True", tuple(map(float, ratios.split())))
        for quantity, kind, source, tuned, ratios in lines
    )


def interval(groups: Sequence[Residuals], kind: str) -> tuple[float, float]:
    """Return the expected range of the ratio measured / predicted for an unseen run. The range always includes 1."""
    pooled = POOLED_SOURCES / sum(group.run_weight * len(group.ratios) for group in groups)
    runs = sorted(
        (ratio, group.run_weight * (pooled + (group.kind == kind))) for group in groups for ratio in group.ratios
    )
    cumulative = list(accumulate(weight for _, weight in runs))
    low, high = (runs[bisect_left(cumulative, level * cumulative[-1])][0] for level in QUANTILES)
    return min(low, 1.0), max(high, 1.0)
