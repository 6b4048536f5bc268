"""A user works in a run's folder during joins, saves, read errors, kills and `clean`, in a seeded random order.

This uses the real functions and files, in one process. test_user_files_in_real_runs.py has real processes.
"""

import contextlib
import random
from pathlib import Path

import pytest
import torch

from support.disk_faults import failing_reads, killed_after
from support.user_files import MARK, User, list_contents
from trainingkit.cli.leave import clean
from trainingkit.core.errors import CheckpointError, RunFolderError
from trainingkit.core.run_files import has_own_name, note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leftovers import Leftovers
from trainingkit.launch.sharing.run_copies import list_served, list_served_files
from trainingkit.recovery import Snapshots, find, newest_good
from trainingkit.recovery.branches import Branch, extend_lineage, read_lineage, switch_branch, write_lineage
from trainingkit.recovery.reading import IMPROVEMENTS
from trainingkit_lab.whole_snapshots import load_new

ACTIONS = 40
KEEP = 2


class Lender:
    """One machine's run folder, and an independent record of what must be in it."""

    def __init__(self, home: Path, seed: int) -> None:
        self.run = RunFolder(home / "project")
        self.user = User(home, seed)
        self._home = home
        self._random = random.Random(seed)
        self._join: Leftovers | None = None
        self._has_leftovers = False
        self._losses: dict[int, float] = {}
        self._step = 0
        self._is_newest_copied = False

    def act(self) -> None:
        if self._join is None:
            actions = [self.edit, self.edit, self.join, self.join, self.clean]
        else:
            actions = [self.edit] * 4 + [self.save] * 4 + [self.receive, self.lose_branch, self.end, self.resume]
        self._random.choice(actions)()

    def edit(self) -> None:
        run = self.run
        places = [self._home, run.root, run.work, run.logs_folder, run.metrics_folder, run.snapshots, run.journal]
        places += sorted([*run.snapshots.glob("step-*"), *run.root.glob("aside/branch-*")]) * 2
        self.user.act(places, editable=sorted(run.work.glob("received-*.py")))

    def join(self) -> None:
        self._join = Leftovers()
        self._join.begin(self.run)
        self._has_leftovers = True
        self.run.create()
        HostRecord(part="joined").write(self.run)

    def receive(self) -> None:
        path = self.run.work / f"received-{self._random.getrandbits(32)}.py"
        path.parent.mkdir(exist_ok=True)
        path.write_text("pass")
        note_written(self.run, [path])

    def save(self) -> None:
        """Save a step under a fault. After a kill, save the same step again, as a restarted worker does."""
        self._step += 10
        loss = self._random.random()
        faults = [
            contextlib.nullcontext(),
            failing_reads("manifest.json", times=1, after=self._random.randrange(3)),
            failing_reads(f"step-{self._random.choice([0, *self._losses]):08d}"),
            killed_after(self._random.randrange(14), str(self.run.snapshots)),
        ]
        with contextlib.suppress(CheckpointError), self._random.choice(faults):
            self._write_snapshot(self._step, loss)
        newest, _ = newest_good(self.run.snapshots)
        if newest is not None and newest.step == self._step:
            self._losses[self._step] = loss
            self._is_newest_copied = False
        self.check()
        self._write_snapshot(self._step, loss)
        self._losses[self._step] = loss
        assert len(find(self.run.snapshots)) <= KEEP + 1
        self._is_newest_copied = self._random.random() < 0.5
        if self._is_newest_copied:
            self.run.record_copied_step(self._step)

    def _write_snapshot(self, step: int, loss: float) -> None:
        ranking = sorted({**self._losses, step: loss}.items(), key=lambda item: item[1])
        with Snapshots(self.run.snapshots, keep=KEEP, warn=lambda _: None) as snapshots:
            weights = {"w": torch.tensor([step])}
            best_steps = [each for each, _ in ranking]
            snapshots.save(step, weights, {}, shared={IMPROVEMENTS: ranking}, best_steps=best_steps, wait=True)

    def lose_branch(self) -> None:
        """Train a step that another host's branch supersedes, and in whose snapshot the user may have put a file."""
        fork = self._step
        common = read_lineage(self.run) or [Branch("first", 0)]
        write_lineage(self.run, extend_lineage(common, Branch(f"loser-{self._random.random()}", fork)))
        self._write_snapshot(fork + 1, loss=1.0)
        self.user.write(self.run.snapshots / f"step-{fork + 1:08d}" / "notes.txt")
        switch_branch(self.run, extend_lineage(common, Branch(f"winner-{self._random.random()}", fork)), fork + 5)

    def resume(self) -> None:
        if self._losses:
            with failing_reads(f"step-{self._step:08d}/", times=1, after=self._random.randrange(4)):
                assert newest_good(self.run.snapshots)[0].step == self._step
            with failing_reads(f"step-{self._step:08d}/"), pytest.raises(CheckpointError):
                newest_good(self.run.snapshots)

    def end(self) -> None:
        assert self._join is not None
        self.run.output.write_text(f"step {self._step}")
        is_killed = self._random.random() < 0.5
        if not is_killed:
            self._join.finish()
        self._join = None

    def clean(self) -> None:
        if not self._has_leftovers:
            return
        if self._losses and not self._is_newest_copied:
            with pytest.raises(RunFolderError):
                clean(self.run.root)
            return
        clean(self.run.root)
        assert not self.run.hosts.exists()
        # After a kill, files that may have been edited remain. The user deletes them, and later joins another run.
        for path, text in list(list_contents(self.run.root)):
            if not text.startswith(MARK) and has_own_name(str(path.relative_to(self.run.root))):
                path.unlink()
        self._losses.clear()
        self._has_leftovers = False

    def check(self) -> None:
        assert not self.user.find_lost()
        if not self._losses:
            return
        intact = {each.step: each.path for each in find(self.run.snapshots) if each.problem is None}
        for step in (max(self._losses), min(self._losses, key=self._losses.__getitem__)):
            assert load_new(intact[step])[0]["w"].item() == step
        for key, path in list_served(self.run, is_result=False).items():
            assert not any(file.path.read_bytes().startswith(MARK) for file in list_served_files(key, path))


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 40))])
def test_no_user_file_is_lost_or_served_and_the_best_and_newest_snapshot_survive(tmp_path, monkeypatch, seed):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    lender = Lender(tmp_path / "home", seed)
    for _ in range(ACTIONS):
        lender.act()
        lender.check()
