"""The Makefile lists the everyday targets first, and its benchmark targets hide no failure."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from ranks.cli import run_cli

ROOT = Path(__file__).parents[2]
BENCHMARKS = "balance chaos codec exchange finetune headline network parallel planner precision quality rivals update"
FAKE_COMMAND = """#!/bin/sh
echo "$@" >> calls.txt
[ "$(wc -l < calls.txt)" != "$FAILING_CALL" ]
"""


@pytest.fixture
def make(tmp_path):
    """Run the Makefile in an empty folder, with a `trainingkit` that only records its arguments."""
    for name in ("Makefile", "tests/targets.mk", "lab/Makefile", "lab/pyproject.toml"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    for name in ("pyproject.toml", "constraints.txt", ".venv/bin/python", ".venv/.runtime", ".venv/.dev", "calls.txt"):
        (tmp_path / name).touch()
    (tmp_path / ".venv/bin/trainingkit").write_text(FAKE_COMMAND)
    (tmp_path / ".venv/bin/trainingkit").chmod(0o755)

    def run(*arguments):
        command = ["env", "-u", "MAKEFLAGS", "-u", "PASSED", "-u", "TIER", "make", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done, [line.split() for line in (tmp_path / "calls.txt").read_text().splitlines()]

    return run


def test_help_starts_with_the_everyday_targets(make):
    names = re.findall(r"^  make (\S+) +\w", make()[0].stdout, re.MULTILINE)
    assert names[:7] == ["train", "finetune", "check", "test", "format", "docs", "gpu"]
    assert len(names) == len(set(names)) and "bench-NAME" in names


def test_each_benchmark_target_calls_a_benchmark_with_the_users_arguments(make, tmp_path):
    done, calls = make(*(f"bench-{name}" for name in BENCHMARKS.split()), "ARGS=--extra")
    assert done.returncode == 0, done.stderr
    assert {(call[0], call[-1]) for call in calls} == {("bench", "--extra")}
    listed = run_cli(["bench", "--help"], cwd=tmp_path, deadline_s=60).stdout.split()
    assert {call[1] for call in calls} == set(BENCHMARKS.split()) - {"rivals"} <= set(listed)
    results = [call[call.index("--json") + 1] for call in calls if "--json" in call]
    assert len(results) == len(set(results))


@pytest.mark.parametrize(("target", "parts"), [("codec", 1), ("parallel", 2), ("chaos", 2), ("network-auto", 5)])
def test_a_failing_part_fails_the_target_after_all_parts_have_run(make, target, parts):
    done, calls = make(f"bench-{target}", "FAILING_CALL=1")
    assert done.returncode != 0
    assert len(calls) == parts


def test_all_tier_runs_every_part_in_full_and_records_what_has_passed(make):
    parts = set(re.findall(r"^((?:test|acceptance)[a-z-]*): \$", (ROOT / "tests/targets.mk").read_text(), re.MULTILINE))
    commands = make("--dry-run", "test-all")[0].stdout
    reports = {name.rstrip("-") for name in re.findall(r"--junitxml=build/durations/([\w-]+)", commands)}
    assert parts - reports == {"test-mishaps", "test-large", "test-tools", "test-demo"}
    assert "tests/tools/check_tools.py" in commands and "examples/demo.py" in commands
    assert "tests/large_model.py" in commands and "tests/acceptance --ignore" in commands
    # Only the unmarked tests are divided by tier, and both of their halves run.
    assert re.findall(r"--tier (\w+)", commands) == ["quick", "ci"]
    assert commands.count("--passed=build/passed") == commands.count("-m pytest")


def test_a_recorded_target_is_repeated_until_it_passes_on_this_source(make, tmp_path):
    python = tmp_path / ".venv/bin/python"
    python.write_text(FAKE_COMMAND.replace("\n", '\n[ "$1" = tests/source_digest.py ] && exec echo "$SOURCE"\n', 1))
    python.chmod(0o755)
    runs = [make("test-large", "PASSED=record", f"SOURCE={digest}", "FAILING_CALL=1") for digest in "aaab"]
    assert [(done.returncode, len(calls)) for done, calls in runs] == [(2, 1), (0, 2), (0, 2), (0, 3)]
