"""A pytest plugin that balances the workers and runs timing-sensitive tests exclusively.

A target assigns whole files to workers, slowest first, so that they finish together. A test marked `alone` runs
while no other does. With `--for-seconds`, tests that have not started by then are skipped. With `--sample`, as in CI,
only some cases of each test run, and each change of the source chooses others. With both options, the cases that
every sample has are never skipped, and the source also chooses which files come last.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import gc
import math
import random
import re
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from durations import function_id, is_unmarked, read_durations
from ranks.processes import PRELOAD, shared_zygote
from source_digest import source_digest

TARGET_MARKERS = frozenset({"long", "cover", "gpu"})
"""A target that selects one of these markers imports only the test files that mention it."""
SAMPLED_FOLDERS = ("lab/tests/bench/",)
"""For `--sample`, all tests in such a folder count as the cases of one test."""
UNLISTED_CASE_S = 0.1
UNSAMPLED_FOLDERS = ("tests/released/",)
SAMPLE_CUT_SHORT = "the sample has reached its time limit"
_HAS_EXEMPT_CASE = pytest.StashKey[set[str]]()
_FIRST_CASES = pytest.StashKey[dict[str, str]]()
_BEGAN_S = time.monotonic()
_TESTS = Path(__file__).parent
_WAITING, _RUNNING = _TESTS.parent / "conftest.py", Path(__file__)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for the time limit of `make check` and the sample of CI."""
    parser.addoption("--for-seconds", type=float, default=math.inf, help="begin no test after so many seconds")
    parser.addoption("--sample", type=int, default=1, metavar="N", help="run only every Nth case of each test")
    parser.addoption("--source-digest", metavar="DIGEST", help="choose cases as for the source with this digest")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Say how to repeat the sample. A header would be hidden by `-q`."""
    options = session.config.option
    if options.sample > 1 and not hasattr(session.config, "workerinput"):
        print(f"To repeat this sample: SAMPLE={options.sample} DIGEST={options.source_digest}", flush=True)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip tests that would start after the time limit."""
    if time.monotonic() - _BEGAN_S <= item.config.getoption("--for-seconds"):
        return
    if item.config.getoption("--sample") == 1:
        pytest.skip("there was no time left: make test or make test-medium runs it")
    if not _is_exempt(item):
        pytest.skip(SAMPLE_CUT_SHORT)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how much of the sample did not run."""
    if count := sum(SAMPLE_CUT_SHORT in str(report.longrepr) for report in terminalreporter.stats.get("skipped", ())):
        terminalreporter.write_line(f"{count} cases DID NOT RUN, because {SAMPLE_CUT_SHORT}.")


def pytest_configure(config: pytest.Config) -> None:
    """Stop xdist from reordering files by their number of tests, and start each worker's fork server early."""
    config.addinivalue_line("markers", "always: its target never leaves this case out to save time")
    config.option.source_digest = config.option.source_digest or source_digest()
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
    if _is_exempt(item):
        item.config.stash.setdefault(_HAS_EXEMPT_CASE, set()).add(function_id(item))


def _is_exempt(item: pytest.Item) -> bool:
    """Return whether every sample has this case."""
    return is_unmarked(item) or item.nodeid.startswith(UNSAMPLED_FOLDERS) or bool(item.get_closest_marker("always"))


def _sample(config: pytest.Config, items: list[pytest.Item], stride: int) -> list[pytest.Item]:
    """Keep every `stride`th case of each test, from an offset that the source's digest determines.

    Each test keeps at least one case, which may be an exempt one of any target.
    """
    kept = set(filter(_is_exempt, items))
    groups: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if item not in kept:
            group = next(filter(item.nodeid.startswith, SAMPLED_FOLDERS), function_id(item))
            groups[group].append(item)
    has_exempt_case = config.stash.get(_HAS_EXEMPT_CASE, set())
    for group, cases in groups.items():
        offsets = stride if group in has_exempt_case else min(stride, len(cases))
        offset = random.Random(f"{config.option.source_digest} {group}").randrange(offsets)
        kept.update(cases[offset::stride])
    return [item for item in items if item in kept]


@pytest.hookimpl(trylast=True)  # after the selection by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Take the sample, and schedule the slowest files first. A single process keeps the given order."""
    if (stride := config.getoption("--sample")) > 1:
        kept = _sample(config, items, stride)
        config.hook.pytest_deselected(items=list(set(items) - set(kept)))
        items[:] = kept
    if not hasattr(config, "workerinput"):
        return
    if stride > 1 and config.getoption("--for-seconds") < math.inf:
        # Files with exempt cases come first, so that those do not add to the limit.
        exempt = {item.path for item in items if _is_exempt(item)}
        seed = config.option.source_digest
        items.sort(key=lambda item: (item.path not in exempt, random.Random(f"{seed} {item.location[0]}").random()))
        return
    durations = read_durations(config.rootpath)
    file_seconds: defaultdict[Path, float] = defaultdict(float)
    for item in items:
        file_seconds[item.path] += durations.get(function_id(item), UNLISTED_CASE_S)
    items.sort(key=lambda item: -file_seconds[item.path])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Run one test with its fixtures. Time spent waiting does not count toward its timeout."""
    if not item.path.is_relative_to(_TESTS):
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
