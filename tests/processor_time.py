"""`pytest --processor-time` lists the most expensive files and tests by CPU time.

Unlike wall time, this hardly depends on load. It is the user and system time of the test's process and all its
descendants, read before and after each phase of a test.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

NAME = "processor_s"
SHOWN = 30
_TICK = os.sysconf("SC_CLK_TCK")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that enables CPU time reporting."""
    parser.addoption("--processor-time", action="store_true", help="list what takes most time of the processor")


def spent_s() -> float:
    """Return the CPU seconds used by this process and its running and reaped descendants."""
    ticks, left = 0, [os.getpid()]
    while left:
        folder = Path("/proc") / str(left.pop())
        try:
            ticks += sum(map(int, (folder / "stat").read_text().rpartition(")")[2].split()[11:15]))
            for children in folder.glob("task/*/children"):
                left += map(int, children.read_text().split())
        except FileNotFoundError, ProcessLookupError:  # it ended just now
            continue
    return ticks / _TICK


class CpuTimeReporter:
    """Records the CPU time of each test phase, and sums it over pytest's workers."""

    def __init__(self) -> None:
        self.by_test: Counter[str] = Counter()
        self.before_s = spent_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
        """Attach the CPU time of the finished phase to its report."""
        report: Any = yield
        now_s = spent_s()
        report.user_properties = [*report.user_properties, (f"{NAME} {call.when}", now_s - self.before_s)]
        self.before_s = now_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add a phase's CPU time to its test's total. This also runs on the xdist controller."""
        self.by_test[report.nodeid] += dict(report.user_properties).get(f"{NAME} {report.when}", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the files and tests that used the most CPU time."""
        files: Counter[str] = Counter()
        for test, seconds in self.by_test.items():
            files[test.partition("::")[0]] += seconds
        terminalreporter.section(f"{sum(files.values()):.0f} s of processor time")
        for found in (files, self.by_test):
            for name, seconds in found.most_common(SHOWN):
                terminalreporter.write_line(f"{seconds:7.1f} s  {name}")
            terminalreporter.write_line("")


def pytest_configure(config: pytest.Config) -> None:
    """Enable CPU time reporting if it was requested."""
    if config.getoption("--processor-time"):
        config.pluginmanager.register(CpuTimeReporter(), "processor time")
