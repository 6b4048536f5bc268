"""Compiler options and launch helpers for all Triton kernels.

Rounding is part of the wire format. Fused multiply-add is therefore disabled, and divisions use `div_rn`, because plain
division is approximate on a GPU.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
import triton
from triton.runtime import driver

from trainingkit.compat.triton import CompilingDriver
from trainingkit.kernels.triton_support import is_interpreted

MAX_THREADS = 1024
"""Maximum threads per program, on both NVIDIA and AMD GPUs."""
VALUES_PER_THREAD = 16
MAX_TILE = MAX_THREADS * VALUES_PER_THREAD

jit: Callable[[Callable[..., Any]], Any] = triton.jit
"""Decorator of the functions that run on the device."""
constexpr_function: Any = triton.constexpr_function
"""Decorator of the functions that run at compile time."""


def jit_for_any(*names: str) -> Callable[[Callable[..., Any]], Any]:
    """Return a `jit` whose binary serves any value of the named arguments.

    By default, Triton compiles separate variants for addresses and integers that are multiples of 16, and for 1.
    """
    return triton.jit(do_not_specialize=list(names))


def lanes(count: int, minimum: int = 1) -> int:
    """Return the smallest power of two that is at least `count` and `minimum`."""
    return 1 << (max(count, minimum) - 1).bit_length()


def launch(
    kernel: Any,
    grid: tuple[int, ...],
    tile: int,
    *arguments: Any,
    per_thread: int = VALUES_PER_THREAD,
    **constants: Any,
) -> None:
    """Run `kernel` in programs of `tile` values, on the current stream of the first argument's device."""
    with torch.cuda.device_of(arguments[0]):
        active: Any = None if is_interpreted() else driver.active
        options = _options(active.get_current_device(), tile // per_thread) if active else {}
        if isinstance(active, CompilingDriver):
            kernel.warmup(*arguments, grid=grid, **constants, **options)
        else:
            kernel[grid](*arguments, **constants, **options)


@functools.cache
def _options(current_device: object, threads: int) -> dict[str, Any]:
    """Return the compiler options for the current GPU. A warp has 32 threads, but 64 on AMD's data center GPUs."""
    target: Any = driver.active.get_current_target()
    return {"num_warps": max(min(threads, MAX_THREADS) // target.warp_size, 1), "enable_fp_fusion": False}
