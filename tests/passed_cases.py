"""A pytest plugin that lets a target continue: `--passed=FOLDER` records each case that passes, and skips it later.

A record holds for one digest of the package's source, one set of installed packages and one version of the test's file.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.metadata
import sys
from pathlib import Path

import pytest

from source_digest import source_digest

UNRECORDED_FOLDERS = ("tests/project/",)
"""Their tests check the manual and the build files, which no digest covers."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option."""
    parser.addoption("--passed", metavar="FOLDER", help="record passed cases there, and skip those of this source")


def pytest_configure(config: pytest.Config) -> None:
    """Open the record of this source and environment."""
    if config.option.passed:
        path = Path(config.option.passed, source_digest(), f"{_environment_digest()}.txt")
        config.pluginmanager.register(PassedCases(config, path.absolute()))


class PassedCases:
    """Appends a line for each case as soon as it has passed, so that a killed session loses nothing."""

    def __init__(self, config: pytest.Config, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._config = config
        self._path = path
        self._earlier = set(path.read_text(encoding="utf-8").splitlines())
        self._unsuccessful: set[str] = set()
        self._reason = f"passed earlier on the source {source_digest()}"

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        """Skip a recorded case. Deselecting it would fail a target that has nothing left to run."""
        line = f"{_file_digest(item.path)} {item.nodeid}"
        if line in self._earlier:
            item.add_marker(pytest.mark.skip(reason=self._reason))
            item.user_properties.append(("passed_earlier", True))  # `--require-gpu` accepts this skip.
        elif not item.nodeid.startswith(UNRECORDED_FOLDERS):
            item.user_properties.append(("record", line))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a case whose setup, call and teardown have passed. With several workers, only the controller does."""
        if not report.passed or hasattr(report, "wasxfail"):
            self._unsuccessful.add(report.nodeid)
        has_passed = report.when == "teardown" and report.nodeid not in self._unsuccessful
        line = dict(report.user_properties).get("record")
        if has_passed and line and not hasattr(self._config, "workerinput") and not self._config.option.setuponly:
            with self._path.open("a", encoding="utf-8") as file:
                file.write(f"{line}\n")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Tell the recorded cases from those that were skipped for another reason."""
        count = sum(self._reason in str(report.longrepr) for report in terminalreporter.stats.get("skipped", ()))
        terminalreporter.write_line(f"{count} skipped cases have {self._reason}. To repeat them, delete {self._path}")


@functools.cache
def _file_digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()[:12]


def _environment_digest() -> str:
    packages = sorted({f"{package.name} {package.version}" for package in importlib.metadata.distributions()})
    return hashlib.sha256(repr((sys.version, packages)).encode()).hexdigest()[:12]
