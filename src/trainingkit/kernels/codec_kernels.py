"""The registered codec kernels, which all give the same bits. Each imports its backend on first use.

- `torch` is slow, readable tensor code that is always available. The others are tested against it.
- `numba` runs compiled loops on little-endian CPUs.
- `triton` encodes or decodes in one fused CUDA pass. With TRITON_INTERPRET=1 set before Python starts, it runs slowly
  on CPU tensors. That is for tests, and "auto" never picks it.
"""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from trainingkit.kernels import triton_support
from trainingkit.kernels.interface import KERNELS, Kernel, RowPlan

if TYPE_CHECKING:
    from torch import Tensor


CHUNK = 1 << 20
"""Values processed at a time. Packing bits takes up to about 200 temporary bytes per value."""


@KERNELS.register("torch")
class TorchKernel(Kernel):
    """The reference implementation of `Kernel`, and the fallback on a GPU without Triton."""

    speed = 1

    @staticmethod
    def missing() -> str | None:
        """Return None, because this kernel is always available."""
        return None

    @staticmethod
    def devices() -> tuple[str, ...]:
        """See `Kernel.devices`."""
        return ("cpu", "cuda")

    @staticmethod
    def supports(plan: RowPlan) -> bool:
        """Return whether the reference implements the plan's selection, format and packing."""
        from trainingkit.kernels.reference.formats import FORMATS
        from trainingkit.kernels.reference.packings import PACKINGS
        from trainingkit.kernels.reference.selections import SELECTIONS

        known = plan.selection in SELECTIONS.names() and plan.format in FORMATS.names()
        return known and (not plan.packing or plan.packing in PACKINGS.names())

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """See `Kernel.encode_async`."""
        from trainingkit.kernels.reference.selections import encode

        for part, values, code in _split_into_chunks(plan, x.numel()):
            old, new = (None if tensor is None else tensor[values] for tensor in (residual, new_residual))
            encode(part, x[values], old, message[code], new, flag)

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """See `Kernel.decode_async`."""
        from trainingkit.kernels.reference.selections import decode

        for part, values, code in _split_into_chunks(plan, out.numel()):
            decode(part, message[code], out[values], weight, accumulate, flag)


def _split_into_chunks(plan: RowPlan, count: int) -> Iterator[tuple[RowPlan, slice, slice]]:
    """Split `count` values into chunks of about `CHUNK`, and yield the plan, value range and byte range of each."""
    rows = count // plan.width
    if plan.packing or plan.width <= CHUNK:
        together = max(1, CHUNK // plan.width)
        parts = [(plan, min(together, rows - row)) for row in range(0, rows, together)]
    else:
        full = plan.with_blocks(max(1, CHUNK // plan.block))
        whole, rest = divmod(plan.width, full.width)
        tail = replace(plan, width=rest, keep=rest, value_bytes=plan.value_bytes - whole * full.value_bytes)
        parts = ([(full, 1)] * whole + ([(tail, 1)] if rest else [])) * rows
    value = byte = 0
    for part, part_rows in parts:
        values, code = slice(value, value + part_rows * part.width), slice(byte, byte + part_rows * part.row_bytes)
        yield part, values, code
        value, byte = values.stop, code.stop


@KERNELS.register("numba")
class NumbaKernel:
    """Single-threaded compiled loops that release the GIL. Callers parallelize by slicing the input."""

    speed = 10

    @staticmethod
    def missing() -> str | None:
        """Return the reason why this kernel cannot run here, or None."""
        if importlib.util.find_spec("numba") is None:
            return "numba is not installed"
        return None if sys.byteorder == "little" else "this CPU is big-endian"

    @staticmethod
    def devices() -> tuple[str, ...]:
        """See `Kernel.devices`."""
        return ("cpu",)

    @staticmethod
    def supports(plan: RowPlan) -> bool:
        """Return whether the plan's selection, format and packing all have Numba implementations."""
        from trainingkit.kernels.numba.formats import FORMATS
        from trainingkit.kernels.numba.packings import PACKINGS
        from trainingkit.kernels.numba.selections import SELECTIONS

        known = _format_name(plan) in FORMATS.names() and plan.selection in SELECTIONS.names()
        return known and (not plan.packing or plan.packing in PACKINGS.names())

    @staticmethod
    def encode(plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None) -> bool:
        """See `Kernel.encode`."""
        arrays = (_numpy(x), _numpy(residual), _numpy(message), _numpy(new_residual))
        encode, _ = _compile_codec(plan.selection, _format_name(plan), plan.packing)
        return bool(encode(*arrays, *_scratch_and_sizes(plan)))

    @staticmethod
    def decode(plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool) -> bool:
        """See `Kernel.decode`."""
        import numpy as np

        _, decode = _compile_codec(plan.selection, _format_name(plan), plan.packing)
        return bool(decode(_numpy(message), _numpy(out), np.float32(weight), accumulate, *_scratch_and_sizes(plan)))

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """See `Kernel.encode_async`."""
        if not NumbaKernel.encode(plan, x, residual, message, new_residual):
            flag.fill_(1)

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """See `Kernel.decode_async`."""
        if not NumbaKernel.decode(plan, message, out, weight, accumulate):
            flag.fill_(1)


def _numpy(tensor: Tensor | None) -> Any:
    from trainingkit.kernels.numba.selections import NO_RESIDUAL

    return NO_RESIDUAL if tensor is None else tensor.detach().numpy()


def _format_name(plan: RowPlan) -> str:
    return f"linear{plan.bits}" if plan.format == "linear" else plan.format


def _scratch_and_sizes(plan: RowPlan) -> tuple[Any, ...]:
    from trainingkit.kernels.numba.formats import FORMATS
    from trainingkit.kernels.numba.selections import SELECTIONS

    selection = SELECTIONS.get(plan.selection)
    memory = FORMATS.get(_format_name(plan)).scratch(selection.capacity(plan), plan.block)
    return memory, selection.scratch(plan), *selection.numbers(plan)


@functools.cache
def _compile_codec(selection: str, number_format: str, packing: str) -> tuple[Callable[..., Any], Callable[..., Any]]:
    from trainingkit.kernels.numba.formats import FORMATS
    from trainingkit.kernels.numba.options import driver
    from trainingkit.kernels.numba.packings import PACKINGS
    from trainingkit.kernels.numba.selections import SELECTIONS

    entry, chosen = SELECTIONS.get(selection), FORMATS.get(number_format)
    names = {"FORMAT_ENCODE": chosen.encode, "FORMAT_DECODE": chosen.decode}
    if packing:
        names |= {"PACK": PACKINGS.get(packing).pack, "UNPACK": PACKINGS.get(packing).unpack}
    tag = f"{number_format}_{packing}" if packing else number_format
    return driver(entry.encode, tag, **names), driver(entry.decode, tag, **names)


@KERNELS.register("triton")
class TritonKernel(Kernel):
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
        from trainingkit.kernels.triton.formats import FORMATS
        from trainingkit.kernels.triton.packings import PACKINGS
        from trainingkit.kernels.triton.selections import SELECTIONS

        known = plan.selection in SELECTIONS.names() and plan.format in FORMATS.names()
        known = known and (not plan.packing or plan.packing in PACKINGS.names())
        return known and SELECTIONS.get(plan.selection).fits(plan)

    @staticmethod
    def encode_async(
        plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
    ) -> None:
        """See `Kernel.encode_async`."""
        from trainingkit.kernels.triton.selections import SELECTIONS

        SELECTIONS.get(plan.selection).encode(plan, x, residual, message, new_residual, flag)

    @staticmethod
    def decode_async(
        plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor
    ) -> None:
        """See `Kernel.decode_async`."""
        from trainingkit.kernels.triton.selections import SELECTIONS

        SELECTIONS.get(plan.selection).decode(plan, message, out, weight, accumulate, flag)
