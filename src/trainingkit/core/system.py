"""Refuse operating systems other than Linux, and provide a system call that conda's builds of Python lack."""

from __future__ import annotations

import ctypes
import os
import sys

from trainingkit.core.errors import ConfigError

_NAMES = {"darwin": "macOS", "win32": "Windows", "cygwin": "Windows"}
_MFD_CLOEXEC = 1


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
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
