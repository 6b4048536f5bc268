"""Generate the table of extra steps that "auto" uses, from the stored results of `bench streaming`.

    python -m trainingkit_lab.extra_steps benchmarks/results

A row combines the tasks that were trained with one level and number of replicas.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from trainingkit.sync.auto import measured_steps
from trainingkit.sync.auto.levels import MIN_REPLICAS_FOR_SCALING, Level
from trainingkit.sync.auto.measured_steps import MeasuredSteps
from trainingkit.sync.every import Stream, parse_every
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.streaming.settings import (
    FINETUNING_TASKS,
    MUON,
    RIVALS,
    SHUFFLED_TASKS,
    SPLIT_TASKS,
)

RESULT_FILES = ("streaming.json", "streaming-hosts.json")
TABLE_FILE = Path(measured_steps.__file__)
TABLE_START = "MEASURED_STEPS = (\n"
Row = Mapping[str, Any]


class Case(NamedTuple):
    """The first fields of `MeasuredSteps`."""

    replicas: int
    delay: int
    bits: float
    reply_bits: float


def group_runs(folder: Path, *, uses_muon: bool = False) -> dict[Case, list[Row]]:
    """Return the stored rows that count for each case, one per task."""
    groups = defaultdict[Case, list[Row]](list)
    for name in RESULT_FILES:
        for row in read(folder / name).rows:
            if (row["task"] == MUON) == uses_muon and (case := _find_case(row)) is not None:
                groups[case].append(row)
    return dict(sorted(groups.items()))


def build_table(folder: Path) -> list[MeasuredSteps]:
    """Return the table for the results in this folder."""
    table = []
    with_muon = group_runs(folder, uses_muon=True)
    for case, rows in group_runs(folder).items():
        from_scratch = [row for row in rows if row["task"] not in FINETUNING_TASKS]
        finetuning = [row for row in rows if row["task"] in FINETUNING_TASKS]
        table.append(
            MeasuredSteps(
                *case,
                tasks=len(rows),
                seeds=min(row["seeds"] for row in rows),
                median=_find_extra_steps(rows),
                from_scratch=_find_extra_steps(from_scratch) if from_scratch else None,
                finetuning=_find_extra_steps(finetuning) if finetuning else None,
                muon=_find_extra_steps(with_muon[case]) if case in with_muon else None,
            )
        )
    return table


def format_module(table: Sequence[MeasuredSteps]) -> str:
    """Return the source of `sync.auto.measured_steps` with this table."""
    head, _, _ = TABLE_FILE.read_text(encoding="utf-8").partition(TABLE_START)
    lines = [f"    MeasuredSteps{tuple(row)},\n" for row in table]
    return f"{head}{TABLE_START}{''.join(lines)})\n"


def _find_case(row: Row) -> Case | None:
    """Return the case of a stored row, or None if it says nothing about the levels of "auto"."""
    task = row["task"]
    replicas = row["hosts"]
    if row["method"] in RIVALS or row["worth"] is None or task in SPLIT_TASKS:
        return None
    # Levels on two replicas are compared with each other, so all must have the same tasks.
    if replicas == 2 and task not in (*SHUFFLED_TASKS, MUON):
        return None
    spec = parse_every(row["method"])
    level = Level.from_local_steps(spec)
    has_usual_rates = isinstance(spec.every, Stream) and spec.every.correct_lr
    if not (has_usual_rates and level.keep and level.scale_mean == (replicas >= MIN_REPLICAS_FOR_SCALING)):
        return None
    bits = level.bits_per_step
    return Case(replicas, level.tau, round(bits, 4), round(bits * level.reply_size, 4))


def _find_extra_steps(rows: Sequence[Row]) -> float:
    return round(1.0 / median(row["worth"] for row in rows) - 1.0, 3)


def main() -> None:
    """Rewrite the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, help="the folder of the stored results")
    TABLE_FILE.write_text(format_module(build_table(parser.parse_args().results)), encoding="utf-8")


if __name__ == "__main__":
    main()
