"""Run AdamW with 8-bit states in fused kernels, which match the generic path up to rounding.

On a CPU, the work is split into fixed-size Numba tasks that run on as many threads as torch uses. The result does not
depend on the number of threads. A GPU takes one kernel call per parameter, and does not synchronize with the host.
"""

from __future__ import annotations

import functools
import importlib.util
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from trainingkit.compat.tensors import version
from trainingkit.kernels.adamw import Coefficients, adamw_check
from trainingkit.kernels.reference.adamw import BLOCK, PER_BLOCK, ZERO, block_key, encoded_bytes, phases

CPU_SETTINGS = {"amsgrad": False, "maximize": False, "differentiable": False}
"""The parameter group settings that the Numba kernel supports."""
TASK_ELEMENTS = 1 << 17
"""Elements per task, a multiple of the block size. One task takes a fraction of a millisecond."""

UNSUPPORTED_ON_GPU = ("amsgrad", "maximize", "differentiable", "capturable")
GPU_DTYPES = (torch.float32, torch.bfloat16)
_host_counters = WeakIdKeyDictionary()
"""The tensor version and value of each step counter, which `AdamW(fused=True)` keeps on the GPU."""


def supports_cpu_step(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameter: Tensor, state: Mapping[str, Any]
) -> bool:
    """Return whether the Numba kernel supports this parameter."""
    assert parameter.grad is not None
    return (
        type(optimizer) is torch.optim.AdamW
        and parameter.device.type == "cpu"
        and parameter.dtype == parameter.grad.dtype == torch.float32
        and all(group[name] == value for name, value in CPU_SETTINGS.items())
        and _has_encoded_moments(state)
        and _has_numba()
    )


def cpu_tasks(
    group: Mapping[str, Any], weight: Tensor, gradient: Tensor, state: Mapping[str, Any]
) -> Iterator[Callable[[], None]]:
    """Split one step on flat tensors into tasks that can run in parallel and update the states in place."""
    import numpy as np

    state["step"].add_(1)
    step, (beta1, beta2), lr = int(state["step"]), group["betas"], float(group["lr"])
    rates = (1 / math.sqrt(1 - beta2**step), group["eps"], lr / (1 - beta1**step), 1 - lr * group["weight_decay"])
    scalars = tuple(np.float32(number) for number in (beta1, 1 - beta1, beta2, 1 - beta2, *rates))
    arrays = [tensor.numpy() for tensor in (weight, gradient, state["exp_avg"], state["exp_avg_sq"])]
    whole = len(weight) // BLOCK * BLOCK
    for start in range(0, len(weight), TASK_ELEMENTS):
        for first, stop in (
            (start, min(start + TASK_ELEMENTS, whole)),
            (max(start, whole), min(start + TASK_ELEMENTS, len(weight))),
        ):
            if first < stop:
                values, codes = slice(first, stop), slice(encoded_bytes(first), encoded_bytes(stop))
                part = [array[where] for array, where in zip(arrays, (values, values, codes, codes), strict=True)]
                keys = (block_key(first, step, square=False), block_key(first, step, square=True), PER_BLOCK)
                yield functools.partial(_run_kernel, part, scalars, tuple(np.uint32(key) for key in keys))


def run_tasks(calls: Iterable[Callable[[], None]]) -> None:
    """Run the tasks on as many threads as torch uses."""
    waiting = list(calls)
    remaining, threads = iter(waiting), min(torch.get_num_threads(), len(waiting))

    def work() -> None:
        for call in remaining:
            call()

    if threads < 2:
        work()
        return
    with ThreadPoolExecutor(threads - 1, "optimizer") as pool:  # a persistent pool would not survive a fork
        others = [pool.submit(work) for _ in range(threads - 1)]
        work()
    for other in others:
        other.result()


def _run_kernel(arrays: list[Any], scalars: tuple[Any, ...], keys: tuple[Any, ...]) -> None:
    """Run the kernel on whole blocks, or on one zero-padded partial block."""
    import numpy as np

    scratch = (_rounding_phases(), np.empty(BLOCK, np.float32), np.empty(BLOCK, np.float32))
    count = len(arrays[0])
    if count % BLOCK == 0:
        _compiled_adamw_kernel()(*arrays, scalars, keys, *scratch)
        return
    values, codes = (np.zeros((2, BLOCK), np.float32), np.full((2, encoded_bytes(BLOCK)), ZERO, np.uint8))
    filled = [*values, *codes]
    for full, array in zip(filled, arrays, strict=True):
        full[: len(array)] = array
    _compiled_adamw_kernel()(*filled, scalars, keys, *scratch)
    for full, array in zip(filled, arrays, strict=True):
        array[:] = full[: len(array)]


@functools.cache
def _rounding_phases() -> Any:
    return phases().numpy()


@functools.cache
def _has_numba() -> bool:
    return sys.byteorder == "little" and importlib.util.find_spec("numba") is not None


@functools.cache
def _compiled_adamw_kernel() -> Callable[..., Any]:
    from trainingkit.kernels.numba.adamw import adamw
    from trainingkit.kernels.numba.options import driver

    return driver(adamw, "bytes")


def try_gpu_step(
    optimizer: torch.optim.Optimizer,
    group: Mapping[str, Any],
    weight: Tensor,
    gradient: Tensor,
    state: Mapping[str, Any],
) -> bool:
    """Update flat weights and their encoded states in place, or return False if no GPU kernel supports them."""
    if type(optimizer) is not torch.optim.AdamW or not weight.is_cuda:
        return False
    supported = (
        weight.dtype in GPU_DTYPES
        and gradient.dtype in GPU_DTYPES
        and not any(group[name] for name in UNSUPPORTED_ON_GPU)
        and _has_encoded_moments(state)
    )
    kernel = adamw_check(str(weight.device)).fastest if supported else None
    if kernel is None:
        return False
    step = _increment_step(state["step"])
    scalars = Coefficients.at(step, float(group["lr"]), group["betas"], group["eps"], group["weight_decay"])
    kernel.step(weight, gradient, state["exp_avg"], state["exp_avg_sq"], scalars, step)
    return True


def _has_encoded_moments(state: Mapping[str, Any]) -> bool:
    return all(name in state and state[name].dtype == torch.uint8 for name in ("exp_avg", "exp_avg_sq"))


def _increment_step(counter: Tensor) -> int:
    """Increment a step counter and return its value. This waits for the GPU only if other code changed the counter."""
    last_version, value = _host_counters.get(counter) or (None, 0)
    value = (value if last_version == version(counter) else int(counter)) + 1
    counter.fill_(value)
    _host_counters[counter] = version(counter), value
    return value
