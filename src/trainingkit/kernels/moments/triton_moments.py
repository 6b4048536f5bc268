"""The `triton` moment kernel, which makes one pass over GPU memory per operation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trainingkit.kernels import triton_support
from trainingkit.kernels.moments.base import MOMENT_KERNELS

if TYPE_CHECKING:
    from torch import Tensor


@MOMENT_KERNELS.register("triton")
class TritonMoments:
    """The Triton implementation of `MomentKernel`."""

    speed = 0
    """On a CPU, it runs only under Triton's interpreter."""

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run here, or None."""
        return triton_support.unavailable_reason()

    @staticmethod
    def follow(mean: Tensor, square: Tensor, share: float) -> float:
        """See `MomentKernel.follow`."""
        return float(TritonMoments.follow_async(mean, square, share))

    @staticmethod
    def follow_async(mean: Tensor, square: Tensor, share: float) -> Tensor:
        """See `MomentKernel.follow_async`."""
        from trainingkit.kernels.triton_forms.moment import follow

        return follow(mean, square, share)

    @staticmethod
    def settle(square: Tensor, floor: float, unit: Tensor, residuals: tuple[Tensor, ...]) -> None:
        """See `MomentKernel.settle`."""
        from trainingkit.kernels.triton_forms.moment import settle

        settle(square, floor, unit, residuals)
