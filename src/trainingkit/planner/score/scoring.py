"""Predict the step time and memory of each run in a file."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path

from trainingkit.core.errors import DataError
from trainingkit.planner.cost import predict
from trainingkit.planner.error_bars import kind_of
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.score.calibrate import features
from trainingkit.planner.score.features import with_stack
from trainingkit.planner.score.missing import WeightedConfiguration, list_configurations
from trainingkit.planner.score.outcome import ExcludedRow, MemoryRow, PredictedRow, Score
from trainingkit.planner.score.rows import Row, read_rows
from trainingkit.planner.score.summary import summarise
from trainingkit.planner.stack import Stack

GIB = 2.0**30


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
        ways = list_configurations(row)
        measured = row.step_s
        if isinstance(ways, str):
            if measured or row.text("step_time_s"):
                excluded.append(ExcludedRow(row.name, row.source, ways))
            continue
        if measured:
            predictions.append(_predict(row, measured, ways))
        memory.append(_memory(row, ways))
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
    return summarise(rows, predictions, memory, excluded)


def _predict(row: Row, measured_s: float, ways: Sequence[WeightedConfiguration]) -> PredictedRow:
    """Predict step time as the weighted geometric mean over the plausible configurations, with its range."""
    times = [predict(way.job, way.cluster, way.layout).step_s for way in ways]
    middle = math.exp(sum(way.weight * math.log(t) for way, t in zip(ways, times, strict=True)))
    kind = kind_of(ways[0].job, ways[0].layout)
    return PredictedRow(row, measured_s, middle, min(times), max(times), features(row, ways[0]), kind)


def _memory(row: Row, ways: Sequence[WeightedConfiguration]) -> MemoryRow:
    """Predict peak memory as a weighted mean. Peaks reported by PyTorch exclude memory outside its allocator."""
    found = [peak_memory(way.job, way.cluster, way.layout) for way in ways]
    seen = "nvidia-smi" in row.text("notes")
    totals = [m.total if seen else m.total - m.outside for m in found]
    total = sum(way.weight * t for way, t in zip(ways, totals, strict=True)) / GIB
    on_device = sum(way.weight * m.total for way, m in zip(ways, found, strict=True)) / GIB
    capacity = ways[0].cluster.gpu.memory_gib
    kind = kind_of(ways[0].job, ways[0].layout)
    return MemoryRow(row, row.number("peak_mem_gib"), total, on_device, capacity, row.text("outcome") == "OOM", kind)
