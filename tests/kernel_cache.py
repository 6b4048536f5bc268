"""A pytest plugin that keeps compiled Numba kernels between clones and worktrees.

Numba caches kernels beside their source, so each new clone would compile them again. A kernel's name holds a digest of
its source, and Numba checks the CPU, so a kernel from another clone is either valid or ignored.
"""

from __future__ import annotations

import contextlib
import os
import zipfile
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import pytest

KERNELS = Path(__file__).parents[1] / "src" / "trainingkit" / "kernels"
CACHE_HOME = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
"""The user's cache folder. It is read at import, because `determinism` later replaces it."""
PATTERN = "*.nb[ic]"
"""Numba's index and data files. They must come from one clone, so they are saved and restored as a whole."""


def restore_kernels(archive: Path, folder: Path) -> None:
    """Extract the archive into `folder`, unless that has kernels of its own. Stop at a damaged file."""
    if any(folder.rglob(PATTERN)):
        return
    with contextlib.suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(archive) as zip_file:
        # Data files sort before their index, so an interruption leaves no index without its data.
        for name in sorted(zip_file.namelist()):
            content = zip_file.read(name)
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            partial = path.with_name(f"{path.name}.{os.getpid()}")
            partial.write_bytes(content)
            partial.replace(path)


def save_kernels(folder: Path, archive: Path) -> None:
    """Replace the archive atomically with the kernels in `folder`, if there are any. Write errors are ignored."""
    paths = list(folder.rglob(PATTERN))
    if not paths:
        return
    partial = archive.with_suffix(f".{os.getpid()}")
    with contextlib.suppress(OSError):
        archive.parent.mkdir(parents=True, exist_ok=True)
        try:
            with zipfile.ZipFile(partial, "w") as zip_file:
                for path in paths:
                    zip_file.write(path, path.relative_to(folder))
            partial.replace(archive)
        finally:
            partial.unlink(missing_ok=True)


def _find_archive(config: pytest.Config) -> Path | None:
    """Return the archive of the installed Numba, or None if this process does not manage kernels."""
    if hasattr(config, "workerinput") or "NUMBA_CACHE_DIR" in os.environ:
        return None
    try:
        return CACHE_HOME / "trainingkit" / "test-kernels" / f"numba-{version('numba')}.zip"
    except PackageNotFoundError:
        return None


def pytest_configure(config: pytest.Config) -> None:
    """Restore the kernels before the workers start."""
    if archive := _find_archive(config):
        restore_kernels(archive, KERNELS)


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """Save the kernels if all tests have passed."""
    archive = _find_archive(session.config)
    if archive and exitstatus == pytest.ExitCode.OK:
        save_kernels(KERNELS, archive)
