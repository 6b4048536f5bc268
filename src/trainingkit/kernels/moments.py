"""Kernels that update the second moment for normalized codecs. All implementations match bitwise."""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from trainingkit.core.registry import Registry
from trainingkit.kernels import triton_support
from trainingkit.kernels.self_check import PROBED_ELEMENTS, SelfCheck, device_name, sample_gradient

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

    @classmethod
    def follow(cls, mean: Tensor, square: Tensor, share: float) -> float:
        """Overwrite `mean` with the next second moment, `(mean**2 - square) * share + square`.

        Args:
            mean: The mean gradient.
            square: The previous second moment, not modified.
            share: The weight of the new value, rounded to fp32.

        Returns:
            The fp32 sum of the result's square roots. Each zero-padded tile of 1024 is summed by repeatedly adding its
            upper half to its lower half. The tile sums are reduced likewise, with an odd last element added to the
            first.
        """
        return float(cls.follow_async(mean, square, share))

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """Like `follow`, but return the sum as a zero-dimensional tensor without synchronizing with the host."""
        ...

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """Set the normalization scale `unit` to `max(sqrt(square), floor)`, and rescale `residuals` to match.

        The one or two residuals are multiplied by old unit / new unit. `floor` must be positive, and is rounded to
        fp32. `square` is not modified.
        """
        ...

    @classmethod
    def follow_spans(cls, mean: Tensor, square: Tensor, spans: Sequence[slice], shares: Sequence[float]) -> Tensor:
        """Run `follow_async` on the span of each of several parameters, and return their sums."""
        import torch

        pairs = zip(spans, shares, strict=True)
        return torch.stack([cls.follow_async(mean[span], square[span], share) for span, share in pairs])

    @classmethod
    def settle_spans(
        cls,
        square: Tensor,
        unit: Tensor,
        residuals: tuple[Tensor, ...],
        spans: Sequence[slice],
        floors: Sequence[float],
    ) -> None:
        """Run `settle` on the span of each of several parameters."""
        for span, floor in zip(spans, floors, strict=True):
            cls.settle(square[span], floor, unit[span], tuple(residual[span] for residual in residuals))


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
    """Return the self-check that compares the second-moment kernels with the reference on a GPU, such as "cuda:0"."""
    kernels = {name: MOMENT_KERNELS.get(name) for name in ("triton", "torch")}
    return SelfCheck("the second moment", kernels, probe_moments, device)


def probe_moments(kernel: type[MomentKernel], device: str) -> dict[str, Tensor]:
    """Return a kernel's self-check outputs, from updating a second moment and rescaling residuals."""
    import torch

    square, root, one, other = (sample_gradient(PROBED_ELEMENTS, seed, device) for seed in range(4))
    unit = torch.ones_like(square)
    spans = [slice(0, 37), slice(37, PROBED_ELEMENTS)]
    total = kernel.follow_spans(square, root * root, spans, [1.0, 0.05])
    kernel.settle_spans(square, unit, (one,), spans, [1e-2, 1e-3])
    kernel.settle(square, 1e-5, unit, (one, other))
    return {"second moment": square, "sum": total, "unit": unit, "residuals": torch.cat([one, other])}


def warm(device: torch.device | str = "cpu") -> None:
    """Compile the fastest kernel by running it once on zeros. Rank 0 should call this before the other ranks."""
    import torch

    kernel, zeros = fastest(device), torch.zeros(16, dtype=torch.float32, device=device)
    kernel.follow(zeros, torch.zeros_like(zeros), 1.0)
    kernel.settle(zeros, 1.0, torch.ones_like(zeros), (torch.zeros_like(zeros),))


@MOMENT_KERNELS.register("torch")
class TorchMoments(MomentKernel):
    """The reference implementation, written with plain tensor operations."""

    speed = 1

    @staticmethod
    def missing() -> str | None:
        """Return None, because this kernel is always available."""
        return None

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """See `MomentKernel.follow_async`."""
        from trainingkit.kernels.reference.bits import sum_of_roots_async

        mean.mul_(mean).sub_(square).mul_(share).add_(square)
        return sum_of_roots_async(mean)

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """See `MomentKernel.settle`."""
        from trainingkit.kernels.reference.bits import exact_sqrt

        following = exact_sqrt(square).clamp_min_(floor)
        unit.div_(following)
        for residual in residuals:
            residual.mul_(unit)
        unit.copy_(following)


@MOMENT_KERNELS.register("numba")
class NumbaMoments(MomentKernel):
    """The Numba implementation, which makes one single-threaded pass per operation and releases the GIL."""

    speed = 10

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run here, or None."""
        return None if importlib.util.find_spec("numba") else "numba is not installed"

    @classmethod
    def follow(cls, mean: Tensor, square: Tensor, share: float) -> float:
        """See `MomentKernel.follow`."""
        import numpy as np

        from trainingkit.kernels.numba.moment import TILE

        if not mean.numel():
            return 0.0
        roots, sums = np.empty(TILE, np.float32), np.empty(-(-mean.numel() // TILE), np.float32)
        return float(_compile_numba_kernel("follow")(mean.numpy(), square.numpy(), np.float32(share), roots, sums))

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """See `MomentKernel.follow_async`."""
        return mean.new_tensor(NumbaMoments.follow(mean, square, share))

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """See `MomentKernel.settle`."""
        import numpy as np

        arrays = [residual.numpy() for residual in residuals] + [np.empty(0, np.float32)]
        _compile_numba_kernel("settle")(square.numpy(), np.float32(floor), unit.numpy(), *arrays[:2])


@functools.cache
def _compile_numba_kernel(name: str) -> Callable[..., Any]:
    from trainingkit.kernels.numba import moment
    from trainingkit.kernels.numba.options import driver

    return driver(getattr(moment, name), "moment")


@MOMENT_KERNELS.register("triton")
class TritonMoments(MomentKernel):
    """The Triton implementation, which makes one pass over GPU memory per operation."""

    speed = 0
    """On a CPU, it runs only under Triton's interpreter."""

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run here, or None."""
        return triton_support.unavailable_reason()

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """See `MomentKernel.follow_async`."""
        return TritonMoments.follow_spans(mean, square, [slice(0, len(mean))], [share])[0]

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """See `MomentKernel.settle`."""
        TritonMoments.settle_spans(square, unit, residuals, [slice(0, len(square))], [floor])

    @classmethod
    def follow_spans(cls, mean: Tensor, square: Tensor, spans: Sequence[slice], shares: Sequence[float]) -> Tensor:
        """See `MomentKernel.follow_spans`. All spans share two launches."""
        from trainingkit.kernels.triton.moment import follow

        return follow(mean, square, spans, shares)

    @classmethod
    def settle_spans(
        cls,
        square: Tensor,
        unit: Tensor,
        residuals: tuple[Tensor, ...],
        spans: Sequence[slice],
        floors: Sequence[float],
    ) -> None:
        """See `MomentKernel.settle_spans`. All spans share one launch."""
        from trainingkit.kernels.triton.moment import settle

        settle(square, unit, residuals, spans, floors)
