"""SIGKILL before each change to the filesystem, and at random moments: the newest whole snapshot always loads."""

import sys
from pathlib import Path

import pytest

from ranks.cli import run_cli

PROGRAM = Path(__file__).with_name("kill_children.py")


def count_kills(how, folder, *rest):
    """Run `kill_children.py` in the mode `how`, and return the kill counts that it prints."""
    words = [how, str(folder), *map(str, rest)]
    done = run_cli(words, cwd=folder.parent, deadline_s=90, command=(sys.executable, str(PROGRAM)))
    assert (done.code, done.stderr) == (0, ""), done.stderr
    return [int(number) for number in done.stdout.split()]


@pytest.mark.long
def test_snapshot_survives_a_kill_before_each_file_operation(tmp_path):
    numbers = count_kills("every", tmp_path, "new", "again", "mended")
    assert len(numbers) == 3
    assert min(numbers) > 10


def test_snapshot_survives_kills_at_random_times(tmp_path):
    assert count_kills("random", tmp_path / "snapshots", 12, 1) == [12]
