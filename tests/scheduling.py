"""A pytest plugin that balances the workers and runs timing-sensitive tests exclusively.

A target assigns whole files to workers, slowest first, so that they finish together. A test marked `alone` runs
while no other does. With `--for-seconds`, as in `make check`, tests that have not started by then are skipped.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import gc
import math
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from durations import function_id, read_durations
from ranks.processes import PRELOAD, shared_zygote

TARGET_MARKERS = frozenset({"long", "cover", "gpu"})
"""A target that selects one of these markers imports only the test files that mention it."""
UNLISTED_CASE_S = 0.1
_FIRST_CASES = pytest.StashKey[dict[str, str]]()
_BEGAN_S = time.monotonic()
_ROOT = Path(__file__).parents[1]
_WAITING, _RUNNING = _ROOT / "conftest.py", Path(__file__)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option for the time limit of `make check`."""
    parser.addoption("--for-seconds", type=float, default=math.inf, help="begin no test after so many seconds")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that would start after the time limit."""
    if time.monotonic() - _BEGAN_S > item.config.getoption("--for-seconds"):
        pytest.skip("there was no time left: make test or make test-ci runs it")


def pytest_configure(config: pytest.Config) -> None:
    """Stop xdist from reordering files by their number of tests, and start each worker's fork server early."""
    if hasattr(config.option, "loadscopereorder"):
        config.option.loadscopereorder = False
    if hasattr(config, "workerinput") and config.option.markexpr != "hub":
        shared_zygote(PRELOAD)  # it imports while tests are collected


@pytest.hookimpl(tryfirst=True)
def pytest_collection() -> None:
    """Pause the garbage collector while everything is imported. `leave_out_imports` enables it again."""
    gc.disable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip a test file that does not mention the marker that the session requires."""
    required = re.fullmatch(r"(\w+)(?: and not (?:\w+|\([^()]*\)))?", config.option.markexpr)
    if required and required[1] in TARGET_MARKERS and collection_path.match("test_*.py"):
        return required[1] not in _mentioned_markers(collection_path) or None
    return None


@functools.cache
def _mentioned_markers(path: Path) -> frozenset[str]:
    text = path.read_text(encoding="utf-8")
    return frozenset(name for name in TARGET_MARKERS if f"mark.{name}" in text)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark all cases of a `long_variants` test as `long`, except the first one that has no other target."""
    markers = {marker.name for marker in item.iter_markers()}
    if hidden := (markers & TARGET_MARKERS) - _mentioned_markers(item.path):
        raise pytest.UsageError(f"No target would run {item.nodeid}. Write pytest.mark.{min(hidden)} in its own file.")
    if "long_variants" in markers and not markers & {"slow", "gpu", "cover", "long"}:
        first_cases = item.config.stash.setdefault(_FIRST_CASES, {})
        if first_cases.setdefault(function_id(item), item.nodeid) != item.nodeid:
            item.add_marker("long")


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Schedule the slowest files first. A single process keeps the given order."""
    if not hasattr(config, "workerinput"):
        return
    durations = read_durations(config.rootpath)
    file_seconds: defaultdict[Path, float] = defaultdict(float)
    for item in items:
        file_seconds[item.path] += durations.get(function_id(item), UNLISTED_CASE_S)
    items.sort(key=lambda item: -file_seconds[item.path])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Run one test with its fixtures. Time spent waiting does not count toward its timeout."""
    if not item.path.is_relative_to(_ROOT):
        # A test has started this pytest, and holds the lock. Queuing behind an `alone` test would deadlock.
        return (yield)
    with _exclusive_test_lock() if item.get_closest_marker("alone") else _shared_test_lock():
        return (yield)


@contextlib.contextmanager
def _shared_test_lock() -> Iterator[None]:
    """Run alongside other tests, but let a waiting `alone` test go first."""
    with _hold_file_lock(_WAITING, fcntl.LOCK_SH):  # behind a test that waits to be alone
        pass
    with _hold_file_lock(_RUNNING, fcntl.LOCK_SH):
        yield


@contextlib.contextmanager
def _exclusive_test_lock() -> Iterator[None]:
    """Block new tests from starting, and wait for the running ones to finish."""
    with _hold_file_lock(_WAITING, fcntl.LOCK_EX), _hold_file_lock(_RUNNING, fcntl.LOCK_EX):
        yield


@contextlib.contextmanager
def _hold_file_lock(path: Path, kind: int) -> Iterator[None]:
    with open(path, "rb") as handle:
        fcntl.flock(handle, kind)
        yield
