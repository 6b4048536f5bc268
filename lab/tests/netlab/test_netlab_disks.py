"""Hosts with separate disks."""

from pathlib import Path

import pytest

from trainingkit_lab.netlab import Lab, LabSpec

pytestmark = pytest.mark.usefixtures("can_lab")


def run_on_all_hosts(lab, script):
    return [end.stdout.split() for end in lab.launch(["sh", "-c", script], deadline_s=60).ends]


def test_each_host_sees_only_its_own_files(tmp_path):
    with Lab(LabSpec(hosts=2, disks=tmp_path)) as lab:
        run_on_all_hosts(lab, "touch work$RANK ~/home$RANK /dev/shm/lab-memory$RANK")
        seen = run_on_all_hosts(lab, f"ls; ls ~; ls /dev/shm; ls ../..; ls {tmp_path}")
        assert seen == [[f"work{host}", f"home{host}", f"lab-memory{host}", f"h{host}", f"h{host}"] for host in (0, 1)]
        assert not Path("/dev/shm/lab-memory0").exists()
        assert run_on_all_hosts(lab, f"mkdir -p {lab.disk(0).work}/new || echo refused") == [[], ["refused"]]
        lab.erase_disk(0)
        assert run_on_all_hosts(lab, "ls; ls ~") == [[], ["work1", "home1"]]
    assert (tmp_path / "h1/work/work1").exists()
