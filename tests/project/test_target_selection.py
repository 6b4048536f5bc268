"""A tier runs exactly its written cases, and `.ci/run` reports the failure of any target."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ranks.cli import run_cli
from source_digest import source_digest

ROOT = Path(__file__).parents[2]
FAKE_MAKE = '#!/bin/sh\necho "made $1"\n[ "$1" != "$FAILING" ]\n'
PROGRAMS = ("make", "chromium", "chromedriver", "ip", "tc", "nft", "g++", "mount", "miniupnpd", "tinyproxy", "weed")


def collect(folder, expression, *options):
    words = ["-p", "scheduling", "--collect-only", "-q", "-m", expression, *options]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return run_cli(words, cwd=folder, command=(sys.executable, "-m", "pytest"), env=environment)


def test_files_without_the_required_marker_are_not_imported(tmp_path):
    (tmp_path / "test_marked.py").write_text("import pytest\n@pytest.mark.cover\ndef test_case(): pass\n")
    (tmp_path / "test_other.py").write_text("raise RuntimeError('was imported')\n")
    selected = collect(tmp_path, "cover and not (slow or gpu)")
    assert selected.code == 0 and "test_marked.py::test_case" in selected.stdout
    assert "was imported" in collect(tmp_path, "cover and not slow or alone").stdout


def test_marker_from_another_file_is_refused(tmp_path):
    (tmp_path / "shared_marks.py").write_text("import pytest\nrare = pytest.mark.cover\n")
    (tmp_path / "test_marked.py").write_text("from shared_marks import rare\n@rare\ndef test_case(): pass\n")
    done = collect(tmp_path, "not cover")
    assert done.code != 0 and "No target would run test_marked.py::test_case" in done.stderr


MARKED_TESTS = """\
import pytest
def test_quick(): pass
def test_timed(): pass
@pytest.mark.long
def test_single(): pass
@pytest.mark.long
@pytest.mark.parametrize("case", [pytest.param(0, marks=pytest.mark.slow), 1, 2])
def test_grid(case): pass
@pytest.mark.long_variants
@pytest.mark.parametrize("case", range(3))
def test_variants(case): pass
"""


def collect_tier(folder, tier, *entries):
    (folder / "tests").mkdir(exist_ok=True)
    (folder / "tests/test_feature.py").write_text(MARKED_TESTS)
    (folder / "tests/durations.txt").write_text("tests/test_feature.py\n test_timed 2.0\n")
    (folder / "tests/ci.txt").write_text("".join(f"# A reason\ntests/{entry}\n\n" for entry in entries))
    return collect(folder, "", "-p", "tiers", "--tier", tier)


@pytest.mark.parametrize(
    ("tier", "entries", "expected"),
    [
        ("quick", ["test_feature.py"], "quick variants[0]"),
        ("ci", [], "timed"),
        ("ci", ["test_feature.py::test_variants[2]"], "timed variants[2]"),
        (
            "ci",
            ["test_feature.py::test_grid", "test_feature.py::test_variants[2]"],
            "timed grid[1] grid[2] variants[2]",
        ),
        ("ci", ["test_feature.py"], "timed single grid[1] grid[2] variants[1] variants[2]"),
    ],
)
def test_tier_has_exactly_the_written_cases(tmp_path, tier, entries, expected):
    listed = collect_tier(tmp_path, tier, *entries).stdout
    assert re.findall(r"::test_(\S+)", listed) == expected.split()


@pytest.mark.parametrize("entry", ["test_feature.py::test_renamed", "test_feature.py::test_grid[3]", "test_gone.py"])
def test_list_that_names_a_missing_case_fails(tmp_path, entry):
    done = collect_tier(tmp_path, "ci", entry)
    assert done.code != 0 and entry in done.stderr


def test_digest_depends_on_the_source_but_not_on_its_place_or_bytecode(tmp_path):
    for clone, text in (("first", "x = 1"), ("second", "x = 1"), ("edited", "x = 2")):
        (tmp_path / clone / "src/__pycache__").mkdir(parents=True)
        (tmp_path / clone / "src/__pycache__/module.pyc").write_text(clone)
        (tmp_path / clone / "src/module.py").write_text(text)
    assert source_digest(tmp_path / "first") == source_digest(tmp_path / "second") != source_digest(tmp_path / "edited")


@pytest.mark.parametrize("failing", ["", "test", "test-ci"])
def test_ci_fails_if_any_target_fails(tmp_path, failing):
    for name in PROGRAMS:
        (tmp_path / name).write_text(FAKE_MAKE)
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILING": failing}
    done = subprocess.run([ROOT / ".ci/run"], env=environment, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(failing)
    assert f"made {failing or 'test-ci'}\n" in done.stdout
