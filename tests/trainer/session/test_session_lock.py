"""Rank 0 of every session locks the run folder, so only one job can use it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import trainingkit as tk
from ranks.cli import start_cli
from support.ports import reserve_port
from support.small_runs import Net, batches, config, loss_fn
from trainingkit.cli.recover import recover
from trainingkit.core import outcome
from trainingkit.core.errors import RunFolderError
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.session import session
from trainingkit.trainer.session.session import open_session

RANK = """
import sys
import torch
import trainingkit as tk
from trainingkit.trainer.session import session
session.RELEASE_WAIT_S = 0.0
model = torch.nn.Linear(2, 2)
try:
    tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), {"run": {"folder": sys.argv[1], "threads": 1}})
except tk.core.errors.RunFolderError as error:
    print(error.problem)
"""


@pytest.fixture(autouse=True)
def no_lock_wait(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    before = torch.get_num_threads()
    monkeypatch.setattr(session, "RELEASE_WAIT_S", 0.0)
    yield
    torch.set_num_threads(before)


def open_kit(folder: Path) -> Kit:
    model = Net(0.0)
    settings = {"run": {"steps": 3, "folder": str(folder), "threads": 1}, "snapshot": {"every": 1}}
    return tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.1), settings)


def test_a_second_script_is_refused_and_touches_nothing(tmp_path: Path) -> None:
    with open_kit(tmp_path) as kit:
        kit.step(loss_fn, batches(1)[0])
        kit._runtime.checkpointer._snapshots.wait()
        before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
        with pytest.raises(RunFolderError, match="Another job is using this run folder") as caught:
            open_kit(tmp_path)
        assert caught.value.field == "run.folder" and "then resume" in str(caught.value.next_step)
        now = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
        assert {path.name for path in {*now, *before} if now.get(path) != before.get(path)} <= {tmp_path.name, ".lock"}
        assert outcome.read(RunFolder(tmp_path)) == {}
    with open_kit(tmp_path) as again:
        assert again.step_number == 1


def test_running_script_cannot_be_rolled_back(tmp_path: Path) -> None:
    with open_kit(tmp_path) as kit:
        for batch in batches(2):
            kit.step(loss_fn, batch)
        kit._runtime.checkpointer._snapshots.wait()
        with pytest.raises(RunFolderError, match="Another job is using"):
            recover(tmp_path, to_step=1)
        assert not (tmp_path / "aside").exists()
    assert recover(tmp_path, to_step=1) == 0


def test_failed_loop_releases_the_lock(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError), open_kit(tmp_path):
        raise ZeroDivisionError
    open_kit(tmp_path).close()


def test_failed_session_setup_releases_the_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_error(*_: object, **__: object) -> None:
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr(session, "choose_compute", raise_error)
        with pytest.raises(ZeroDivisionError):
            open_session(config(), run=RunFolder(tmp_path))
    open_session(config(), run=RunFolder(tmp_path)).close()


def test_rank_0_shares_and_keeps_the_launcher_lock(tmp_path: Path) -> None:
    run = RunFolder(tmp_path)
    with run.locked(shared=True):
        worker = open_session(config(), run=run, joins=True)
        with pytest.raises(RunFolderError, match="Another job"):
            open_session(config(), run=run)
    with pytest.raises(RunFolderError, match="Another job"), run.locked():
        pytest.fail("the launcher is gone, the worker is not")
    worker.close()
    open_session(config(), run=run).close()


def test_locked_folder_is_refused_on_all_ranks(tmp_path: Path) -> None:
    port = str(reserve_port())
    RunFolder(tmp_path).create()
    with RunFolder(tmp_path).locked():
        command = (sys.executable, "-c", RANK)
        ranks = [start_cli([str(tmp_path)], cwd=tmp_path, command=command, env=_env(rank, port)) for rank in "01"]
        said = [rank.wait(90).stdout for rank in ranks]
    assert said == ["Another job is using this run folder.\n"] * 2
    assert outcome.read(RunFolder(tmp_path)) == {}


def _env(rank: str, port: str) -> dict[str, str]:
    own = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
    return {**own, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "OMP_NUM_THREADS": "1"}
