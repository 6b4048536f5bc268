"""Measure the loss, traffic and overhead of synchronizing every 30 steps.

Loss is compared at the small scale, where 100 sync rounds take minutes. Traffic and overhead, which includes encoding,
are measured at full scale on a 10 Mbit/s link. The learning rate is tuned for uncompressed training at the same small
scale and length, so the comparison does not favor local steps.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from trainingkit.bench.cache import keep
from trainingkit.bench.contenders import REFERENCE
from trainingkit.bench.result import Check, make_check
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.bench.timetoloss.catalogue import BASELINE
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec, Find, path_of
from trainingkit.bench.timetoloss.curves import Kept, make_progress_callback
from trainingkit.bench.timetoloss.learning_rates import rate_of, sweep_of
from trainingkit.bench.timetoloss.spec import TimeToLossSpec
from trainingkit.bench.timetoloss.times import APART_LINK, EVERY30, Times
from trainingkit.bench.timetoloss.training import train_here
from trainingkit.core.status import Show

STEPS = 3000
SWEEP_STEPS = 300
PERIOD = 30
ROUNDS_A_ROW = 10
BYTES_GOAL = "<= 2.5e-4"
STALL_GOAL = "<= 0.05"


def make_small_spec(spec: TimeToLossSpec) -> TimeToLossSpec:
    """Return the settings for 100 sync rounds at the small scale."""
    return spec.model_copy(update={"scale": "tiny", "steps": STEPS, "sweep_steps": SWEEP_STEPS})


def pending_gaps(spec: TimeToLossSpec, find: Find) -> list[CurveSpec]:
    """Return the small-scale runs known to be missing: the sweep, the baseline and every(30)."""
    asked = make_small_spec(spec)
    rate = rate_of(asked, "adamw", find)
    wanted = sweep_of(asked, "adamw", find)
    if rate is not None:
        wanted += [asked.make_curve_spec(name, rate, STEPS) for name in (BASELINE, EVERY30)]
    return [each for each in wanted if find(each) is None]


def run_gap(spec: TimeToLossSpec, cache: Path, *, minutes: float | None, show: Show) -> None:
    """Train the missing runs. None starts after `minutes`, if that is given."""
    end_s = time.monotonic() + (60.0 * minutes if minutes is not None else math.inf)
    while (todo := pending_gaps(spec, Kept(cache).find)) and time.monotonic() < end_s:
        curve = train_here(todo[0], watch=make_progress_callback(todo[0], len(todo), show))
        keep(path_of(cache, todo[0]), curve.model_dump_json())


def gap_rows(spec: TimeToLossSpec, find: Find) -> list[dict[str, Any]]:
    """Return both runs' losses by sync round, or no rows if a run is missing."""
    asked = make_small_spec(spec)
    rate = rate_of(asked, "adamw", find)
    if rate is None:
        return []
    dense, apart = (find(asked.make_curve_spec(name, rate, STEPS)) for name in (BASELINE, EVERY30))
    return [] if dense is None or apart is None else pair_by_rounds(dense, apart)


def pair_by_rounds(dense: Curve, apart: Curve) -> list[dict[str, Any]]:
    """Return a row for every tenth sync round at which both runs were evaluated."""
    other = {point[0]: point[1] for point in dense.losses}
    return [
        {"rounds": round(step / PERIOD), "dense": other[step], "every30": loss, "gap": loss - other[step]}
        for step, loss in apart.losses
        if step in other and step % (ROUNDS_A_ROW * PERIOD) == 0
    ]


def checks_of(times: Mapping[str, Times]) -> list[Check]:
    """Check traffic relative to plain DDP and the exchange's share of the step time, where measured."""
    of_link = times.get(APART_LINK)
    if of_link is None:
        return []
    checks = []
    own, plain = _wire_bytes(of_link, EVERY30, BASELINE)
    if own and plain:
        share = own / plain
        checks.append(
            make_check("every30_bytes_share", Interval(share, share, share), BYTES_GOAL, bounds="no bounds: counted")
        )
    stalls = [1 - kept for kept in of_link.speed_ratios(EVERY30, REFERENCE)]
    if stalls:
        checks.append(make_check(f"stall_share@{APART_LINK}", median_interval(stalls), STALL_GOAL))
    return checks


def _wire_bytes(times: Times, *names: str) -> list[float | None]:
    """Return median bytes per step: from interface counters if all contenders have them, otherwise as reported."""
    counted = [_median_of(times, "wire_bytes", name) for name in names]
    return counted if all(counted) else [_median_of(times, "said_bytes", name) for name in names]


def _median_of(times: Times, kind: str, name: str) -> float | None:
    """Return the median from the first group that has measurements."""
    found = (getattr(group, kind).get(name) for group in times.groups.values())
    return next((statistics.median(values) for values in found if values), None)
