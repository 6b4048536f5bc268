"""A pytest plugin that keeps compiled Numba kernels between clones and worktrees.

Numba caches kernels beside their source, so each new clone would compile them again. A kernel's name holds a digest of
its source, and Numba checks its own version and the CPU, so a kernel from another clone is either valid or ignored.
"""

from __future__ import annotations

import contextlib
import os
import zipfile
from pathlib import Path

import pytest

KERNELS = Path(__file__).parents[1] / "src" / "trainingkit" / "kernels"
CACHE_HOME = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
"""The user's cache folder. It is read at import, because `determinism` later replaces it."""
ARCHIVE = CACHE_HOME / "trainingkit" / "test-kernels.zip"
PATTERN = "*.nb[ic]"
"""Numba's index and data files. They must come from one clone, so they are kept and restored as a whole."""


def restore(archive: Path, folder: Path) -> None:
    """Extract the archive into `folder`, unless that has kernels of its own or the archive is damaged."""
    if any(folder.rglob(PATTERN)):
        return
    with contextlib.suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(archive) as kept:
        if kept.testzip() is None:
            kept.extractall(folder)


def keep(folder: Path, archive: Path) -> None:
    """Replace the archive atomically with the kernels in `folder`. An unwritable cache is ignored."""
    partial = archive.with_suffix(f".{os.getpid()}")
    with contextlib.suppress(OSError):
        archive.parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(partial, "w") as kept:
            for path in folder.rglob(PATTERN):
                kept.write(path, path.relative_to(folder))
        partial.replace(archive)


def pytest_configure(config: pytest.Config) -> None:
    """Restore the kernels before the workers start, and keep them after the workers have ended."""
    if hasattr(config, "workerinput") or "NUMBA_CACHE_DIR" in os.environ:
        return
    restore(ARCHIVE, KERNELS)
    config.add_cleanup(lambda: keep(KERNELS, ARCHIVE))
