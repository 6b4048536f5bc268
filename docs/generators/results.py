"""Render the files in benchmarks/results for the benchmark pages. Arguments are file names without `.json`."""

from __future__ import annotations

from pathlib import Path
from statistics import fmean
from typing import Any

from generators.tables import table
from trainingkit_lab.bench.render import pictures, render_markdown
from trainingkit_lab.bench.result import Result, read
from trainingkit_lab.bench.suite.papers import STEP_SHARES
from trainingkit_lab.bench.suite.papers.workloads import WORKLOADS
from trainingkit_lab.bench.suite.scale.summary import summarize_runs

RESULTS = Path(__file__).resolve().parents[2] / "benchmarks" / "results"


def load(name: str) -> Result:
    """Read a stored result."""
    return read(RESULTS / f"{name}.json")


def load_scale(name: str) -> Result:
    """Read a result of `bench scale`, and charge its runs the extra steps of today's table."""
    return summarize_runs(load(name).facts["runs"])


def find_row(result: Result, **values: object) -> dict[str, Any]:
    """Return the first row that has these values."""
    return next(row for row in result.rows if values.items() <= row.items())


def site_files() -> dict[str, str]:
    """Return a page with the full tables of each stored result, and its plots, by their paths in the site."""
    files = {}
    for path in sorted(RESULTS.glob("*.json")):
        result = read(path)
        title, _, tables = render_markdown(path.stem, [result], shows_goals=False).split("\n\n", 2)
        for name, content in {"README.md": f"{title}\n\n{tables}", **pictures([result])}.items():
            files[f"results/{path.stem}/{name}"] = content
    return files


def describe_steps_saved(step_share: float | None) -> str:
    """Format the share of the steps that a row of `bench papers` saves. Its shortest run gives only a bound."""
    if step_share is None:
        return "none"
    saved = f"{1 - step_share:.0%}"
    return f"at least {saved}" if step_share == STEP_SHARES[-1] else saved


def published_recipes() -> str:
    """Tabulate the mean errors of `bench papers`, and the share of the steps that TrainingKit saves."""
    rows = []
    for row in load("papers").rows:
        form = "{:.3f}" if WORKLOADS[row["workload"]].seq_len else "{:.1f}%"
        plain, ours = (form.format(fmean(row[key])) for key in ("plain", "ours_x1"))
        saved = describe_steps_saved(row["step_share"])
        rows.append((row["workload"], f"{row['steps']:,}", row["plain_rate"], plain, ours, saved))
    return table(("Model", "Steps", "Tuned rate", "Plain loop", "TrainingKit", "Steps saved"), rows)


def mixtures_against_dense() -> str:
    """Tabulate the losses of `bench papers --part experts`, by seed."""
    rows = []
    for row in load("papers-experts").rows:
        keys = ("plain_dense", "plain", "dense", "loss")
        losses = [", ".join(f"{loss:.3f}" for loss in row[key]) for key in keys]
        rows.append((row["workload"], *losses, f"{min(row['least_load']):.2f}"))
    columns = ("Plain loop, dense", "Plain loop, mixture", "One process, dense", "Four ranks, mixture")
    return table(("Model", *columns, "Idlest expert's share"), rows)
