"""A target imports only the test files with its marker, and `.ci/run` reports the failure of any target."""

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from ranks.cli import run_cli
from source_digest import source_digest

ROOT = Path(__file__).parents[2]
FAKE_MAKE = '#!/bin/sh\necho "made $1"\n[ "$1" != "$FAILING" ]\n'
PROGRAMS = ("make", "chromium", "chromedriver", "ip", "tc", "nft", "g++", "mount", "miniupnpd", "tinyproxy")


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


SAMPLED_TESTS = """\
import pytest
@pytest.mark.long
def test_single(): pass
@pytest.mark.long
@pytest.mark.parametrize("case", [pytest.param(0, marks=pytest.mark.slow), 1, 2, 3, 4, 5])
def test_grid(case): pass
@pytest.mark.long_variants
@pytest.mark.parametrize("case", range(5))
def test_variants(case): pass
@pytest.mark.long
@pytest.mark.always
@pytest.mark.parametrize("case", range(2))
def test_chosen(case): pass
"""


def list_cases(output, file):
    return set(re.findall(rf"{file}.py::test_(\S+)", output))


def test_samples_rotate_through_all_cases_and_keep_the_exempt_ones(tmp_path):
    for name in ("test_feature.py", "bench/test_harness.py", "released/test_stored.py"):
        path = tmp_path / "tests" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(SAMPLED_TESTS)
    everything = list_cases(collect(tmp_path, "long and not slow").stdout, "feature")
    drawn = set()
    for digest in "abcdef":
        listed = collect(tmp_path, "long and not slow", "--sample=2", f"--source-digest={digest}").stdout
        sample = list_cases(listed, "feature")
        counts = Counter(case.partition("[")[0] for case in sample)
        assert counts.pop("grid") in (2, 3)
        assert counts == {"single": 1, "variants": 2, "chosen": 2}
        assert len(list_cases(listed, "harness") - {"chosen[0]", "chosen[1]"}) == 5
        assert list_cases(listed, "stored") == everything
        drawn |= sample
    assert drawn == everything


def test_sample_without_time_runs_the_exempt_cases_and_counts_the_others(tmp_path):
    for name in ("test_feature.py", "released/test_stored.py"):
        path = tmp_path / "tests" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(SAMPLED_TESTS.replace("range(5)", "range(1)").replace("2, 3, 4, 5", "2"))
    words = ["-p", "scheduling", "-v", "-m", "long and not slow", "--sample=2", "--for-seconds=-1"]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = run_cli(words, cwd=tmp_path, command=(sys.executable, "-m", "pytest"), env=environment).stdout
    passed = "\n".join(line for line in output.splitlines() if "PASSED" in line)
    assert list_cases(passed, "feature") == {"chosen[0]", "chosen[1]"}
    assert list_cases(passed, "stored") == {"single", "grid[1]", "grid[2]", "chosen[0]", "chosen[1]"}
    assert "2 cases DID NOT RUN" in output


def test_printed_digest_repeats_the_sample(tmp_path):
    (tmp_path / "test_feature.py").write_text(SAMPLED_TESTS.replace("range(5)", "range(100)"))
    first = collect(tmp_path, "long", "--sample=50").stdout
    assert f"SAMPLE=50 DIGEST={source_digest()}" in first
    second = collect(tmp_path, "long", "--sample=50", f"--source-digest={source_digest()}").stdout
    assert list_cases(first, "feature") == list_cases(second, "feature") != set()


def test_digest_depends_on_the_source_but_not_on_its_place_or_bytecode(tmp_path):
    for clone, text in (("first", "x = 1"), ("second", "x = 1"), ("edited", "x = 2")):
        (tmp_path / clone / "__pycache__").mkdir(parents=True)
        (tmp_path / clone / "__pycache__/module.pyc").write_text(clone)
        (tmp_path / clone / "module.py").write_text(text)
    assert source_digest(tmp_path / "first") == source_digest(tmp_path / "second") != source_digest(tmp_path / "edited")


@pytest.mark.parametrize("failing", ["", "test", "test-medium", "acceptance", "docs", "test-pretrained", "test-long"])
def test_ci_fails_if_any_target_fails(tmp_path, failing):
    for name in PROGRAMS:
        (tmp_path / name).write_text(FAKE_MAKE)
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "FAILING": failing}
    done = subprocess.run([ROOT / ".ci/run"], env=environment, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(failing)
    assert f"made {failing or 'test-pretrained'}\n" in done.stdout
