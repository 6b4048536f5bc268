"""Choose the codec kernel for a message layout (`RowPlan`) and a device, and compile it before training."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.kernels.interface import KERNELS, Kernel, RowPlan, new_flag
from trainingkit.kernels.self_check import REFERENCE, SelfCheck, device_name, sample_gradient, warn_once

if TYPE_CHECKING:
    from torch import Tensor


PROBED_ROWS = 2
PROBED_VALUES = 4096
"""Row width at which dense codecs are checked. It fills whole tiles, as a gradient bucket does."""


def pick(name: str, plan: RowPlan, device: str | None = None) -> type[Kernel]:
    """Return the named kernel, or for "auto" the fastest one that supports the message layout `plan`.

    Args:
        device: The device or its type. None means any device for a named kernel, and the CPU for "auto". On a GPU, the
            first call compares the kernel with the reference.

    Raises:
        ConfigError: If the kernel is unknown or cannot run the plan on this device.
    """
    device_type = device and device.partition(":")[0]
    if name == "auto" and device_type == "cuda":
        return _fastest_on_gpu(plan, device_name(device))
    if name == "auto":
        return _pick_fastest_kernel(plan, device_type or "cpu")
    kernel = KERNELS.get(name, field="kernel")
    obstacle = _unavailable_reason(kernel, plan, device_type)
    if obstacle is None and device_type == "cuda":
        obstacle = codec_check(plan, device_name(device)).result(KERNELS.find(name) or name).detail or None
    if obstacle is not None:
        install = f"Run: pip install {name}, or choose 'auto'."
        raise ConfigError(
            f"The {name} kernel cannot be used here: {obstacle}.",
            field="kernel",
            found=repr(name),
            expected="an installed kernel that supports the codec, or 'auto'",
            next_step=install if "installed" in obstacle else "Choose 'auto'.",
        )
    return kernel


def warm(name: str, plan: RowPlan, device: str | None = None) -> None:
    """Compile and cache a kernel by running it once on zeros.

    Rank 0 calls this first and the others after a barrier, so that the compiler runs once per host.

    Args:
        device: The device or its type. By default, the first one that the kernel supports.
    """
    import torch

    kernel = pick(name, plan, device)
    target = device or kernel.devices()[0]
    if target.startswith("cuda"):
        pick(name, plan, target)  # The comparison with the reference compiles the kernel.
        return
    zeros = torch.zeros(plan.width, dtype=torch.float32, device=target)
    message = torch.zeros(plan.row_bytes, dtype=torch.uint8, device=target)
    kernel.encode(plan, zeros, zeros, message, torch.empty_like(zeros))
    kernel.decode(plan, message, zeros, 1.0, False)


def usable_kernels(plan: RowPlan, device: str) -> list[str]:
    """Return the names of the kernels that support the message layout `plan` on this device type."""
    return [name for name in KERNELS.names() if _unavailable_reason(KERNELS.get(name), plan, device) is None]


def codec_check(plan: RowPlan, device: str) -> SelfCheck[type[Kernel]]:
    """Return the self-check that selects a codec's kernel on a GPU. For dense codecs, it ignores the row width."""
    return _codec_check(probed_plan(plan), device)


def probed_plan(plan: RowPlan) -> RowPlan:
    """Return the message layout with which the self-check tries a codec."""
    return plan if plan.packing else plan.with_blocks(-(-PROBED_VALUES // plan.block))


@functools.cache
def _codec_check(plan: RowPlan, device: str) -> SelfCheck[type[Kernel]]:
    """Return the self-check of a codec's kernels on `device`, with the fastest first and the reference last."""
    kernels: dict[str, type[Kernel]] = {}
    for name in sorted(KERNELS.names(), key=lambda name: (name == REFERENCE, -KERNELS.get(name).speed)):
        kernel = KERNELS.get(name)
        # A missing kernel stays in the list, so that the check reports why it is not used.
        if device.partition(":")[0] in kernel.devices() and (kernel.missing() or kernel.supports(plan)):
            kernels[name] = kernel
    return SelfCheck(plan.describe(), kernels, functools.partial(probe_codec, plan), device)


def probe_codec(plan: RowPlan, kernel: type[Kernel], device: str) -> dict[str, Tensor]:
    """Return a kernel's self-check outputs: encoding (also of NaN and Inf), and decoding with and without adding."""
    import torch

    x, residual, total = (sample_gradient(PROBED_ROWS * plan.width, seed, device) for seed in range(3))
    message = x.new_zeros(PROBED_ROWS * plan.row_bytes, dtype=torch.uint8)
    new_residual, decoded, flag = torch.ones_like(x), torch.ones_like(x), new_flag(device)
    kernel.encode_async(plan, x, residual, message, new_residual, flag)
    kernel.decode_async(plan, message, decoded, 1.0, False, flag)
    kernel.decode_async(plan, message, total, 0.3, True, flag)

    x[:1].fill_(torch.nan)
    x[-1:].fill_(-torch.inf)
    nan_message, nan_flag = torch.zeros_like(message), new_flag(device)
    kernel.encode_async(plan, x, None, nan_message, None, nan_flag)
    return {
        "message": torch.cat([message, nan_message]),
        "residual": new_residual,
        "decoded values": torch.cat([decoded, total]),
        "flags": torch.cat([flag, nan_flag]),
    }


def _fastest_on_gpu(plan: RowPlan, device: str) -> type[Kernel]:
    triton = KERNELS.get("triton")
    if triton.missing() is None and not triton.supports(plan):
        warn_once(f"No Triton kernel implements {plan.describe()}, so it runs as slower PyTorch operations on the GPU.")
    return codec_check(plan, device).require()


def _pick_fastest_kernel(plan: RowPlan, device: str) -> type[Kernel]:
    obstacles = {name: _unavailable_reason(KERNELS.get(name), plan, device) for name in KERNELS.names()}
    usable = [KERNELS.get(name) for name, obstacle in obstacles.items() if obstacle is None]
    if usable:
        fastest = max(usable, key=lambda kernel: kernel.speed)
        if fastest.speed == 1 and "not installed" in (obstacles.get("numba") or ""):
            _warn_numba_missing()
        return fastest
    raise ConfigError(
        f"No kernel can encode tensors on {device} here.",
        field="kernel",
        found=", ".join(f"{name}: {obstacle}" for name, obstacle in obstacles.items()),
        expected=f"a kernel for {device}",
        next_step="Pass tensors on cpu, or choose another codec.",
    )


@functools.cache
def _warn_numba_missing() -> None:
    """Warn once per process that Numba is missing."""
    LOG.warning(
        "Numba is not installed, so compressing on the CPU takes about 100 times as long. Run: pip install numba"
    )


def _unavailable_reason(kernel: type[Kernel], plan: RowPlan, device: str | None) -> str | None:
    if device is not None and device not in kernel.devices():
        return f"it takes tensors on {' and '.join(kernel.devices())}, not on {device}"
    reason = kernel.missing()
    if reason is None and not kernel.supports(plan):
        reason = f"it does not implement {plan.selection}, {plan.bits}-bit {plan.format}"
    return reason
