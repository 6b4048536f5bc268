"""Wrappers for system calls that Python lacks, such as mount, and helpers for namespaces. Each raises OSError."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import signal
from collections.abc import Iterator
from pathlib import Path

MS_RDONLY = 1
MS_REMOUNT = 32
MS_BIND = 4096
MS_REC = 16384
MS_PRIVATE = 1 << 18
MNT_DETACH = 2
PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check_errno(result: int, call: str) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{call}: {os.strerror(number)}")


def mount(source: str, target: str, kind: str = "", flags: int = 0) -> None:
    """Call mount(2) without file system options."""
    arguments = (source.encode(), target.encode(), kind.encode() or None, ctypes.c_ulong(flags), None)
    _check_errno(_libc().mount(*arguments), f"mount {target}")


def unmount(target: str, flags: int = 0) -> None:
    """Call umount2(2)."""
    _check_errno(_libc().umount2(target.encode(), flags), f"umount {target}")


def die_with_parent() -> None:
    """Have the kernel kill this process when the thread that forked it ends."""
    _check_errno(_libc().prctl(PR_SET_PDEATHSIG, signal.SIGKILL), "prctl")


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, like `os.pidfd_open`, which conda's builds of Python lack."""
    descriptor = _libc().syscall(SYS_PIDFD_OPEN, pid, 0)
    _check_errno(descriptor, "pidfd_open")
    return descriptor


def open_namespace(kind: str) -> int:
    """Open this process's namespace of the given kind, such as "net" or "uts"."""
    return os.open(f"/proc/self/ns/{kind}", os.O_RDONLY | os.O_CLOEXEC)


@contextlib.contextmanager
def inside(handle: int) -> Iterator[None]:
    """Temporarily enter another network namespace. The process must be single-threaded."""
    home = open_namespace("net")
    try:
        os.setns(handle)
        yield
    finally:
        os.setns(home)
        os.close(home)


def map_to_root(uid: int, gid: int) -> None:
    """Map root in a new user namespace to `uid` and `gid` outside it."""
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"0 {uid} 1")
    Path("/proc/self/gid_map").write_text(f"0 {gid} 1")
