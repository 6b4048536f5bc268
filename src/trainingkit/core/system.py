"""Refuse operating systems other than Linux, before any module is imported that fails on them."""

from __future__ import annotations

import sys

from trainingkit.core.errors import ConfigError

_NAMES = {"darwin": "macOS", "win32": "Windows", "cygwin": "Windows"}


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
