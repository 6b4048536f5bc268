"""Share installed packages with another virtual environment, instead of downloading them again.

Files are hard links where the file system allows that. Replace such a file instead of changing its content or owner.
"""

from __future__ import annotations

import importlib.util
import shutil
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

from packaging.utils import canonicalize_name


def packages_folder(environment: Path) -> Path:
    """Return the `site-packages` of a virtual environment of this Python."""
    return environment / Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)


def link_pytorch(environment: Path) -> None:
    """Add PyTorch, Triton and CUDA's libraries to an environment. PyTorch's small dependencies are left out."""
    for package in metadata.distributions():
        name = canonicalize_name(package.name)
        if name in ("torch", "triton") or name.startswith(("nvidia-", "cuda-")):
            link_package(package, environment)


def link_package(package: metadata.Distribution, environment: Path) -> None:
    """Add a package to an environment with its bytecode and programs, but without its dependencies."""
    packages = packages_folder(environment)
    for file in package.files or ():
        source = Path(file.locate())
        if file.parent.name == "bin" and file.parts[0] == "..":
            _copy_program(source, environment / "bin")
        elif file.parts[0] != "..":
            _link_file(source, packages / file)
            if file.suffix == ".py":
                bytecode = importlib.util.cache_from_source(str(file))
                _link_file(Path(package.locate_file(bytecode)), packages / bytecode)


def _copy_program(source: Path, programs: Path) -> None:
    first_line, _, rest = source.read_bytes().partition(b"\n")
    if first_line.startswith(b"#!"):
        first_line = f"#!{programs / 'python'}".encode()
    program = programs / source.name
    program.write_bytes(first_line + b"\n" + rest)
    program.chmod(0o755)


def _link_file(source: Path, target: Path) -> None:
    if target.exists() or not source.exists():
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        target.hardlink_to(source)
    except OSError:
        shutil.copy2(source, target)
