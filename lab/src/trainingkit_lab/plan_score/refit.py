"""Regenerate the residuals behind the error bars, after a change to the cost model or to the published runs.

python -m trainingkit_lab.plan_score.refit benchmarks/data/published_runs.csv benchmarks/data/unseen_runs.csv
"""

from __future__ import annotations

import argparse
import csv
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from trainingkit.planner.error_bars import RESIDUALS_FILE, Residuals
from trainingkit_lab.plan_score.results import Score
from trainingkit_lab.plan_score.scoring import score_file


def group_residuals(score: Score, *, tuned: bool) -> list[Residuals]:
    """Group prediction errors by quantity, run kind and source. `tuned` marks runs used to fit the cost model."""
    ratios: dict[tuple[str, str, str], list[float]] = defaultdict(list)
    for run in score.predictions:
        ratios["time", run.kind, run.row.source].append(run.measured_s / run.predicted_s)
    for peak in score.memory:
        if peak.measured_gib:
            ratios["memory", peak.kind, peak.row.source].append(peak.measured_gib / peak.predicted_gib)
    return [Residuals(*key, tuned, tuple(values)) for key, values in sorted(ratios.items())]


def write_residuals(groups: Iterable[Residuals], path: Path) -> None:
    """Write residuals in the format that `error_bars.stored_residuals` reads."""
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, Residuals._fields, lineterminator="\n")
        writer.writeheader()
        for group in groups:
            writer.writerow({**group._asdict(), "ratios": " ".join(f"{ratio:.3f}" for ratio in group.ratios)})


def main() -> None:
    """Score the two CSV files named on the command line, and overwrite the packaged prediction errors."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tuned", type=Path, help="the runs on which the constants were set")
    parser.add_argument("unseen", type=Path, help="runs from other sources")
    files = parser.parse_args()
    tuned, unseen = score_file(files.tuned), score_file(files.unseen)
    write_residuals(group_residuals(tuned, tuned=True) + group_residuals(unseen, tuned=False), RESIDUALS_FILE)


if __name__ == "__main__":
    main()
