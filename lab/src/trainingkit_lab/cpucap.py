"""Simulate a slower machine by limiting a process's CPU time with a cgroup (version 1 or 2).

    with capped(worker.pid, 0.25) as cap:   # a quarter of a core, including threads and future children
        ...
        cap.change(0.5)                     # change the speed during the run

The kernel grants CPU time in periods of 10 ms. The cap equals the speed only for a single-threaded worker, and only if
all caps together leave some cores idle. Requires write access to the cgroup file system.

`host_limits` also limits memory, for processes that start later and may be killed for exceeding it.
"""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.cluster.machine import CGROUP_ROOT
from trainingkit.core.errors import ClusterError, ConfigError

PERIOD_US = 10_000
MIN_QUOTA_US = 1_000
"""The kernel's minimum quota. Smaller shares use a longer period instead."""
_NEEDS_ROOT = "Run it as root on the machine itself, or in a container that may write to /sys/fs/cgroup."


class CpuCap:
    """The cgroup that limits one process.

    Args:
        folder: The cgroup's folder.
        original: The folder of the process's original cgroup.
    """

    def __init__(self, folder: Path, original: Path) -> None:
        self._folder = folder
        self._original = original

    def command(self, argv: Sequence[str]) -> list[str]:
        """Return a command that runs `argv` in this cgroup, sharing its CPU limit with the other processes."""
        return ["sh", "-c", 'echo 0 > "$0" && exec "$@"', str(self._folder / "cgroup.procs"), *argv]

    def change(self, share: float) -> None:
        """Set the limit, in cores. Raise `ConfigError` if it is not positive."""
        quota_us, period_us = quota_and_period(share)
        if (self._folder / "cpu.max").exists():
            (self._folder / "cpu.max").write_text(f"{quota_us} {period_us}")
            return
        (self._folder / "cpu.cfs_period_us").write_text(str(period_us))
        (self._folder / "cpu.cfs_quota_us").write_text(str(quota_us))

    def remove(self) -> None:
        """Move the remaining processes back to the original cgroup, and delete this one."""
        for pid in (self._folder / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                (self._original / "cgroup.procs").write_text(pid)
        self._folder.rmdir()


@contextlib.contextmanager
def capped(pid: int, share: float, *, root: Path = CGROUP_ROOT, proc: Path = Path("/proc")) -> Iterator[CpuCap]:
    """Limit a process to `share` cores for the duration of the context.

    Args:
        root: The mount point of the cgroup file system.
        proc: The mount point of procfs.

    Raises:
        ConfigError: If `share` is not positive.
        ClusterError: If the process does not exist, or a CPU cgroup cannot be created.
    """
    quota_and_period(share)
    original, parent = _find_cgroups(pid, root, proc)
    folder = parent / f"trainingkit-cap-{pid}-{os.getpid()}"
    cap = CpuCap(folder, original)
    with contextlib.ExitStack() as stack:
        try:
            folder.mkdir()
            stack.callback(cap.remove)
            cap.change(share)
            (folder / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            raise ClusterError(
                "The process cannot be capped.",
                field=str(folder),
                found=error.strerror or str(error),
                expected="permission to create a cgroup and move a process into it",
                next_step=_NEEDS_ROOT,
            ) from error
        yield cap


@dataclass(frozen=True)
class HostLimits:
    """The cgroups of a simulated host. They are the same folder in version 2, or without a memory limit."""

    cpu: Path
    memory: Path

    def oom_kills(self) -> int:
        """Return how many processes the kernel has killed for exceeding the memory limit."""
        files = (self.memory / name for name in ("memory.events", "memory.oom_control"))
        return sum(map(int, re.findall(r"oom_kill (\d+)", "".join(f.read_text() for f in files if f.exists()))))


def enter_cgroup(folder: Path) -> None:
    """Move this process into a cgroup."""
    (folder / "cgroup.procs").write_text("0")


@contextlib.contextmanager
def host_limits(share: float, memory_bytes: int | None = None) -> Iterator[HostLimits]:
    """Create empty cgroups with `share` cores and `memory_bytes` without swap, for the duration of the context.

    Raises:
        ClusterError: If the cgroups cannot be created.
    """
    name = f"trainingkit-host-{uuid.uuid4().hex}"
    with contextlib.ExitStack() as stack:

        def create(controller: str) -> Path:
            original, parent = _find_cgroups(os.getpid(), CGROUP_ROOT, Path("/proc"), controller)
            if not (folder := parent / name).exists():
                folder.mkdir()
                stack.callback(CpuCap(folder, original).remove)
            return folder

        try:
            cpu = memory = create("cpu")
            CpuCap(cpu, cpu.parent).change(share)
            if memory_bytes is not None:
                memory = create("memory")
                is_version_2 = (memory / "memory.max").exists()
                (memory / ("memory.max" if is_version_2 else "memory.limit_in_bytes")).write_text(str(memory_bytes))
                if (swap := memory / ("memory.swap.max" if is_version_2 else "memory.swappiness")).exists():
                    swap.write_text("0")
        except OSError as error:
            raise ClusterError(
                "The limits of a simulated host cannot be set.",
                field=str(error.filename or CGROUP_ROOT),
                found=error.strerror or str(error),
                expected="permission to create cgroups",
                next_step=_NEEDS_ROOT,
            ) from error
        yield HostLimits(cpu, memory)


def quota_and_period(share: float) -> tuple[int, int]:
    """Return the CPU quota and its period, in microseconds.

    >>> quota_and_period(0.25), quota_and_period(0.05)
    ((2500, 10000), (1000, 20000))
    """
    if not 0 < share < float("inf"):
        raise ConfigError(
            "The CPU limit must be positive.",
            field="share",
            found=share,
            expected="a number of cores above 0",
            next_step="Pass for example 0.25 for a quarter of a core.",
        )
    period_us = max(PERIOD_US, round(MIN_QUOTA_US / share))
    return max(MIN_QUOTA_US, round(share * period_us)), period_us


def _find_cgroups(pid: int, root: Path, proc: Path, controller: str = "cpu") -> tuple[Path, Path]:
    """Return the folder of the process's cgroup, and the folder in which a new cgroup can be created."""
    try:
        lines = (proc / str(pid) / "cgroup").read_text(encoding="ascii").splitlines()
    except OSError as error:
        raise ClusterError(
            "The process to limit cannot be found.",
            field="pid",
            found=f"{pid}: {error.strerror}",
            expected="a running process",
            next_step="Cap a worker after it has started and before it ends.",
        ) from error
    groups = {names: path.strip("/") for _, names, path in (line.split(":", 2) for line in lines)}
    for names, path in groups.items():
        if controller in names.split(",") and (root / controller / path).is_dir():
            return root / controller / path, root / controller / path
    original = root / groups.get("", "")
    for folder in (original, *original.parents):
        control = folder / "cgroup.subtree_control"
        if control.exists() and controller in control.read_text(encoding="ascii").split():
            return original, folder  # in version 2, a cgroup that delegates a controller cannot contain processes
        if folder == root:
            break
    raise ClusterError(
        f"This machine has no cgroups that can limit {'CPU time' if controller == 'cpu' else controller}.",
        field=str(root),
        found=f"no {controller!r} controller in the process's cgroups",
        expected=f"cgroups of version 1 or 2 with the controller {controller!r}",
        next_step=_NEEDS_ROOT,
    )
