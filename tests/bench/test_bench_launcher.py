"""`LabLauncher` starts commands on emulated hosts with separate disks."""

from pathlib import Path

import pytest

from trainingkit.bench.launcher import LabLauncher
from trainingkit.core.files import cache_folder
from trainingkit.netlab import Lab, LabSpec

WRITE_TO_CACHE = """
from os import environ
from trainingkit.core.files import cache_folder

(cache_folder("samples") / environ["RANK"]).write_text("{WORLD_SIZE} {MASTER_ADDR} {TAG}".format(**environ))
"""


@pytest.mark.long
def test_ranks_get_torchrun_variables_and_the_shared_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_lab: None
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with Lab(LabSpec(hosts=2, disks=tmp_path / "disks")) as lab:
        launcher, address = LabLauncher(lab, tmp_path, "test"), lab.address(0)
        for host in lab.hosts:
            launcher.share_caches(host, ["samples"])
        wraps = [lambda argv: ["env", "TAG=a", *argv], lambda argv: ["env", "TAG=b", *argv]]
        launcher.start_ranks(["-c", WRITE_TO_CACHE], wraps)
        launcher.until(lambda: launcher.exit_codes() == [0, 0], "successful exit")
    written = {path.name: path.read_text() for path in cache_folder("samples").iterdir()}
    assert written == {"0": f"2 {address} a", "1": f"2 {address} b"}
