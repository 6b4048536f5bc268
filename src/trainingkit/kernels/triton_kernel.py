"""The `triton` kernel, which encodes or decodes in one fused CUDA pass and matches the reference bitwise.

With TRITON_INTERPRET=1 set before Python starts, it runs slowly on CPU tensors. That is for tests, and "auto" never
picks it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trainingkit.kernels import triton_support
from trainingkit.kernels.flags import AsyncKernel
from trainingkit.kernels.kernel import KERNELS
from trainingkit.kernels.rowplan import RowPlan

if TYPE_CHECKING:
    from torch import Tensor


@KERNELS.register("triton")
class TritonKernel(AsyncKernel):
    """The Triton implementation of `Kernel`, which compiles on first use."""

    speed = 0
    """The lowest, because all other kernels beat the interpreter on a CPU."""

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run here, or None."""
        return triton_support.unavailable_reason()

    @staticmethod
    def devices() -> tuple[str, ...]:
        """See `Kernel.devices`."""
        return ("cpu",) if triton_support.is_interpreted() else ("cuda",)

    @staticmethod
    def supports(plan: RowPlan) -> bool:
        """Return whether the plan has Triton implementations and fits within one program's tile."""
        from trainingkit.kernels.triton_forms.formats import FORMATS
        from trainingkit.kernels.triton_forms.packings import PACKINGS
        from trainingkit.kernels.triton_forms.selections import SELECTIONS

        known = plan.selection in SELECTIONS.names() and plan.format in FORMATS.names()
        known = known and (not plan.packing or plan.packing in PACKINGS.names())
        return known and SELECTIONS.get(plan.selection).fits(plan)

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """See `Kernel.encode_async`."""
        from trainingkit.kernels.triton_forms.selections import SELECTIONS

        SELECTIONS.get(plan.selection).encode(plan, x, residual, message, new_residual, flag)

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """See `Kernel.decode_async`."""
        from trainingkit.kernels.triton_forms.selections import SELECTIONS

        SELECTIONS.get(plan.selection).decode(plan, message, out, weight, accumulate, flag)
