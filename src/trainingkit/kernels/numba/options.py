"""Numba options, and the specialization of templates into one entry point (a driver) per number format.

Numba's cache key ignores the functions that a function calls. A driver's name therefore includes its format and a
digest of this package's source, so that it never loads a stale cache entry.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable
from pathlib import Path
from types import FunctionType
from typing import Any

import numpy as np
from numba import njit
from numba.core.registry import cpu_target

from trainingkit.compat.numba import cache_if_possible

COMMON_OPTIONS: dict[str, Any] = {
    "nogil": True,
    "fastmath": False,
    "boundscheck": False,
    "error_model": "numpy",
    "_nrt": False,
}
"""Options for all functions: no GIL, no threads, strict IEEE arithmetic and no allocation. Reference counting of slices
would cost more than the arithmetic, so callers pass in scratch memory.
"""
CALLEE_OPTIONS: dict[str, Any] = {**COMMON_OPTIONS, "no_cpython_wrapper": True, "no_cfunc_wrapper": True}
DRIVER_OPTIONS: dict[str, Any] = {**COMMON_OPTIONS, "no_cfunc_wrapper": True}

compiled: Callable[..., Any] = njit(**CALLEE_OPTIONS)
"""Decorator of the functions that drivers call; they are compiled into the driver."""

inlined: Callable[..., Any] = njit(forceinline=True, **CALLEE_OPTIONS)
"""Decorator for functions called per block or value, since a call with arrays costs as much as encoding 64 values. Use
it sparingly, because every caller compiles a copy.
"""

inlined_once: Callable[..., Any] = njit(inline="always", **CALLEE_OPTIONS)
"""Decorator for a function with a single caller, which is compiled only as part of that caller."""

START = np.int64(0)
"""Zero as int64. Numba gives a literal 0 its own type, which would compile the callee a second time."""


def targets(feature: str) -> bool:
    """Return whether Numba compiles for a CPU feature, such as "avx2". It can be configured for a generic CPU."""
    context: Any = cpu_target.target_context
    return f"+{feature}" in context.codegen().magic_tuple()[2].split(",")


@functools.cache
def source_digest() -> str:
    """Return a 12-digit hex digest of this package's source files, and of the sizes that it imports."""
    folder = Path(__file__).parent
    digest = hashlib.sha256((folder.parent / "tile_sizes.py").read_bytes())
    for path in sorted(folder.rglob("*.py")):
        digest.update(path.relative_to(folder).as_posix().encode() + b"\0" + path.read_bytes())
    return digest.hexdigest()[:12]


def specialize(template: Callable[..., Any], tag: str, **names: Any) -> FunctionType:
    """Return a renamed copy of `template` in which the given globals are replaced."""
    assert isinstance(template, FunctionType)
    name = f"{template.__name__}_{tag}"
    code = template.__code__.replace(co_name=name, co_qualname=name)
    copy = FunctionType(code, {**template.__globals__, **names}, name, template.__defaults__)
    copy.__module__ = template.__module__
    return copy


def driver(template: Callable[..., Any], tag: str, **names: Any) -> Callable[..., Any]:
    """Compile a copy of `template` with `names` as its globals, cached on disk by `tag` and the source digest."""
    kernel = njit(**DRIVER_OPTIONS)(specialize(template, f"{tag}_{source_digest()}", **names))
    cache_if_possible(kernel)
    return kernel
