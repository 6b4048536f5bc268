"""Describe this host's CPUs, memory and software, and divide the CPUs and memory among its workers.

All amounts respect the limits of a container or a batch system (cgroups of version 1 or 2), so that workers do not
oversubscribe them. This module does not import torch.
"""

from __future__ import annotations

import contextlib
import functools
import os
import platform
import socket
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from trainingkit.cluster.rank import find_place
from trainingkit.core.units import parse_bytes
from trainingkit.core.version import __version__

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
DEFAULT_THREADS = "TRAININGKIT_DEFAULT_THREADS"
"""The environment variable in which a launcher repeats the `OMP_NUM_THREADS` that it, and not the user, has set."""
NUMERIC_PACKAGES = ("trainingkit", "torch", "transformers", "numpy")
CPU_STAGING_BYTES = 64 << 20
"""The default limit of `snapshot.staging` on a CPU, where staging competes with training for memory."""
ELASTIC_STAGING_BYTES = 256 << 20
"""The same in an elastic run, which takes a snapshot after each change of its members."""
AVAILABLE_FRACTION = 0.5
"""The part of a host's available memory that its ranks together may use by default."""
MATMUL_FLAGS = ("bf16", "avx2", "avx_vnni", "avx512f", "avx512_vnni", "avx512_bf16", "amx_bf16")
ONEDNN_LEVELS = {"AVX2": "avx2", "AVX2_VNNI": "avx_vnni", "AVX512_CORE": "avx512f", "AVX512_CORE_VNNI": "avx512_vnni"}
ONEDNN_LEVELS |= {"AVX512_CORE_BF16": "avx512_bf16"}
"""The last of `MATMUL_FLAGS` that each value of `ONEDNN_MAX_CPU_ISA` allows."""


def describe_machine() -> dict[str, Any]:
    """Return a JSON-serializable description of this host."""
    return {
        "host": socket.gethostname(),
        "cpu": cpu_name(),
        "cores": usable_cores(),
        "ram_bytes": psutil.virtual_memory().total,
        "system": f"{platform.system()} {platform.release()}",
        "bf16": has_fast_bf16(),
    }


def describe_versions(packages: Iterable[str] = NUMERIC_PACKAGES) -> dict[str, str]:
    """Return the versions of Python and of packages, by default those that affect numerical results."""
    return {"python": platform.python_version(), **{name: _version(name) for name in packages}}


def host_key() -> str:
    """Return a key that identifies this host: its name and the kernel's boot ID."""
    boot = BOOT_ID.read_text(encoding="ascii").strip() if BOOT_ID.exists() else ""
    return f"{socket.gethostname()} {boot}"


def cpu_name() -> str:
    """Return the CPU's model name."""
    name = _cpuinfo("model name")
    return (platform.processor() or platform.machine()) if name is None else name


def matmul_instructions() -> list[str]:
    """Return the CPU's extensions that matter for matmuls, oldest first, as far as `ONEDNN_MAX_CPU_ISA` allows them."""
    flags = (_cpuinfo("flags", "Features") or "").split()
    limit = ONEDNN_LEVELS.get(os.environ.get("ONEDNN_MAX_CPU_ISA", "").upper(), MATMUL_FLAGS[-1])
    return [flag for flag in MATMUL_FLAGS[: MATMUL_FLAGS.index(limit) + 1] if flag in flags]


def has_fast_bf16() -> bool:
    """Return whether the CPU has native bf16 matmuls (AVX-512 BF16, AMX or Arm BF16)."""
    return any(flag.endswith("bf16") for flag in matmul_instructions())


def cpu_quota(root: Path = CGROUP_ROOT, own: Path = OWN_CGROUPS) -> float | None:
    """Return this process's CPU quota in cores, or None if it is unlimited."""
    quotas = []
    for folder in list_cgroup_folders("cpu", root, own):
        quota, _, period = _read_text(folder / "cpu.max").partition(" ")
        quota = quota or _read_text(folder / "cpu.cfs_quota_us")
        period = period or _read_text(folder / "cpu.cfs_period_us")
        if quota.isdecimal() and period.isdecimal() and int(period) > 0:
            quotas.append(int(quota) / int(period))
    return min(quotas, default=None)


def usable_cores() -> int:
    """Count the cores available to this process, given its affinity and CPU quota."""
    cores, quota = len(os.sched_getaffinity(0)), cpu_quota()
    return cores if quota is None else max(1, min(cores, int(quota)))


def physical_cores() -> int:
    """Count the usable cores, excluding hyper-threads if the system reports them."""
    usable = usable_cores()
    physical = psutil.cpu_count(logical=False) or usable
    return max(1, min(usable, physical))


def threads_per_worker(local_world_size: int, *, wanted: int | None = None) -> int:
    """Return `wanted` if it is positive, otherwise one worker's share of the cores, at most `OMP_NUM_THREADS`."""
    if wanted:
        return wanted
    if limit := thread_limit():  # Job scripts often set it to the cores of all workers together.
        return min(limit, _srun_cores(os.environ) or max(1, usable_cores() // max(1, local_world_size)))
    return _srun_cores(os.environ) or max(1, physical_cores() // max(1, local_world_size))


def thread_limit() -> int | None:
    """Return the user's `OMP_NUM_THREADS`, or None if it is unset, invalid or only a launcher's default."""
    value = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()  # Further values are for nested regions.
    if not value.isdecimal() or value == os.environ.get(DEFAULT_THREADS):
        return None
    place = find_place()
    if value == "1" and place.launcher == "torchrun" and place.local_world_size > 1:
        with contextlib.suppress(psutil.Error):  # torchrun sets it to 1, unless it was started with the variable.
            if "OMP_NUM_THREADS" not in psutil.Process(os.getppid()).environ():
                return None
    return int(value) or None


def total_memory(root: Path = CGROUP_ROOT, own: Path = OWN_CGROUPS) -> int:
    """Return the size of the host's memory in bytes, or the lowest cgroup limit if that is smaller."""
    folders = list_cgroup_folders("memory", root, own)
    limits = [_read_text(each / "memory.max") or _read_text(each / "memory.limit_in_bytes") for each in folders]
    return min([psutil.virtual_memory().total, *(int(limit) for limit in limits if limit.isdecimal())])


def available_memory(root: Path = CGROUP_ROOT, own: Path = OWN_CGROUPS) -> int:
    """Return the bytes available to this process, given the host's free memory and all cgroup limits."""
    free = [psutil.virtual_memory().available]
    for folder in list_cgroup_folders("memory", root, own):
        limit = _read_text(folder / "memory.max") or _read_text(folder / "memory.limit_in_bytes")
        used = _read_text(folder / "memory.current") or _read_text(folder / "memory.usage_in_bytes")
        if limit.isdecimal() and used.isdecimal():
            free.append(max(0, int(limit) - int(used) + _page_cache_bytes(folder)))
    return min(free)


def staging_limit(
    setting: str = "auto",
    *,
    on_gpu: bool,
    budgeted: bool = False,
    elastic: bool = False,
    local_ranks: int = 1,
    available_bytes: int | None = None,
) -> int:
    """Return the maximum bytes of host memory that one rank may use to stage a snapshot.

    Args:
        setting: The value of `snapshot.staging`.
        budgeted: Whether `memory.budget` is set. On a CPU, training then gets the whole budget.
        elastic: Whether the members may change.
        local_ranks: The number of ranks on this host.
        available_bytes: Host memory that training leaves free. By default it is measured, within cgroup limits.
    """
    if setting != "auto":
        return parse_bytes(setting, field="snapshot.staging")
    available = available_memory() if available_bytes is None else max(0, available_bytes)
    share = int(AVAILABLE_FRACTION * available / local_ranks)
    cpu_bytes = ELASTIC_STAGING_BYTES if elastic else CPU_STAGING_BYTES
    return share if on_gpu else min(share, 0 if budgeted else cpu_bytes)


@dataclass(frozen=True)
class OomKills:
    """The number of processes ended by the kernel's OOM killer.

    Args:
        own: True if the count covers only this process's cgroup, and False if it covers the whole host.
    """

    count: int
    own: bool


def memory_kills(root: Path = CGROUP_ROOT, own: Path = OWN_CGROUPS, host: Path = Path("/proc/vmstat")) -> OomKills:
    """Count the OOM kills in this process's cgroup, or on the host if there is no count per cgroup."""
    for folder in list_cgroup_folders("memory", root, own):
        count = _oom_kill_count(folder / "memory.events")
        count = _oom_kill_count(folder / "memory.oom_control") if count is None else count
        if count is not None:
            return OomKills(count, own=True)
    return OomKills(_oom_kill_count(host) or 0, own=False)


@functools.cache
def _version(package: str) -> str:
    if package == "trainingkit":
        return __version__  # The metadata of an editable installation keeps the version that it was installed with.
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return "not installed"


def _cpuinfo(*keys: str) -> str | None:
    """Return the value of the first line of /proc/cpuinfo that starts with one of `keys`."""
    path = Path("/proc/cpuinfo")
    lines = path.read_text(encoding="utf-8", errors="replace").splitlines() if path.exists() else []
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(keys)), None)


def _srun_cores(env: Mapping[str, str]) -> int | None:
    """Count the cores that srun reserved for this task. Return None if they are shared or srun is not used."""
    if find_place(env).launcher != "srun":
        return None
    requested = env.get("SLURM_CPUS_PER_TASK", "")
    if requested.isdecimal() and int(requested) > 0:
        return min(physical_cores(), int(requested))
    return physical_cores() if "mask_cpu" in env.get("SLURM_CPU_BIND", "") else None


def _page_cache_bytes(folder: Path) -> int:
    """Return the size of the reclaimable page cache in bytes."""
    rows = dict(line.split(" ", 1) for line in _read_text(folder / "memory.stat").splitlines() if " " in line)
    return int(rows.get("total_inactive_file", rows.get("inactive_file", "0")))


def _oom_kill_count(counters: Path) -> int | None:
    return next((int(row.split()[1]) for row in _read_text(counters).splitlines() if row.startswith("oom_kill ")), None)


def list_cgroup_folders(controller: str, root: Path, membership_file: Path) -> Iterator[Path]:
    """Yield the folder of this process's cgroup and of each ancestor. In a container there may be only one."""
    for line in _read_text(membership_file).splitlines():
        _, names, path = line.split(":", 2)
        if names and controller not in names.split(","):
            continue
        top = root / controller if names else root
        group = top / path.strip("/")
        yield from (folder for folder in (group, *group.parents) if folder == top or top in folder.parents)


def _read_text(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return ""


def is_wsl() -> bool:
    """Return whether this is the Windows Subsystem for Linux, or a container in it."""
    return "microsoft" in platform.release().lower()
