"""Refuse operating systems other than Linux, and provide the system calls that conda's builds of Python lack."""

from __future__ import annotations

import ctypes
import os
import sys

from trainingkit.core.errors import ConfigError

_NAMES = {"darwin": "macOS", "win32": "Windows", "cygwin": "Windows"}
_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434


def require_linux() -> None:
    """Raise ConfigError on any other operating system."""
    system: str = sys.platform
    if not system.startswith("linux"):
        raise ConfigError(
            "TrainingKit runs only on Linux.",
            found=_NAMES.get(system, system),
            next_step="On Windows, run `wsl --install`, and install TrainingKit inside WSL2, which can use an NVIDIA "
            "GPU. On any system, you can build a Linux container from the Dockerfile in TrainingKit's repository.",
        )


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, like `os.memfd_create`."""
    return _call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, like `os.pidfd_open`."""
    return _call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def _call_libc(function: str, *arguments: int | bytes) -> int:
    result = getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
