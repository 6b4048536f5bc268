"""Generate the symbols that a CUDA build's Python bindings expect from PyTorch's CUDA libraries.

The simulator's library takes the place of those libraries, so that their kernels, hooks and allocator never register.
It must then define everything that libtorch_python.so imports from them. The generated definitions are weak, and
native/cuda_libraries.cpp overrides the few that have to work.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

CUDA_LIBRARIES = ("libtorch_cuda.so", "libc10_cuda.so", "libtorch_nvshmem.so")
PRELUDE = """\
#include <cxxabi.h>
#include "cuda_libraries.h"
"""


def placeholder_source(libraries: Path) -> str:
    """Return C++ source with a placeholder for each symbol. A CPU build in the folder `libraries` needs none."""
    replaced = [libraries / name for name in CUDA_LIBRARIES if (libraries / name).exists()]
    if not replaced:
        return ""
    imported = _symbols("--undefined-only", libraries / "libtorch_python.so")
    exported = _symbols("--defined-only", *replaced)
    # Each library carries its own copy of some functions of the C++ runtime.
    remaining = _symbols("--defined-only", libraries / "libtorch_cpu.so")
    needed = sorted((imported.keys() & exported.keys()) - remaining.keys())
    return PRELUDE + "".join(f'extern "C" {{ [[gnu::weak]] {_define(name, exported[name])} }}\n' for name in needed)


def _symbols(selection: str, *libraries: Path) -> dict[str, str]:
    """Return the letter with which `nm` classifies each dynamic symbol, by mangled name."""
    listing = subprocess.check_output(
        ["nm", "--dynamic", "--format=posix", "--no-sort", selection, *libraries], text=True
    )
    rows = (line.split() for line in listing.splitlines())
    return {row[0]: row[1] for row in rows if len(row) > 1}


def _define(name: str, kind: str) -> str:
    """Return the definition of a placeholder, which raises an error instead of crashing when it is used."""
    if kind in "TW":
        return f'void {name}() {{ simulated_cuda::refuse("{name}"); }}'
    if name.startswith("_ZTI"):  # pybind11 reads the name in the `type_info` of each class that it binds.
        return f'abi::__class_type_info {name}("{name.removeprefix("_ZTI")}");'
    if name.startswith("_ZTV"):
        return f"simulated_cuda::RefusingVtable {name};"
    # The only variable is the pointer to the caching allocator.
    return f"const void* {name} = simulated_cuda::refusingObject();"
