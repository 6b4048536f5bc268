"""Compile the sources in native/ against the installed PyTorch, and cache the library by content hash."""

from __future__ import annotations

import ctypes
import fcntl
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from simulated_cuda import cuda_symbols

SOURCES = Path(__file__).with_name("native")
CORE = ("ordering.cpp", "hazards.cpp", "reporting.cpp", "cuda_libraries.cpp")
"""These do not include PyTorch's headers, so optimizing them takes little time."""


class BuildError(Exception):
    """The simulated device cannot be built on this machine."""


def torch_folder() -> Path:
    """Locate PyTorch without importing it."""
    return Path(str(importlib.metadata.distribution("torch").locate_file("torch")))


def simulation_obstacle() -> str | None:
    """Return why this machine's tests cannot or should not use the simulated device, or None if they can."""
    if (torch_folder() / "lib/libtorch_hip.so").exists():
        return "the simulated device needs a CPU or CUDA build of PyTorch"
    if _has_real_gpu():
        return "set CUDA_VISIBLE_DEVICES= to use the simulated device instead of the real GPU"
    return None


def _has_real_gpu() -> bool:
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    # This process must not import torch before the choice is made.
    probe = "import sys, torch; sys.exit(not torch.cuda.is_available())"
    return subprocess.run([sys.executable, "-c", probe], capture_output=True, check=False).returncode == 0


def build_library() -> Path:
    """Return the path of the shared library, compiling it unless it is cached."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "trainingkit-simulated-cuda"
    library = cache / f"{_content_hash()}.so"
    if library.exists():
        return library
    cache.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            _compile(library)
    return library


def _content_hash() -> str:
    digest = hashlib.sha256(f"{torch_folder().resolve()} {importlib.metadata.version('torch')}".encode())
    for path in (Path(__file__), Path(cuda_symbols.__file__), *sorted(SOURCES.iterdir())):
        digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def _compile(library: Path) -> None:
    torch = torch_folder().resolve()
    with tempfile.TemporaryDirectory(dir=library.parent) as name, ThreadPoolExecutor() as threads:
        folder = Path(name)
        bindings = sorted(path.name for path in SOURCES.glob("*.cpp") if path.name not in CORE)
        jobs = []
        # Parsing PyTorch's headers takes most of the time, so all files that need them form one translation unit.
        for unit, files, level in (("core.cpp", CORE, "-O2"), ("bindings.cpp", bindings, "-O0")):
            (folder / unit).write_text("".join(f'#include "{SOURCES / file}"\n' for file in files))
            flags = (
                "-std=c++20",
                level,
                "-DNDEBUG",
                "-fPIC",
                "-fvisibility-inlines-hidden",
                f"-isystem{torch}/include",
            )
            jobs.append(threads.submit(_run_compiler, folder, *flags, "-c", unit))
        for job in jobs:
            job.result()
        _link(folder, torch / "lib")
        (folder / "libc10_cuda.so").replace(library.with_name("libc10_cuda.so"))
        (folder / "library.so").replace(library)


def _link(folder: Path, torch_libraries: Path) -> None:
    """Link library.so under the SONAME of libtorch_cuda.so, with an empty libc10_cuda.so as a dependency.

    The dynamic loader loads each SONAME once, so a CUDA build that is imported later does not load its own two.
    """
    (folder / "empty.cpp").touch()
    _run_compiler(folder, "-shared", "empty.cpp", "-Wl,-soname,libc10_cuda.so", "-o", "libc10_cuda.so")
    (folder / "placeholders.cpp").write_text(cuda_symbols.placeholder_source(torch_libraries))
    _run_compiler(folder, "-std=c++20", "-fPIC", f"-I{SOURCES}", "-c", "placeholders.cpp")
    _run_compiler(
        folder,
        *("-shared", "core.o", "bindings.o", "placeholders.o", "-Wl,-soname,libtorch_cuda.so", "-o", "library.so"),
        *("-Wl,--no-as-needed", "libc10_cuda.so", "-Wl,-rpath,$ORIGIN"),
        *(f"-L{torch_libraries}", f"-Wl,-rpath,{torch_libraries}", "-ltorch_cpu", "-lc10"),
    )


def _run_compiler(folder: Path, *arguments: str) -> None:
    compiler = os.environ.get("CXX", "g++")
    if shutil.which(compiler) is None:
        raise BuildError(f"the C++ compiler {compiler} is not installed")
    result = subprocess.run([compiler, *arguments], cwd=folder, capture_output=True, text=True, check=False)
    if result.returncode:
        errors = [line for line in result.stderr.splitlines() if "error" in line]
        raise BuildError("\n".join([f"{compiler} exited with code {result.returncode}", *errors[:10]]))
