"""A pytest plugin that selects the cases of a tier. The selection depends only on files in the repository.

    --tier quick   `make test`: the unmarked tests, apart from those in `durations.txt`
    --tier ci      `make test-ci`: the other unmarked tests, and the marked cases that `ci.txt` lists

Without the option, pytest runs every case, as `make test-all` does.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from durations import function_id, read_durations

CI_LIST = Path("tests/ci.txt")
MARKERS = ("slow", "gpu", "cover", "long")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option."""
    parser.addoption("--tier", choices=("quick", "ci"), help="run only the cases of make test, or of make test-ci")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line("markers", "always: make test runs this unmarked test, however long it takes")


@pytest.hookimpl(tryfirst=True)  # before the selection by markers
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the cases of other tiers."""
    tier = config.getoption("--tier")
    if tier is None:
        return
    unmarked = [item for item in items if not any(map(item.get_closest_marker, MARKERS))]
    quick = _select_quick(config, unmarked)
    selected = quick if tier == "quick" else (set(unmarked) | _select_listed(config, items)) - quick
    config.hook.pytest_deselected(items=[item for item in items if item not in selected])
    items[:] = [item for item in items if item in selected]


def _select_quick(config: pytest.Config, unmarked: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Leave out the tests with a duration, and those that share a fixture with one, which they would set up instead."""
    durations = read_durations(config.rootpath)
    candidates = [item for item in unmarked if not item.get_closest_marker("always")]
    timed = {item for item in candidates if function_id(item) in durations}
    fixtures = {fixture for item in timed for fixture in _shared_fixtures(item)}
    return set(unmarked) - timed - {item for item in candidates if fixtures & _shared_fixtures(item)}


def _shared_fixtures(item: pytest.Item) -> set[tuple[Path, str]]:
    """Return the fixtures that a test shares with others of its file, except the one that all tests have."""
    definitions = item._fixtureinfo.name2fixturedefs
    names = {name for name, overrides in definitions.items() if overrides[-1].scope in ("class", "module")}
    return {(item.path, name) for name in names - {"_freeze_gc"}}


def _select_listed(config: pytest.Config, items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return the cases that the list names. A file or a test stands for all of its cases that are not `slow`."""
    lines = (config.rootpath / CI_LIST).read_text(encoding="utf-8").splitlines()
    entries = {line for line in lines if line and not line.startswith("#")}
    selected = set()
    unused = set(entries)
    for item in items:
        names = {item.nodeid}
        if not item.get_closest_marker("slow"):
            names |= {function_id(item), _file_of(item.nodeid)}
        if names & entries:
            selected.add(item)
            unused -= names
    # A renamed test would otherwise leave CI unnoticed. A session may have collected only some of the files.
    collected = {_file_of(item.nodeid) for item in items}
    for entry in sorted(unused):
        if _file_of(entry) in collected or not (config.rootpath / _file_of(entry)).exists():
            raise pytest.UsageError(f"{CI_LIST} names no existing case: {entry}")
    return selected


def _file_of(node_id: str) -> str:
    return node_id.partition("::")[0]
