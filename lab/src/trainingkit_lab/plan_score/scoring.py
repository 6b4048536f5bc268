"""Predict the step time and memory of each run in a file, and summarize the errors.

Errors are averaged per source, and overall as the mean of the per-source means. They are compared with two baselines,
the variation between repeated runs and a constant MFU per class of runs, and with corrected predictions.

Correction factors are fitted by ridge regression of log(measured / predicted) on features of a run. Every source has
the same weight, regardless of its number of rows. Validation is leave-one-source-out: each source's rows are predicted
with coefficients fitted on the other sources.

Regret is how much slower the planner's chosen layout is than the best measured one of a sweep. A sweep is a set of
layouts that one source measured with the same model, device count, sequence length, batch size and precision. Repeated
runs are reduced to their median. Regret is reported for the top choice and the best of the top three.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median
from typing import Any

import numpy as np

from trainingkit.core.errors import DataError
from trainingkit.planner.cost import predict
from trainingkit.planner.error_bars import run_kind
from trainingkit.planner.layout import Stack
from trainingkit.planner.memory import GIB, peak_memory
from trainingkit_lab.plan_score.configurations import WeightedConfiguration, list_configurations
from trainingkit_lab.plan_score.results import ExcludedRow, MemoryRow, PredictedRow, Score, by_kind, coverage
from trainingkit_lab.plan_score.rows import Row, read_rows
from trainingkit_lab.plan_score.software import with_stack

RIDGE = 10.0
"""The ridge penalty. A feature seen in this many sources has its coefficient shrunk by half."""

SWEEP_COLUMNS = (
    "source",
    "params_b",
    "layers",
    "hidden",
    "heads",
    "gpu",
    "n_gpus",
    "seq_len",
    "global_batch",
    "precision",
)
MIN_LAYOUTS = 4
"""The minimum number of layouts for a sweep to be scored."""
SWEEP_SOURCES = ("vTrain ground truth (multi-node)", "BigScience BLOOM")

BySource = dict[str, float]


def score_file(path: Path, *, stack: Stack | None = None, show: Callable[[float], None] | None = None) -> Score:
    """Score a file of measured runs. `stack` supplies the software features for rows that leave their cells empty.

    Raises:
        DataError: If the file is invalid or none of its rows can be predicted.
    """
    rows = [with_stack(row, stack) if stack else row for row in read_rows(path)]
    predictions: list[PredictedRow] = []
    memory: list[MemoryRow] = []
    excluded: list[ExcludedRow] = []
    for place, row in enumerate(rows):
        candidates = list_configurations(row)
        measured = row.step_s
        if isinstance(candidates, str):
            if measured or row.text("step_time_s"):
                excluded.append(ExcludedRow(row.name, row.source, candidates))
            continue
        if measured:
            predictions.append(_predict_step_time(row, measured, candidates))
        memory.append(_predict_memory(row, candidates))
        if show is not None:
            show((place + 1) / len(rows))
    if not predictions:
        raise DataError(
            "No row can be predicted.",
            field="FILE",
            found=f"{path}: {len(rows)} rows; " + (excluded[0].why if excluded else "none has a step time"),
            expected="rows with a model, a GPU, degrees, a batch and a step time",
            next_step="Fill in what is missing.",
        )
    return summarize(rows, predictions, memory, excluded)


def _predict_step_time(row: Row, measured_s: float, candidates: Sequence[WeightedConfiguration]) -> PredictedRow:
    """Predict step time as the weighted geometric mean over the plausible configurations, with its range."""
    times = [predict(each.job, each.cluster, each.layout).step_s for each in candidates]
    middle = math.exp(sum(each.weight * math.log(t) for each, t in zip(candidates, times, strict=True)))
    kind = run_kind(candidates[0].job, candidates[0].layout)
    return PredictedRow(row, measured_s, middle, min(times), max(times), regression_features(candidates[0]), kind)


def _predict_memory(row: Row, candidates: Sequence[WeightedConfiguration]) -> MemoryRow:
    """Predict peak memory as a weighted mean. Peaks reported by PyTorch exclude memory outside its allocator."""
    peaks = [peak_memory(each.job, each.cluster, each.layout) for each in candidates]
    from_nvidia_smi = "nvidia-smi" in row.text("notes")
    totals = [m.total if from_nvidia_smi else m.total - m.outside for m in peaks]
    total = sum(each.weight * t for each, t in zip(candidates, totals, strict=True)) / GIB
    on_device = sum(each.weight * m.total for each, m in zip(candidates, peaks, strict=True)) / GIB
    capacity = candidates[0].cluster.gpu.memory_gib
    kind = run_kind(candidates[0].job, candidates[0].layout)
    return MemoryRow(row, row.number("peak_mem_gib"), total, on_device, capacity, row.text("outcome") == "OOM", kind)


def summarize(
    rows: Sequence[Row], predictions: list[PredictedRow], memory: list[MemoryRow], excluded: list[ExcludedRow]
) -> Score:
    """Compute all summary statistics. Requires at least one prediction."""
    pairs = [(p.row, p.measured_s) for p in predictions]
    scored_sweeps = sweeps([(p.row, p.measured_s, p.predicted_s) for p in predictions])
    peaks = [m for m in memory if m.measured_gib]
    factors = by_source(((p.row.source, p.measured_s / p.predicted_s) for p in predictions), median)
    scaled = [(p.row.source, p.predicted_s * factors[p.row.source] / p.measured_s) for p in predictions]
    columns = {
        "stock": by_source((p.row.source, abs(p.error)) for p in predictions),
        "bias": by_source((p.row.source, p.error) for p in predictions),
        "factor": factors,
        "factored": by_source((source, abs(ratio - 1)) for source, ratio in scaled),
        "loso": _leave_one_out_errors(predictions),
        "mem": by_source((m.row.source, abs(m.predicted_gib / (m.measured_gib or 1.0) - 1)) for m in peaks),
        "trivial": by_source(constant_mfu_errors(pairs)),
        "coverage": by_source((p.row.source, float(p.covered)) for p in predictions),
    }
    checks = {
        "mape_stock": _mean(columns["stock"]),
        "mape_factor": _mean(columns["factored"]),
        "mape_loso": _mean(columns["loso"]),
        "mem_mape": _mean(columns["mem"]),
        "coverage": coverage(predictions),
        "coverage_by_source": _mean(columns["coverage"]),
        "mem_coverage": coverage(memory),
        **_verdict_checks(memory),
        "regret_top1": mean_regret(scored_sweeps, "top1"),
        "regret_top3": mean_regret(scored_sweeps, "top3"),
    }
    floor, widest, repeats = noise_floor(pairs)
    timed = len(predictions) + len(excluded)
    facts = {
        "rows": len(rows),
        "with_step_time": timed,
        "usable": len(predictions),
        "excluded_share": len(excluded) / timed,
        "floor": floor,
        "widest_repeat": widest,
        "rows_with_repeats": repeats,
        "trivial": _mean(columns["trivial"]),
        "memory_rows": len(peaks),
        "oom_rows": sum(m.oom for m in memory),
        "sweeps": scored_sweeps,
    }
    sources = [
        {"source": source, "rows": count, **{name: column.get(source) for name, column in columns.items()}}
        for source, count in Counter(p.row.source for p in predictions).items()
    ]
    return Score(checks, sources, excluded, predictions, memory, facts, by_kind(predictions, memory))


def by_source(items: Iterable[tuple[str, float]], average: Callable[[list[float]], float] = mean) -> BySource:
    """Group (publication, value) pairs by publication, and return the average of each group."""
    groups: dict[str, list[float]] = defaultdict(list)
    for source, value in items:
        groups[source].append(value)
    return {source: average(values) for source, values in groups.items()}


def _leave_one_out_errors(predictions: Sequence[PredictedRow]) -> BySource:
    samples = [RegressionSample(p.row.source, math.log(p.measured_s / p.predicted_s), p.traits) for p in predictions]
    shifts = leave_one_out(samples)
    errors = (abs(p.predicted_s * math.exp(s) / p.measured_s - 1) for p, s in zip(predictions, shifts, strict=True))
    return by_source(zip((p.row.source for p in predictions), errors, strict=True))


def _verdict_checks(memory: Sequence[MemoryRow]) -> dict[str, float]:
    """Summarize wrong memory predictions: OOM runs predicted to fit, and successful runs called tight or too large."""
    ran = [m.verdict for m in memory if not m.oom]
    return {
        "oom_called_fit": float(sum(m.fits for m in memory if m.oom)),
        "fit_refused": ran.count("does not fit") / max(1, len(ran)),
        "fit_tight": ran.count("tight") / max(1, len(ran)),
    }


def _mean(values: BySource) -> float:
    """Return the mean over sources, or NaN if there are none."""
    return mean(values.values()) if values else math.nan


@dataclass(frozen=True)
class RegressionSample:
    """One regression sample: the row's source, log(measured / predicted), and its features."""

    source: str
    log_ratio: float
    traits: dict[str, float]


def regression_features(run: WeightedConfiguration) -> dict[str, float]:
    """Return features that may explain systematic errors: GPU family, precision, software and sharding."""
    return {
        "one": 1.0,
        f"gpu {run.cluster.gpu.name[:2]}": 1.0,
        "8 bit": float(run.job.precision == "fp8"),
        "flash": float(run.job.software.flash),
        "fully sharded": float(run.layout.shard == 3),
        "conv": float(run.job.is_conv),
    }


def fit_corrections(samples: Sequence[RegressionSample], ridge: float = RIDGE) -> dict[str, float]:
    """Fit the regression and return the coefficient of each feature."""
    names = sorted({name for sample in samples for name in sample.traits})
    rows_of = Counter(sample.source for sample in samples)
    weights = np.array([1.0 / rows_of[sample.source] for sample in samples])
    matrix = np.array([[sample.traits.get(name, 0.0) for name in names] for sample in samples])
    target = np.array([sample.log_ratio for sample in samples])
    scaled = matrix.T * weights
    solved = np.linalg.solve(scaled @ matrix + ridge * np.eye(len(names)), scaled @ target)
    return dict(zip(names, solved.tolist(), strict=True))


def leave_one_out(samples: Sequence[RegressionSample]) -> list[float]:
    """Return each sample's log correction factor, fitted without the sample's source."""
    sources = {sample.source for sample in samples}
    fitted = {s: fit_corrections(rest) if (rest := [x for x in samples if x.source != s]) else {} for s in sources}
    return [sum(fitted[x.source].get(name, 0.0) * value for name, value in x.traits.items()) for x in samples]


def noise_floor(items: Iterable[tuple[Row, float]]) -> tuple[float, float, int]:
    """Measure the noise among repeated runs.

    Return the error of predicting each configuration's median (averaged per source, then over sources), the largest
    ratio between repeats, and the number of repeated rows.
    """
    groups: dict[tuple[str, ...], list[tuple[Row, float]]] = defaultdict(list)
    for row, seconds in items:
        groups[row.key].append((row, seconds))
    errors: list[tuple[str, float]] = []
    widest, count = 1.0, 0
    for group in groups.values():
        if len(group) > 1:
            times = [seconds for _, seconds in group]
            middle = median(times)
            errors += [(row.source, abs(middle / seconds - 1)) for row, seconds in group]
            widest, count = max(widest, max(times) / min(times)), count + len(group)
    return (_mean(by_source(errors)) if errors else 0.0), widest, count


def run_class(row: Row) -> tuple[str, ...]:
    """Return a run's class: its GPU, precision and activation checkpointing mode."""
    return row.text("gpu"), row.text("precision"), row.text("recompute")


def constant_mfu_errors(items: Sequence[tuple[Row, float]]) -> list[tuple[str, float]]:
    """Return each run's (source, error) under a baseline that fits one constant MFU per `run_class`."""
    work = [(row, seconds, flops) for row, seconds in items if (flops := estimated_flops(row)) is not None]
    rates: dict[tuple[str, ...], list[float]] = defaultdict(list)
    for row, seconds, flops in work:
        rates[run_class(row)].append(flops / seconds)
    middle = {kind: median(class_rates) for kind, class_rates in rates.items()}
    return [(row.source, abs(flops / middle[run_class(row)] / seconds - 1)) for row, seconds, flops in work]


def estimated_flops(row: Row) -> float | None:
    """Estimate the FLOPs per device and step as 6 x active parameters x tokens."""
    params = row.number("params_active_b") or row.number("params_b")
    batch, seq, devices = (row.number(column) for column in ("global_batch", "seq_len", "n_gpus"))
    return 6e9 * params * batch * seq / devices if params and batch and seq and devices else None


def sweeps(items: Sequence[tuple[Row, float, float]]) -> list[dict[str, Any]]:
    """Group (row, measured, predicted) items into layout sweeps, and score the planner's choice of layout in each."""
    groups: dict[tuple[str, ...], dict[tuple[str, ...], list[tuple[float, float]]]] = defaultdict(
        lambda: defaultdict(list)
    )
    for row, measured, predicted in items:
        if row.source.startswith(SWEEP_SOURCES):
            groups[tuple(row.text(column) for column in SWEEP_COLUMNS)][row.key].append((measured, predicted))
    return [_score_sweep(key, layouts) for key, layouts in groups.items() if len(layouts) >= MIN_LAYOUTS]


def _score_sweep(key: tuple[str, ...], layouts: dict[tuple[str, ...], list[tuple[float, float]]]) -> dict[str, Any]:
    pairs = [(median(m for m, _ in repeats), mean(p for _, p in repeats)) for repeats in layouts.values()]
    best = min(measured for measured, _ in pairs)
    ranked = [measured for measured, _ in sorted(pairs, key=lambda pair: pair[1])]
    return {
        "source": key[0],
        "model": f"{key[1]} B, {key[2]} layers, {key[4]} heads, {key[6]} GPUs, batch {key[8]}",
        "layouts": len(pairs),
        "top1": ranked[0] / best - 1,
        "top3": min(ranked[:3]) / best - 1,
    }


def mean_regret(scored: Sequence[dict[str, Any]], regret_key: str) -> float:
    """Average the regret (the chosen layout's slowdown against the best) per publication, then over publications."""
    return _mean(by_source((sweep["source"], sweep[regret_key]) for sweep in scored)) if scored else 0.0
