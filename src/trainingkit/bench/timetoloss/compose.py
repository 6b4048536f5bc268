"""Combine loss curves and step times into the time to the target loss.

The speedup is the ratio of step counts (median over seeds) times the ratio of step times (median over shared rounds).
Its bounds combine the worst and best seed with the bounds of the time ratio. If any seed misses the target, the speedup
and both bounds are 0.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from trainingkit.bench.result import Check, known, make_check
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.bench.timetoloss.catalogue import (
    BASELINE,
    BF16,
    CATALOGUE,
    LIMITS,
    OURS,
    TODAY,
    Entry,
    ablation_of,
    entry_of,
    is_of_today,
)
from trainingkit.bench.timetoloss.curve import Find
from trainingkit.bench.timetoloss.pending_curves import is_settled
from trainingkit.bench.timetoloss.spec import TimeToLossSpec
from trainingkit.bench.timetoloss.steps_to_loss import NEVER, reaches, step_ratios
from trainingkit.bench.timetoloss.times import ONLY_ON, Times

GOALS = {"100mbit": 9.0, "25mbit": 30.0, "10mbit": 70.0}
OTHER_GOAL = 1.0
REFERENCES = {"speedup": BASELINE, "speedup_vs_bf16": BF16}
BOUNDS = "worst seed x lower bound of the seconds' 90 % interval to best seed x upper bound"
NONE = Interval(NEVER, NEVER, NEVER)
UNKNOWN = Interval(math.nan, math.nan, math.nan)
ABLATION = "ablation"


def kinds_of(winner: str, names: Sequence[str] = ()) -> dict[str, Sequence[Entry]]:
    """Group the contenders by table, adding `winner` and `names` if the catalogue lacks them."""
    ablation = ablation_of(winner)
    others = [entry for entry in map(entry_of, dict.fromkeys((winner, *names))) if entry not in CATALOGUE]
    others = [entry for entry in others if entry.name not in {each.name for each in ablation}]
    return {
        "today": (*TODAY, *(entry for entry in others if is_of_today(entry))),
        "ours": (*OURS, *(entry for entry in others if not is_of_today(entry))),
        ABLATION: ablation,
        "limit": LIMITS,
    }


def speedup(spec: TimeToLossSpec, times: Times, entry: Entry, reference: Entry, find: Find) -> Interval | None:
    """Return the speedup in time to target. It has no bounds while a curve is missing.

    Returns:
        None without a usable seed or round, and `NONE` if a seed misses the target.
    """
    steps = step_ratios(spec, entry.name, reference.name, find)
    seconds = median_interval(times.speed_ratios(entry.timing, reference.timing))
    if not steps or known(seconds.value) is None:
        return None
    if NEVER in steps:
        return NONE
    value = statistics.median(steps) * seconds.value
    if not all(is_settled(spec, name, find) for name in (entry.trained_as, reference.trained_as)):
        return Interval(value, math.nan, math.nan)
    return Interval(value, min(steps) * seconds.low, max(steps) * seconds.high)


def checks_of(spec: TimeToLossSpec, times: Mapping[str, Times], find: Find) -> list[Check]:
    """Check the speedup over plain DDP with fp32 and with bf16 gradients on each link."""
    checks = []
    judged = entry_of(spec.winner)
    for link, of_link in times.items():
        goal = GOALS.get(link, OTHER_GOAL)
        for (words, reference), least in zip(REFERENCES.items(), (goal, goal / 2), strict=True):
            found = speedup(spec, of_link, judged, entry_of(reference), find)
            if found is not None:
                checks.append(make_check(f"{words}@{link}", found, f">= {least:g}", bounds=BOUNDS))
    return checks


def rows_of(
    spec: TimeToLossSpec, times: Mapping[str, Times], find: Find, names: Sequence[str] = ()
) -> list[dict[str, Any]]:
    """Return one row per link, table and measured contender. `names` adds contenders to the catalogue."""
    rows = []
    for link, of_link in times.items():
        for kind, entries in kinds_of(spec.winner, names).items():
            if ONLY_ON.get(kind, link) != link:
                continue
            found = [row_of(spec, link, kind, of_link, entry, find) for entry in entries]
            rows += [row for row in found if row is not None]
    return rows


def row_of(spec: TimeToLossSpec, link: str, kind: str, times: Times, entry: Entry, find: Find) -> dict[str, Any] | None:
    """Build a contender's row for one link, or return None if it has neither a curve nor a step time."""
    seen, step_s = reaches(spec, entry.name, find), times.step_s(entry.timing)
    if not seen and step_s is None:
        return None
    steps = statistics.median(each.steps for each in seen) if seen else None
    return {
        "link": link,
        "kind": kind,
        "name": entry.name,
        "label": entry.label,
        "judged": entry.name == spec.winner,
        "rate": seen[0].curve.spec.rate if seen else None,
        "length": seen[0].curve.spec.steps if seen else None,
        "last_loss": statistics.fmean(each.curve.last_loss for each in seen) if seen else None,
        "steps_to_loss": steps,
        "steps_by_seed": [each.steps if each.reached else None for each in seen],
        "reached": all(each.reached for each in seen) if seen else None,
        "step_s": step_s,
        "minutes": steps * step_s / 60 if steps is not None and step_s is not None else None,
        **_ratios(spec, kind, times, entry, find),
        "curve": seen[0].curve.losses if seen else [],
    }


def _ratios(spec: TimeToLossSpec, kind: str, times: Times, entry: Entry, find: Find) -> dict[str, float | None]:
    """Return the speedup columns or, for an ablation, the slowdown relative to the contender under test."""
    pairs = {words: (entry, entry_of(reference)) for words, reference in REFERENCES.items()}
    if kind == ABLATION:
        pairs["times_judged"] = (entry_of(spec.winner), entry)
    row: dict[str, float | None] = {}
    for words, (own, other) in pairs.items():
        found = speedup(spec, times, own, other, find)
        found = UNKNOWN if found is None or found == NONE else found
        bounds = {"": found.value, "_low": found.low, "_high": found.high}
        row |= {words + end: known(value) for end, value in bounds.items()}
    return row
