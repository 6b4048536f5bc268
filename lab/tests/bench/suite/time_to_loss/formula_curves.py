"""Synthetic loss curves and timings for the tests of the time-to-loss benchmark."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from trainingkit_lab.bench.result import Result, write_cached
from trainingkit_lab.bench.suite.network.trials import NetworkMeasurements
from trainingkit_lab.bench.suite.time_to_loss import BENCHMARK, TimeToLossSettings
from trainingkit_lab.bench.suite.time_to_loss.catalog import (
    GROUPS,
    groups_on,
    list_contenders,
    members_of,
)
from trainingkit_lab.bench.suite.time_to_loss.measurements import Cache, Summary, Times
from trainingkit_lab.bench.suite.time_to_loss.search import Curve, CurveSpec, Search, Workload

WINNER = "every(8)|all|int2+muon"
"""The judged contender of these tests: of the baseline's batch, at its optimizer's rate."""
HALVING = {"adamw": 40.0, "muon": 16.0}
"""Steps in which what is above the least loss halves."""


def cache_of(folder: Path, **options: Any) -> Cache:
    """Open the benchmark's cache in `folder`, with `options` as its settings."""
    return TimeToLossSettings(cache=folder, **options).open_cache()


def workload(**options: Any) -> Workload:
    """Return the workload that the benchmark uses with `options` as its settings."""
    return cache_of(Path("unused"), **options).workload


def result_of(folder: Path, **options: Any) -> Result:
    """Run the benchmark. By default it only summarizes the cache and measures nothing."""
    return BENCHMARK.run(TimeToLossSettings(cache=folder, **{"no_run": True} | options))


def summary_of(spec: Workload, times: dict[str, Times], find: Any, names: Sequence[str] = ()) -> Summary:
    """Summarize loss curves and step times that are in memory instead of in the cache."""
    return Summary(Cache(Path("unused"), spec), Search(spec, find), times, names)


def loss_after(spec: CurveSpec, steps: int) -> float:
    """Return a loss that falls with the steps, is lowest at the rates 3e-3 and 2e-2, and varies slightly by seed."""
    kind, best = ("muon", 2e-2) if "muon" in spec.name else ("adamw", 3e-3)
    return 1.0 + 4.0 * 0.5 ** (steps / HALVING[kind]) + 0.1 * abs(math.log2(spec.rate / best)) + 0.001 * spec.seed


def make_curve(spec: CurveSpec) -> Curve:
    """Return the loss curve that `loss_after` defines."""
    steps = [*range(0, spec.steps, spec.eval_every), spec.steps]
    losses = [[float(at), loss_after(spec, at)] for at in steps]
    return Curve(spec=spec, losses=losses, proof="p", end="e", sent_bytes=1e6, seconds=1.0, torch=torch.__version__)


def lookup_in(kept: dict[CurveSpec, Curve]) -> Callable[[CurveSpec], Curve | None]:
    """Return a function that looks up a curve in `kept` by its settings."""
    return kept.get


def measured(step_s: dict[str, float], rounds: int = 5) -> NetworkMeasurements:
    """Return synthetic step times whose ratios between contenders are the same in every round."""
    seconds = {name: {number: s * (1 + 0.1 * number) for number in range(rounds)} for name, s in step_s.items()}
    sent = {name: [1e6 * s] * rounds for name, s in step_s.items()}
    return NetworkMeasurements(
        labels={n: n for n in step_s}, seconds=seconds, wire_bytes=sent, said_bytes=sent, rounds=rounds
    )


def run_all(
    spec: Workload, names: Sequence[str], make: Callable[[CurveSpec], Curve] = make_curve
) -> tuple[Callable[[CurveSpec], Curve | None], dict[CurveSpec, Curve]]:
    """Generate every run of the plan. Return a lookup function, and the runs by their settings."""
    kept: dict[CurveSpec, Curve] = {}
    find = lookup_in(kept)
    for _ in range(200):
        if not (missing := Search(spec, find).missing_runs(names)):
            return find, kept
        kept[missing[0]] = make(missing[0])
    raise AssertionError("the plan has no end")


def shifted(curve: Curve, by: float) -> Curve:
    """Return a copy of the curve with `by` added to every loss after step 0."""
    losses = [[step, loss + (by if step else 0.0)] for step, loss in curve.losses]
    return curve.model_copy(update={"losses": losses})


def fill(folder: Path, links: Sequence[str], **options: Any) -> Cache:
    """Cache the curves, timings, bitwise checks and whole runs of all contenders."""
    cache = cache_of(folder, **options)
    spec = cache.workload
    names = list_contenders(spec.winner)
    find, kept = run_all(spec, names)
    for curve in kept.values():
        write_cached(cache.curve_path(curve.spec), curve)
    for link, group in itertools.product(links, GROUPS):
        turns = dict.fromkeys(members_of(group, spec.winner), 3.0) | {"squeezed": 2.0, "none": 1.5, "none again": 1.5}
        turns |= {"plain": 24.0} if "plain" in turns else {}
        if group in groups_on(link, tuple(GROUPS)):
            write_cached(cache.times_path(link, group), measured(turns))
    while todo := cache.search().missing_every30_runs():
        write_cached(cache.curve_path(todo[0]), make_curve(todo[0]))
    for name, whole in itertools.product(names, (False, True)):
        seen = Search(spec, find).reach(name, 0)
        assert seen is not None
        write_cached(cache.shaped_path(seen.curve.spec, whole=whole), seen.curve.model_copy(update={"seconds": 600.0}))
    return cache
