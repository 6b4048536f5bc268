"""`LabLauncher` starts commands on emulated hosts with separate disks."""

import os
from pathlib import Path

import pytest

from trainingkit.core.files import cache_folder
from trainingkit_lab.bench.launcher import LabLauncher
from trainingkit_lab.netlab import Lab, LabSpec

WRITE_TO_CACHE = """
from os import environ
from trainingkit.core.files import cache_folder

path = cache_folder("samples") / environ["RANK"]
path.write_text("{WORLD_SIZE} {MASTER_ADDR} {TAG} {OMP_NUM_THREADS}".format(**environ))
"""


@pytest.mark.long
def test_ranks_get_torchrun_variables_the_thread_count_and_the_shared_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_lab: None
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with Lab(LabSpec(hosts=2, disks=tmp_path / "disks")) as lab:
        launcher = LabLauncher(lab, tmp_path, "test", env=os.environ | {"OMP_NUM_THREADS": "3"})
        address = lab.address(0)
        for host in lab.hosts:
            launcher.share_caches(host, ["samples"])
        wraps = [lambda argv: ["env", "TAG=a", *argv], lambda argv: ["env", "TAG=b", *argv]]
        launcher.start_ranks(["-c", WRITE_TO_CACHE], wraps)
        launcher.until(lambda: launcher.exit_codes() == [0, 0], "successful exit")
    written = {path.name: path.read_text() for path in cache_folder("samples").iterdir()}
    assert written == {"0": f"2 {address} a 3", "1": f"2 {address} b 3"}
