"""Limits of a container or a batch system: cgroup limits of CPU time and memory, versions 1 and 2."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")


def cpu_quota(root: Path = ROOT, own: Path = OWN) -> float | None:
    """Return this process's CPU quota in cores, or None if it is unlimited."""
    found = []
    for folder in _folders("cpu", root, own):
        quota, _, period = _text(folder / "cpu.max").partition(" ")
        quota = quota or _text(folder / "cpu.cfs_quota_us")
        period = period or _text(folder / "cpu.cfs_period_us")
        if quota.isdecimal() and period.isdecimal() and int(period) > 0:
            found.append(int(quota) / int(period))
    return min(found, default=None)


def available_memory(root: Path = ROOT, own: Path = OWN) -> int:
    """Return the bytes available to this process, given the host's free memory and all cgroup limits."""
    free = [psutil.virtual_memory().available]
    for folder in _folders("memory", root, own):
        limit = _text(folder / "memory.max") or _text(folder / "memory.limit_in_bytes")
        used = _text(folder / "memory.current") or _text(folder / "memory.usage_in_bytes")
        if limit.isdecimal() and used.isdecimal():
            free.append(max(0, int(limit) - int(used) + _page_cache_bytes(folder)))
    return min(free)


def _page_cache_bytes(folder: Path) -> int:
    """Return the size of the reclaimable page cache in bytes."""
    rows = dict(line.split(" ", 1) for line in _text(folder / "memory.stat").splitlines() if " " in line)
    return int(rows.get("total_inactive_file", rows.get("inactive_file", "0")))


def _folders(controller: str, root: Path, own: Path) -> Iterator[Path]:
    """List this process's cgroup folders, from its own up to the root. In a container the two may coincide."""
    for line in _text(own).splitlines():
        _, names, path = line.split(":", 2)
        if names and controller not in names.split(","):
            continue
        top = root / controller if names else root
        group = top / path.strip("/")
        yield from (folder for folder in (group, *group.parents) if folder == top or top in folder.parents)


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return ""


@dataclass(frozen=True)
class OomKills:
    """The number of processes ended by the kernel's OOM killer.

    Args:
        own: True if the count covers only this process's cgroup, and False if it covers the whole host.
    """

    count: int
    own: bool


def memory_kills(root: Path = ROOT, own: Path = OWN, host: Path = Path("/proc/vmstat")) -> OomKills:
    """Count the OOM kills in this process's cgroup, or on the host if there is no count per cgroup."""
    for folder in _folders("memory", root, own):
        count = _oom_kill(folder / "memory.events")
        count = _oom_kill(folder / "memory.oom_control") if count is None else count
        if count is not None:
            return OomKills(count, own=True)
    return OomKills(_oom_kill(host) or 0, own=False)


def _oom_kill(counters: Path) -> int | None:
    return next((int(row.split()[1]) for row in _text(counters).splitlines() if row.startswith("oom_kill ")), None)
