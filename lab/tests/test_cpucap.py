"""CPU and memory caps through cgroups v1 and v2, using the real kernel where permitted."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit_lab.cpucap import CpuCap, capped, host_limits

SPINS = "while True: pass"


def measure_cpu_share(spinning: subprocess.Popen[bytes], seconds: float) -> float:
    """Measure the process's CPU time as a fraction of wall time."""
    begin_s, before = time.perf_counter(), psutil.Process(spinning.pid).cpu_times()
    with pytest.raises(subprocess.TimeoutExpired):
        spinning.wait(seconds)
    after = psutil.Process(spinning.pid).cpu_times()
    return (after.user + after.system - before.user - before.system) / (time.perf_counter() - begin_s)


@pytest.mark.long
def test_cgroup_enforces_the_cpu_share() -> None:
    with subprocess.Popen([sys.executable, "-c", SPINS]) as spinning:
        try:
            with capped(spinning.pid, 0.2) as cap:
                assert measure_cpu_share(spinning, 1.5) < 0.27
                cap.change(0.1)
                assert measure_cpu_share(spinning, 1.5) < 0.16
                folder = cap._folder
            assert not folder.exists() and spinning.poll() is None
        except ClusterError as error:
            pytest.skip(f"needs the right to make cgroups: {error.found}")
        finally:
            spinning.kill()


V1 = {"own": "3:cpu,cpuacct:/job\n1:name=systemd:/job\n0::/", "cpu/job/cgroup.procs": "7"}
V2 = {"own": "0::/job/task", "job/cgroup.subtree_control": "cpu memory", "job/task/cgroup.procs": "7"}


@pytest.mark.parametrize(("files", "parent"), [(V1, "cpu/job"), (V2, "job")])
def test_parent_cgroup_is_found_under_v1_and_v2(tmp_path: Path, files: dict[str, str], parent: str) -> None:
    """The fake cgroup folder has no control files, so the error shows which parent was chosen."""
    for name, text in files.items():
        path = tmp_path / ("7/cgroup" if name == "own" else name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    (tmp_path / parent / f"trainingkit-cap-7-{os.getpid()}").mkdir()
    with pytest.raises(ClusterError, match="cannot be capped") as caught, capped(7, 0.5, root=tmp_path, proc=tmp_path):
        pass
    assert str(caught.value.field).startswith(str(tmp_path / parent))


def test_cgroup_v2_writes_quota_and_period_to_one_file(tmp_path: Path) -> None:
    (tmp_path / "cpu.max").write_text("max 100000")
    CpuCap(tmp_path, tmp_path).change(0.05)
    assert (tmp_path / "cpu.max").read_text() == "1000 20000"


def test_impossible_cpu_cap_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="CPU limit must be positive"), capped(os.getpid(), 0.0):
        pass
    with pytest.raises(ClusterError, match="cannot be found"), capped(1, 0.5, proc=tmp_path):
        pass
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "cgroup").write_text("0::/")
    with (
        pytest.raises(ClusterError, match="no cgroups that can limit CPU time"),
        capped(1, 0.5, root=tmp_path, proc=tmp_path),
    ):
        pass


@pytest.mark.skipif(not os.access("/sys/fs/cgroup/memory", os.W_OK), reason="needs the right to limit memory")
def test_a_simulated_host_sees_its_limits_and_is_killed_beyond_them() -> None:
    code = (
        "import pathlib, sys; from trainingkit.cluster import machine\n"
        "from trainingkit_lab import cpucap\n"
        "for each in sys.argv[1:]: cpucap.enter_cgroup(pathlib.Path(each))\n"
        "print(machine.cpu_quota(), machine.total_memory(), flush=True); data = b'x' * (128 << 20)"
    )
    with host_limits(0.5, 64 << 20) as limits:
        assert limits.oom_kills() == 0
        ended = subprocess.run(
            [sys.executable, "-c", code, limits.memory, limits.cpu], capture_output=True, check=False
        )
        assert ended.stdout.decode().split() == ["0.5", str(64 << 20)] and limits.oom_kills() == 1
    assert not limits.cpu.exists() and not limits.memory.exists()
