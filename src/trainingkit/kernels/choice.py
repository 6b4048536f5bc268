"""Choose the codec kernel for a plan and a device, and compile it before training."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Protocol

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.self_check import REFERENCE, SelfCheck, device_name, warn_once

if TYPE_CHECKING:
    from torch import Tensor


PROBED_VALUES = 4096
"""Row width at which dense codecs are checked. It fills whole tiles, as a gradient bucket does."""

KERNELS: Registry[type[Kernel]] = Registry("kernel", "trainingkit.kernels")


class Kernel(Protocol):
    """Encode and decode whole rows. All kernels give the same bytes and the same floats, bit for bit.

    Attributes:
        speed: Approximate relative speed. "auto" takes the fastest kernel, except that on a GPU the reference is last.
    """

    speed: int

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run on this machine, or None."""
        ...

    @staticmethod
    def devices() -> tuple[str, ...]:
        """Return the supported device types, for example ("cpu",)."""
        ...

    @staticmethod
    def supports(plan: RowPlan) -> bool:
        """Return whether the kernel implements the plan. Called only if `missing` returns None."""
        ...

    @staticmethod
    def encode(plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None) -> bool:
        """Encode y = x + residual. All tensors must be contiguous and on one of `devices`.

        Args:
            x: [rows * width] fp32, not modified.
            residual: Same shape as `x` and not modified, or None for zeros.
            message: [rows * row_bytes] uint8, overwritten.
            new_residual: Optional output for y minus the decoded message. It is undefined where y is not finite.

        Returns:
            Whether all of y is finite. NaN and Inf are encoded as zero.
        """
        ...

    @staticmethod
    def decode(plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool) -> bool:
        """Compute `out = weight * values` or `out += weight * values` in fp32, without fused multiply-add.

        Args:
            message: [rows * row_bytes] uint8.
            out: [rows * width] fp32.

        Returns:
            False if the message is corrupt, in which case `out` is undefined.
        """
        ...

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """Encode on the current stream without synchronizing, and set the [1] int32 `flag` on NaN or Inf."""
        ...

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """Decode on the current stream without synchronizing, and set the [1] int32 `flag` on a corrupt message."""
        ...


def pick(name: str, plan: RowPlan, device: str | None = None) -> type[Kernel]:
    """Return the named kernel, or for "auto" the fastest one that can run the plan.

    Args:
        device: The device or its type. None means any device for a named kernel, and the CPU for "auto". On a GPU, the
            first call compares the kernel with the reference.

    Raises:
        ConfigError: If the kernel is unknown or cannot run the plan on this device.
    """
    kind = device and device.partition(":")[0]
    if name == "auto":
        return (
            _fastest_on_gpu(plan, device_name(device)) if kind == "cuda" else _pick_fastest_kernel(plan, kind or "cpu")
        )
    kernel = KERNELS.get(name, field="kernel")
    obstacle = _unavailable_reason(kernel, plan, kind)
    if obstacle is None and kind == "cuda":
        obstacle = codec_check(plan, device_name(device)).result(KERNELS.find(name) or name).detail or None
    if obstacle is not None:
        raise ConfigError(
            f"The {name} kernel cannot be used here: {obstacle}.",
            field="kernel",
            found=repr(name),
            expected="an installed kernel that supports the codec, or 'auto'",
            next_step=_install_advice(name) if "installed" in obstacle else "Choose 'auto'.",
        )
    return kernel


def able(plan: RowPlan, device: str) -> list[str]:
    """Return the names of the kernels that can run a plan on this device type."""
    return [name for name in KERNELS.names() if _unavailable_reason(KERNELS.get(name), plan, device) is None]


def codec_check(plan: RowPlan, device: str) -> SelfCheck[type[Kernel]]:
    """Return the check that selects a codec's kernel for a GPU, such as "cuda:0". Dense rows of any width share one."""
    return _codec_check(plan if plan.packing else plan.with_blocks(-(-PROBED_VALUES // plan.block)), device)


@functools.cache
def _codec_check(plan: RowPlan, device: str) -> SelfCheck[type[Kernel]]:
    from trainingkit.kernels.reference.probes import probe_codec

    kernels: dict[str, type[Kernel]] = {}
    for name in sorted(KERNELS.names(), key=lambda name: (name == REFERENCE, -KERNELS.get(name).speed)):
        kernel = KERNELS.get(name)
        # A missing kernel stays in the list, so that the check reports why it is not used.
        if device.partition(":")[0] in kernel.devices() and (kernel.missing() or kernel.supports(plan)):
            kernels[name] = kernel
    return SelfCheck(plan.describe(), kernels, functools.partial(probe_codec, plan), device)


def _fastest_on_gpu(plan: RowPlan, device: str) -> type[Kernel]:
    triton = KERNELS.get("triton")
    if triton.missing() is None and not triton.supports(plan):
        warn_once(f"No Triton kernel implements {plan.describe()}, so it runs as slower PyTorch operations on the GPU.")
    return codec_check(plan, device).require()


def _pick_fastest_kernel(plan: RowPlan, device: str) -> type[Kernel]:
    obstacles = {name: _unavailable_reason(KERNELS.get(name), plan, device) for name in KERNELS.names()}
    able = [KERNELS.get(name) for name, obstacle in obstacles.items() if obstacle is None]
    if able:
        fastest = max(able, key=lambda kernel: kernel.speed)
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


def _install_advice(name: str) -> str:
    return f"Run: pip install 'trainingkit[{name}]', or choose 'auto'."


def warm(name: str, plan: RowPlan, device: str | None = None) -> None:
    """Compile and cache a kernel by running it once on zeros.

    Rank 0 calls this first and the others after a barrier, so that the compiler runs once per host.

    Args:
        device: The device or its type. By default, the first one that the kernel supports.
    """
    import torch

    kernel = pick(name, plan, device)
    place = device or kernel.devices()[0]
    if place.startswith("cuda"):
        pick(name, plan, place)  # The comparison with the reference compiles the kernel.
        return
    zeros = torch.zeros(plan.width, dtype=torch.float32, device=place)
    message = torch.zeros(plan.row_bytes, dtype=torch.uint8, device=place)
    kernel.encode(plan, zeros, zeros, message, torch.empty_like(zeros))
    kernel.decode(plan, message, zeros, 1.0, False)
