"""Skip a test that needs a system program or a privilege which this machine lacks.

With `REQUIRE_PROGRAMS=1`, which CI sets, a missing program fails the test instead.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

REQUIRED_VARIABLE = "REQUIRE_PROGRAMS"


def require_program(*names: str, path: str | None = None) -> str:
    """Return the path of a program, given its alternative names, or skip the test."""
    for name in names:
        if program := shutil.which(name, path=path):
            return program
    reason = f"needs the program {names[0]}, which is not on the PATH"
    if os.environ.get(REQUIRED_VARIABLE) == "1":
        pytest.fail(f"{REQUIRED_VARIABLE}=1 forbids skipping this test. It {reason}.", pytrace=False)
    pytest.skip(reason)


def require_compiler() -> str:
    """Return the C++ compiler that `torch.compile` would use, or skip the test."""
    return require_program((os.environ.get("CXX", "").split() or ["g++"])[0])


def require_lab() -> None:
    """Skip the test unless netlab can run. This does not call netlab, so a bug in it cannot cause a skip."""
    for name in ("ip", "tc", "unshare"):
        require_program(name)
    flags = "-nmp" if os.geteuid() == 0 else "-rnmp"
    _require_success(["unshare", flags, "--fork", "true"], "needs permission to create namespaces")


@contextlib.contextmanager
def small_file_system(folder: Path, size: str) -> Iterator[Path]:
    """Create `folder` and mount a tmpfs of `size` on it, or skip the test."""
    folder.mkdir()
    mount, umount = require_program("mount"), require_program("umount")
    _require_success([mount, "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(folder)], "needs permission to mount")
    try:
        yield folder
    finally:
        subprocess.run([umount, "-l", folder], check=True)


def _require_success(command: list[str], reason: str) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode:
        pytest.skip(f"{reason}: {' '.join(ended.stderr.split())}")
