"""Recorded durations divide the tests between two targets, and a record of passed cases lets a target continue."""

import re
import sys

import pytest

import durations
from ranks.cli import run_cli

TIMED_TESTS = """\
import pytest
@pytest.fixture(scope="module")
def run(): pass
def test_quick(): pass
def test_new(): pass
def test_beyond_budget(): pass
def test_first_user(run): pass
def test_second_user(run): pass
@pytest.mark.always
def test_entry(): pass
class TestGroup:
    @pytest.mark.parametrize("case", ["a.b", "c"])
    def test_grid(self, case): pass
"""
RESUMED_TESTS = """\
import os, pathlib, pytest
@pytest.fixture
def leaks():
    yield
    assert pathlib.Path("fixed").exists()
def test_passes(): pass
def test_fails(): assert pathlib.Path("fixed").exists()
def test_fails_in_teardown(leaks): pass
def test_skips(): pathlib.Path("fixed").exists() or pytest.skip()
def test_crashes(): pathlib.Path("fixed").exists() or os._exit(1)
"""


def run_pytest(folder, *options):
    """Return the exit code and the names of the tests that passed."""
    words = ["-p", "tiers", "-p", "scheduling", "-p", "passed_cases", "-rp", *options]
    words.append("--basetemp=temporary")  # pytest would otherwise delete the files of earlier runs, which takes long.
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = run_cli(words, cwd=folder, command=(sys.executable, "-m", "pytest"), env=environment)
    return done.code, set(re.findall(r"PASSED \S+::test_(\w+)", done.stdout))


def update_durations(folder, **seconds):
    """Set the times in a real report, and run the command."""
    report = folder / "test.xml"
    pattern = r'(name="test_(\w+)[^"]*") time="[^"]*"'
    report.write_text(re.sub(pattern, lambda case: f'{case[1]} time="{seconds.get(case[2], 0)}"', report.read_text()))
    done = run_cli([durations.__file__, ".", "--budget=0.6"], cwd=folder, command=[sys.executable])
    assert done.code == 0, done.stderr
    return (folder / durations.TABLE).read_text()


def test_durations_divide_all_tests_between_two_tiers(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/ci.txt").touch()
    (tmp_path / "tests/test_timed.py").write_text(TIMED_TESTS)
    run_pytest(tmp_path, "--junitxml=test.xml", "-k", "not test_new")
    table = update_durations(tmp_path, quick=0.3, beyond_budget=0.4, first_user=2, entry=9, grid=1)

    assert run_pytest(tmp_path, "--tier", "quick") == (0, {"quick", "new", "entry"})
    assert run_pytest(tmp_path, "--tier", "ci") == (0, {"beyond_budget", "first_user", "second_user", "grid"})

    (tmp_path / "tests/test_timed.py").write_text(TIMED_TESTS.replace("test_first_user", "test_renamed"))
    assert update_durations(tmp_path) == table.replace(" test_first_user 2.0\n", "") != table


@pytest.mark.parametrize("workers", [(), pytest.param(("-p", "xdist", "-n1"), marks=pytest.mark.slow)])
def test_only_cases_that_passed_on_this_source_are_skipped(tmp_path, workers):
    options = ("--passed=record", *workers)
    unfinished = {"fails", "fails_in_teardown", "skips", "crashes"}
    (tmp_path / "test_resumed.py").write_text(RESUMED_TESTS)
    assert run_pytest(tmp_path, *options)[0] == 1

    (tmp_path / "fixed").touch()
    assert run_pytest(tmp_path, *options) == (0, unfinished)
    assert run_pytest(tmp_path, *options) == (0, set())

    (tmp_path / "source_digest.py").write_text("def source_digest(): return 'edited'\n")  # It shadows the real module.
    assert run_pytest(tmp_path, *options) == (0, {"passes", *unfinished})

    (tmp_path / "test_resumed.py").write_text(RESUMED_TESTS + "# An edit.\n")
    assert run_pytest(tmp_path, *options) == (0, {"passes", *unfinished})


@pytest.mark.slow
@pytest.mark.alone
def test_nested_pytest_does_not_wait_for_the_lock_of_an_alone_test(tmp_path):
    (tmp_path / "test_nested.py").write_text("def test_passes(): pass\n")
    assert run_pytest(tmp_path) == (0, {"passes"})
