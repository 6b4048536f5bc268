"""Choose each optimizer's peak learning rate with a single-seed sweep of uncompressed runs.

A rate in a contender's name takes precedence. Sweep runs are about as short as the Muon contenders' runs. AdamW
contenders train longer, which can change the best rate, so their best candidates are rerun at the baseline's length. A
rate is accepted once half and double of it have given a higher final loss at the same length.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trainingkit.bench.contenders import read_name
from trainingkit.bench.timetoloss.catalogue import BASELINE, MUON
from trainingkit.bench.timetoloss.curve import RATE_OF, Curve, CurveSpec, Find
from trainingkit.bench.timetoloss.spec import RATES, TimeToLossSpec, optimizer_of

MOST_RATES = 6
"""The maximum number of rates tried per run length."""
BEST = 2
"""The number of best rates from the short runs that are rerun at the final length."""
DENSE = {"adamw": BASELINE, "muon": BASELINE + MUON}
"""The contender used for each optimizer's sweep."""


def sweep_of(spec: TimeToLossSpec, optimizer: str, find: Find) -> list[CurveSpec]:
    """Return the runs of an optimizer's sweep, as far as the existing results determine them."""
    short = _widen_sweep(spec, optimizer, RATES[optimizer], spec.sweep_steps, find)
    ranked = _rank_rates(short, find)
    if ranked is None or spec.deciding_steps(optimizer) == spec.sweep_steps:
        return short
    return [*short, *_widen_sweep(spec, optimizer, ranked[:BEST], spec.deciding_steps(optimizer), find)]


def rate_of(spec: TimeToLossSpec, optimizer: str, find: Find) -> float | None:
    """Return the rate with the lowest loss at the final length, or None if the sweep is incomplete."""
    ranked = _rank_rates(_list_final_runs(spec, optimizer, find), find)
    return ranked[0] if ranked else None


def rate_in(name: str) -> float | None:
    """Return the learning rate in a contender's name, if any."""
    given = read_name(name).optimizer.get(RATE_OF[optimizer_of(name)])
    return None if given is None else float(given)


def rate_for(spec: TimeToLossSpec, name: str, find: Find) -> float | None:
    """Return the rate in a contender's name, or else its optimizer's swept rate."""
    given = rate_in(name)
    return rate_of(spec, optimizer_of(name), find) if given is None else given


def describe_sweep(spec: TimeToLossSpec, optimizer: str, find: Find) -> dict[str, Any]:
    """Summarize a sweep: the best rate, the run length, all final losses, and whether the optimum is bracketed."""
    runs = _list_final_runs(spec, optimizer, find)
    rate = rate_of(spec, optimizer, find)
    tried = {each.rate for each in runs}
    return {
        "rate": rate,
        "steps": spec.deciding_steps(optimizer),
        "loss_by_rate": {f"{curve.spec.rate:g}": curve.last_loss for curve in _find_cached_curves(runs, find)},
        "half_and_double_worse": rate is not None and {rate / 2, 2 * rate} <= tried,
    }


def _list_final_runs(spec: TimeToLossSpec, optimizer: str, find: Find) -> list[CurveSpec]:
    """Return the runs at the final length, or none until the short runs are complete."""
    return [each for each in sweep_of(spec, optimizer, find) if each.steps == spec.deciding_steps(optimizer)]


def _widen_sweep(
    spec: TimeToLossSpec, optimizer: str, rates: Sequence[float], steps: int, find: Find
) -> list[CurveSpec]:
    """Return the runs for these rates, extended by half and double the best one."""
    tried = list(rates)
    while True:
        runs = [spec.make_curve_spec(DENSE[optimizer], rate, steps) for rate in tried]
        ranked = _rank_rates(runs, find)
        if ranked is None or len(tried) >= MOST_RATES:
            return runs
        beside = [rate for rate in (ranked[0] / 2, 2 * ranked[0]) if rate not in tried]
        if not beside:
            return runs
        tried.append(beside[0])


def _rank_rates(runs: Sequence[CurveSpec], find: Find) -> list[float] | None:
    """Sort the runs' rates by final loss, or return None if a run is missing."""
    curves = _find_cached_curves(runs, find)
    if len(curves) < len(runs):
        return None
    return [curve.spec.rate for curve in sorted(curves, key=lambda curve: curve.last_loss)]


def _find_cached_curves(runs: Sequence[CurveSpec], find: Find) -> list[Curve]:
    """Return the cached curves of these runs, sorted by rate."""
    curves = [curve for curve in map(find, runs) if curve is not None]
    return sorted(curves, key=lambda curve: curve.spec.rate)
