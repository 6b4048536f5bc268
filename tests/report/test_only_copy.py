"""`clean` refuses while a joined machine may have the only copy of the newest step."""

import pytest
import torch

from trainingkit.cli.leave import clean
from trainingkit.core import records
from trainingkit.core.errors import RunFolderError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.leftovers import Leftovers
from trainingkit.recovery import Snapshots, newest_good

STEP = 20


@pytest.mark.parametrize(
    ("copied_step", "last_hosts", "is_refused"),
    [
        (STEP, ["owner", "lender"], False),
        (None, ["owner", "lender"], True),
        (STEP - 1, ["owner", "lender"], True),
        (STEP, ["lender", "another lender"], True),
    ],
)
def test_clean_needs_force_unless_the_owner_has_the_step(tmp_path, monkeypatch, copied_step, last_hosts, is_refused):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    run = RunFolder(tmp_path / "run")
    leftovers = Leftovers()
    leftovers.begin(run)
    run.create()
    HostRecord(hosts=2, part="joined").write(run)
    for attempt, hosts in enumerate((["owner"], last_hosts)):
        for rank, host in enumerate(hosts):
            start = records.StartRecord(attempt, 1.0 + attempt, rank, len(hosts), host, 1, 1, 0, 100, writer=host)
            writer = records.RecordWriter(run.metrics(rank))
            writer.write(start)
            writer.close()
    with Snapshots(run.snapshots, keep=1) as snapshots:
        snapshots.save(STEP, {"w": torch.ones(2)}, {}, wait=True)
    if copied_step is not None:
        run.record_copied_step(copied_step)
    leftovers.finish()

    if is_refused:
        with pytest.raises(RunFolderError, match=f"step {STEP}"):
            clean(run.root)
        assert newest_good(run.snapshots)[0].step == STEP
    clean(run.root, force=is_refused)
    assert not run.root.exists()
