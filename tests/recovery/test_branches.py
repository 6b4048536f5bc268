"""Which best checkpoint a host keeps when its branch has lost."""

import os

import pytest

from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.branches import BRANCHES_FILE, Branch, switch_branch, write_lineage

FORK_TIME = 1000


@pytest.mark.parametrize(
    ("step", "written_at", "is_kept"),
    [(5, FORK_TIME - 1, True), (10, FORK_TIME - 1, True), (10, FORK_TIME + 1, False), (15, FORK_TIME + 1, False)],
)
def test_only_a_best_checkpoint_from_before_the_fork_is_kept(tmp_path, step, written_at, is_kept):
    run = RunFolder(tmp_path)
    run.snapshots.mkdir()
    best = run.best_checkpoint / str(step)
    best.mkdir(parents=True)
    write_lineage(run, [Branch("common", 0), Branch("loser", 10)])
    os.utime(tmp_path / BRANCHES_FILE, (FORK_TIME, FORK_TIME))
    os.utime(best, (written_at, written_at))
    aside = switch_branch(run, [Branch("common", 0), Branch("winner", 10)], 40)
    assert best.exists() == is_kept
    assert (aside / best.relative_to(tmp_path)).exists() != is_kept
