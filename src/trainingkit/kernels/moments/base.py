"""The interface and registry of second-moment kernels."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Protocol

from trainingkit.core.registry import Registry
from trainingkit.kernels.self_check import SelfCheck, device_name

if TYPE_CHECKING:
    import torch
    from torch import Tensor


class MomentKernel(Protocol):
    """Updates one parameter's second moment. All tensors are flat, contiguous fp32 on one device.

    Kernels use only operations that IEEE 754 rounds uniquely, and sum in a fixed order. Results therefore do not depend
    on the kernel, the device or the thread count.

    Attributes:
        speed: Approximate relative speed on a CPU. The fastest available kernel is used.
    """

    speed: int

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run on this machine, or None."""
        ...

    @staticmethod
    def follow(mean: Tensor, square: Tensor, share: float) -> float:
        """Overwrite `mean` with the next second moment, `(mean**2 - square) * share + square`.

        Args:
            mean: The mean gradient.
            square: The previous second moment, not modified.
            share: The weight of the new value, rounded to fp32.

        Returns:
            The fp32 sum of the result's square roots. Each zero-padded tile of 1024 is summed by repeatedly adding its
            upper half to its lower half. The tile sums are reduced likewise, with an odd last element added to the
            first.
                upper half to its lower half. The tile sums are reduced likewise, with an odd last element added to the
                first.
        """
        ...

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """Like `follow`, but return the sum as a zero-dimensional tensor without synchronizing with the host."""
        ...

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """Set `unit` to `max(sqrt(square), floor)`, and multiply one or two residuals by old unit / new unit.

        `floor` must be positive, and is rounded to fp32. `square` is not modified.
        """
        ...


MOMENT_KERNELS: Registry[type[MomentKernel]] = Registry("moment kernel", "trainingkit.kernels.moments")


@functools.cache
def fastest(device: torch.device | str = "cpu") -> type[MomentKernel]:
    """Return the fastest available kernel. On a GPU, the first call compares it with the reference."""
    if str(device).startswith("cuda"):
        return moments_check(device_name(device)).require()
    kernels = sorted((MOMENT_KERNELS.get(name) for name in MOMENT_KERNELS.names()), key=lambda kernel: -kernel.speed)
    return next(kernel for kernel in kernels if kernel.missing() is None)


@functools.cache
def moments_check(device: str) -> SelfCheck[type[MomentKernel]]:
    """Return the check that selects the kernel for a GPU, such as "cuda:0"."""
    from trainingkit.kernels.reference.probes import probe_moments

    kernels = {name: MOMENT_KERNELS.get(name) for name in ("triton", "torch")}
    return SelfCheck("the second moment", kernels, probe_moments, device)


def warm(device: torch.device | str = "cpu") -> None:
    """Compile the fastest kernel by running it once on zeros. As with codecs, rank 0 goes first."""
    import torch

    kernel, zeros = fastest(device), torch.zeros(16, dtype=torch.float32, device=device)
    kernel.follow(zeros, torch.zeros_like(zeros), 1.0)
    kernel.settle(zeros, 1.0, torch.ones_like(zeros), (torch.zeros_like(zeros),))
