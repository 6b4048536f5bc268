"""`trainingkit stop` when no job answers. Real runs are stopped in test_cli_invite.py and test_hosts_depart.py."""

import pytest

from trainingkit.cli.stop import stop
from trainingkit.core.errors import ClusterError, RunFolderError
from trainingkit.core.runfolder import RunFolder


@pytest.fixture
def run(tmp_path):
    """Return a run folder that holds only an empty recipe."""
    (tmp_path / "recipe.toml").touch()
    return RunFolder(tmp_path)


def test_stop_refuses_a_folder_without_a_running_job(run):
    with run.locked():
        pass
    with pytest.raises(RunFolderError, match="No job on this machine"):
        stop(run.root)
    assert not run.stop.exists()
    for path in (run.root / "missing", run.recipe):
        with pytest.raises(RunFolderError, match="not a run folder"):
            stop(path)


def test_stop_request_persists_after_the_wait_times_out(run):
    with run.locked(shared=True):
        assert stop(run.root, wait="0s") == 0 and run.stop.exists()
        with pytest.raises(ClusterError, match="The request still holds"):
            stop(run.root, wait="1ms")
    assert run.stop.exists()
