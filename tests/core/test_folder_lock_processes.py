"""The launcher and rank 0 share a run folder's lock, which is held while either is alive."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from trainingkit.core import folderlock
from trainingkit.core.errors import RunFolderError
from trainingkit.core.folderlock import hold

HOLDER = """
import sys
from pathlib import Path
from trainingkit.core.folderlock import hold
with hold(Path(sys.argv[1]), shared=sys.argv[2] == "shared", joins=sys.argv[2] == "joins"):
    print("held", flush=True)
    sys.stdin.read()
"""


@contextmanager
def start_lock_holder(path: Path, how: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a subprocess that holds the lock until it is killed."""
    command = [sys.executable, "-c", HOLDER, str(path), how]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == "held\n"
            yield process
        finally:
            process.kill()


def is_refused(path: Path, *, shared: bool = False, joins: bool = False) -> bool:
    """Try to take the lock, and return whether it is refused because the folder is in use."""
    try:
        with hold(path, shared=shared, joins=joins):
            return False
    except RunFolderError as error:
        assert (error.problem, error.found) == ("Another job is using this run folder.", str(path.parent))
        return True


def test_worker_keeps_the_lock_after_its_launcher_is_killed(tmp_path: Path) -> None:
    path = tmp_path / ".lock"
    with start_lock_holder(path, "shared") as launcher, start_lock_holder(path, "joins") as worker:
        assert is_refused(path) and is_refused(path, shared=True)
        launcher.send_signal(signal.SIGKILL)
        launcher.wait()
        assert is_refused(path) and is_refused(path, shared=True), "the worker lives"
        worker.send_signal(signal.SIGKILL)
        worker.wait()
        assert not is_refused(path)


def test_exclusive_lock_cannot_be_joined(tmp_path: Path) -> None:
    path = tmp_path / ".lock"
    with start_lock_holder(path, "alone"):
        assert is_refused(path) and is_refused(path, joins=True)


def test_lock_waits_for_an_exiting_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / ".lock"
    with start_lock_holder(path, "alone") as other:

        def kill_holder(_: float) -> None:
            other.kill()
            other.wait()

        monkeypatch.setattr(folderlock.time, "sleep", kill_holder)
        with hold(path, wait_s=60.0):
            assert other.returncode is not None
        assert not is_refused(path)


def test_file_system_without_locks_logs_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_unsupported(*_: object) -> None:
        raise OSError(38, "Function not implemented")

    monkeypatch.setattr(folderlock.fcntl, "flock", raise_unsupported)
    with hold(tmp_path / ".lock"):
        assert "a second job in this folder would go undetected" in caplog.text


def test_failure_to_create_the_lock_raises(tmp_path: Path) -> None:
    (tmp_path / ".lock").mkdir()
    with (
        pytest.raises(RunFolderError, match=r"The run folder cannot be locked: Is a directory\."),
        hold(tmp_path / ".lock"),
    ):
        pytest.fail("a folder was locked")
