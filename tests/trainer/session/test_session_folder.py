"""A session in an existing run folder gets a new attempt number and ignores stale outcomes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from support.small_runs import config
from support.work import count_bytes_read
from trainingkit.cli.train_output import conclude
from trainingkit.cluster.disks import Disks
from trainingkit.cluster.rank import Place
from trainingkit.config.recipe import load_recipe
from trainingkit.core import outcome
from trainingkit.core.outcome import Outcome
from trainingkit.core.records import END_BYTES, RecordWriter, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.start import _train_as_rank
from trainingkit.trainer import trainer
from trainingkit.trainer.session.earlier_attempts import begin_attempt
from trainingkit.trainer.session.session import open_session
from trainingkit.trainer.trainer import FitResult

TINY = Path(__file__).parents[1] / "tiny.toml"


def test_attempt_number_is_not_reused_after_records_are_lost(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    segment = run.journal / "rank-1" / "seg-00000031.a7.tkj"
    segment.parent.mkdir(parents=True)
    segment.write_bytes(b"")
    session = open_session(config(), run=run)
    session.close()
    assert session.attempt == 8


def write_steps(path: Path, attempt: int, steps: int) -> None:
    writer = RecordWriter(path)
    for step in range(steps):
        writer.write(StepRecord(attempt, step, 0.0, 1.0, 8, 0.1, {}, 0, 1e-3))
    writer.close()


def begin_in(context, root: Path) -> tuple[int, int]:
    disks = Disks.single(context.rank, context.world_size)
    return count_bytes_read(lambda: begin_attempt(RunFolder(root), disks, context.group))


@pytest.mark.parametrize("newest", [0, 29, 5000])
def test_ranks_divide_the_earlier_files_and_read_only_their_ends(pool, tmp_path: Path, newest: int) -> None:
    """Three ranks resume a run of 30. Only one rank has recorded the latest attempt."""
    run = RunFolder(tmp_path)
    run.create()
    write_steps(tmp_path / "history", 3, 2000)
    write_steps(run.metrics(newest), 4, 1)
    for rank in {*range(30), newest}:
        run.outcome(rank).touch()
        if rank != newest:
            os.link(tmp_path / "history", run.metrics(rank))
    for attempt, bytes_read in pool.run(begin_in, 3, tmp_path):
        assert attempt == 5
        assert bytes_read < 11 * 3 * END_BYTES < 2 * (tmp_path / "history").stat().st_size
    assert not list(run.outcomes_folder.iterdir())


def test_outcomes_of_departed_ranks_are_removed(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    run.create()
    for rank in (0, 2):
        Outcome(rank, "failed", 1, 7, secondary=True).write(run)
    open_session(config(), run=run).close()
    assert outcome.read(run) == {}


@pytest.mark.parametrize(("status", "code"), [("done", 0), ("failed", 1)])
def test_rank_0_exit_code_ignores_stale_outcomes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str, code: int
) -> None:
    """Two ranks finish, and the folder holds a failed outcome of a third from an earlier launch."""
    run = RunFolder(tmp_path)
    run.create()
    for rank, how in enumerate(("done", status, "failed")):
        Outcome(rank, how, 0 if how == "done" else 1, 9).write(run)

    class FinishedTrainerStub:
        def __init__(self, *_: object, **__: object) -> None: ...

        def fit(self) -> FitResult:
            return FitResult(run, 9, {}, 0)

    monkeypatch.setattr(trainer, "Trainer", FinishedTrainerStub)
    assert _train_as_rank(load_recipe(str(TINY)), run, Place(0, 2, 0, 2, "torchrun"), conclude) == code
