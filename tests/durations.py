"""The recorded durations of the tests that are not quick, and the command that records them.

`make test` leaves the tests in `durations.txt` to `make test-ci` (see `tiers.py`). An unlisted test counts as quick.
`make durations` updates that file from the JUnit files of the latest runs.

An update never lowers a duration. The first test that needs a kernel or an import pays for it, so a test may be quick
only behind another one. To start afresh, delete the file.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from xml.etree import ElementTree

import pytest

TABLE = Path("tests/durations.txt")
HEADER = "# Seconds per case of the tests that are not quick. `make durations` writes this file."
UNMARKED_REPORTS = ("test.xml", "test-unmarked.xml")
MARKED_REPORTS = ("test-long.xml", "test-gpu.xml")
MAX_QUICK_CASE_S = 0.5
QUICK_BUDGET_S = 330.0
"""The sum of the quick tests' durations. Three workers share it, after collection and beside the type checker."""
MIN_MARKED_CASE_S = 15.0
"""Tests of the other targets are listed only so that the slowest files start first."""


def function_id(item: pytest.Item) -> str:
    """Return the node ID of a case without its parameters."""
    return item.nodeid.partition("[")[0]


@functools.cache
def read_durations(root: Path) -> Mapping[str, float]:
    """Return the recorded seconds per case, by `function_id`."""
    if not (root / TABLE).exists():
        return {}
    durations = {}
    file = ""
    for line in (root / TABLE).read_text(encoding="utf-8").splitlines():
        if line.startswith(" "):
            name, seconds = line.split()
            durations[f"{file}::{name}"] = float(seconds)
        else:
            file = line
    return durations


def read_reports(paths: Iterable[Path]) -> dict[str, list[float]]:
    """Return the seconds of each case that ran, by `function_id`."""
    seconds = defaultdict(list)
    for path in filter(Path.exists, paths):
        for case in ElementTree.parse(path).iter("testcase"):
            if case.find("skipped") is not None or not case.get("classname"):
                continue
            parts = case.attrib["classname"].split(".")
            file = "/".join(part for part in parts if not part.startswith("Test")) + ".py"
            classes = [part for part in parts if part.startswith("Test")]
            name = case.attrib["name"].partition("[")[0]
            seconds["::".join([file, *classes, name])].append(float(case.attrib["time"]))
    return seconds


def update(root: Path, reports: Path, budget_s: float) -> str:
    """List the tests that are too slow or beyond the budget, drop deleted ones, and return a summary."""
    unmarked = read_reports(reports / name for name in UNMARKED_REPORTS)
    if not unmarked:
        raise SystemExit(f"{reports} has no durations. Run: make test test-ci")
    durations = dict(read_durations(root))
    quick: list[float] = []
    for test in sorted(unmarked, key=lambda test: statistics.fmean(unmarked[test])):
        cases = unmarked[test]
        mean_s = statistics.fmean(cases)
        if test in durations or mean_s > MAX_QUICK_CASE_S or sum(quick) + sum(cases) > budget_s:
            durations[test] = max(mean_s, durations.get(test, 0.0))
        else:
            quick += cases
    for test, cases in read_reports(reports / name for name in MARKED_REPORTS).items():
        if test not in unmarked and statistics.fmean(cases) >= MIN_MARKED_CASE_S:
            durations.setdefault(test, statistics.fmean(cases))
    _write_durations(root, durations)
    return f"Wrote {TABLE}. The other {len(quick)} cases took {sum(quick):.0f} s."


def _write_durations(root: Path, durations: Mapping[str, float]) -> None:
    lines = [HEADER]
    for file, tests in itertools.groupby(sorted(durations), key=lambda test: test.partition("::")[0]):
        source = (root / file).read_text(encoding="utf-8") if (root / file).exists() else ""
        existing = [test for test in tests if f"def {test.rpartition('::')[2]}(" in source]
        if existing:
            lines.append(file)
            lines += [f" {test.partition('::')[2]} {durations[test]:.1f}" for test in existing]
    (root / TABLE).write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=f"Update {TABLE}.")
    parser.add_argument("reports", type=Path, help="the folder of the JUnit files")
    parser.add_argument("--budget", type=float, default=QUICK_BUDGET_S, help="seconds for all quick tests together")
    arguments = parser.parse_args()
    print(update(Path.cwd(), arguments.reports, arguments.budget))
