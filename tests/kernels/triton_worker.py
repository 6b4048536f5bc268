"""Run Triton kernels in a separate process, on a CUDA device if there is one.

Triton fixes its interpreter mode on first import, which PyTorch may trigger long before a test runs.
"""

from __future__ import annotations

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from typing import Any, NamedTuple

import numpy as np
import torch

from trainingkit.codec import Codec
from trainingkit.kernels import KERNELS, RowPlan, pick


class Outcome(NamedTuple):
    """A kernel's outputs for one encode and two decodes, as bytes."""

    finite: bool
    sound: bool
    message: bytes
    new_residual: bytes
    weighted: bytes
    summed: bytes


def start(**environment: str) -> ProcessPoolExecutor:
    """Create a pool of one worker process with these environment variables."""
    spawn = multiprocessing.get_context("spawn")
    return ProcessPoolExecutor(1, mp_context=spawn, initializer=_init_worker, initargs=(environment,))


def interpreter_env() -> dict[str, str]:
    """Return the environment that enables Triton's interpreter on a machine without a GPU."""
    return {} if torch.cuda.is_available() else {"TRITON_INTERPRET": "1"}


def _init_worker(environment: dict[str, str]) -> None:
    os.environ.update(environment)
    torch.set_num_threads(1)


def round_trip(
    kernel: str, plan: RowPlan, x: np.ndarray, residual: np.ndarray | None, base: np.ndarray, weight: float
) -> Outcome:
    """Encode `x` plus `residual`. Decode with `weight` twice, into a new tensor and accumulating onto `base`."""
    chosen = KERNELS.get(kernel)
    given, old, summed = (_to_kernel_device(array, chosen) for array in (x, residual, base))
    n_rows = given.numel() // plan.width
    message = torch.full((n_rows * plan.row_bytes,), 0xA5, dtype=torch.uint8, device=given.device)
    new_residual, weighted = torch.full_like(given, 3.0), torch.full_like(given, -5.0)
    finite = chosen.encode(plan, given, old, message, new_residual)
    sound = chosen.decode(plan, message, weighted, weight, False)
    sound &= chosen.decode(plan, message, summed, weight, True)
    return Outcome(finite, sound, *(_to_bytes(part) for part in (message, new_residual, weighted, summed)))


def without_new_residual(kernel: str, plan: RowPlan, x: np.ndarray) -> bytes:
    """Encode without an output residual, and return the message."""
    chosen = KERNELS.get(kernel)
    given = _to_kernel_device(x, chosen)
    message = torch.zeros(given.numel() // plan.width * plan.row_bytes, dtype=torch.uint8, device=given.device)
    assert chosen.encode(plan, given, None, message, None)
    return _to_bytes(message)


def decoded(kernel: str, plan: RowPlan, message: np.ndarray, accumulate: bool) -> tuple[bool, bytes, bool]:
    """Return whether the message is valid, its values, and whether decoding stayed within bounds."""
    chosen = KERNELS.get(kernel)
    code = torch.from_numpy(message.copy()).to(chosen.devices()[0])
    n = code.numel() // plan.row_bytes * plan.width
    room = torch.full((3 * n,), 4.0, device=code.device)
    sound = chosen.decode(plan, code, room[n : 2 * n], 0.75, accumulate)
    around = torch.cat([room[:n], room[2 * n :]])
    return sound, _to_bytes(room[n : 2 * n]), bool((around == 4.0).all())


def by_codec(kernel: str, spec: str, x: np.ndarray) -> tuple[bytes, bytes]:
    """Encode and decode with the public `Codec`, and return the message and the decoded values."""
    codec, device = Codec(spec, kernel=kernel), KERNELS.get(kernel).devices()[0]
    given = torch.from_numpy(x.copy()).to(device)
    message = torch.zeros(codec.message_bytes(len(x)), dtype=torch.uint8, device=device)
    out = torch.empty_like(given)
    assert codec.encode(given, None, message, None)
    codec.decode(message, out)
    return _to_bytes(message), _to_bytes(out)


def supports(plan: RowPlan) -> bool:
    """Return whether the Triton kernel supports a plan."""
    return KERNELS.get("triton").supports(plan)


def chosen_by_auto(plan: RowPlan, device: str) -> str:
    """Return the name of the kernel that "auto" selects."""
    chosen = pick("auto", plan, device)
    return next(name for name in KERNELS.names() if KERNELS.get(name) is chosen)


def _to_kernel_device(array: np.ndarray | None, kernel: Any) -> Any:
    return None if array is None else torch.from_numpy(array.copy()).to(kernel.devices()[0])


def _to_bytes(tensor: torch.Tensor) -> bytes:
    return tensor.cpu().numpy().tobytes()
