"""Encode optimizer states in blocks of 64 bytes with one bf16 scale, using the gradient codecs' `linear` format.

To widen a block's dynamic range, signed values are stored as their square root and second moments as their fourth root.
A block's largest values then have a relative error of at most 1.6% (3.2% for second moments), and values 100 times
smaller 16% (10%). The cost is 8.25 bits per value.

A state usually changes by less than one level per step, so with rounding to nearest it could grow but never decay.
Rounding is therefore stochastic, and unbiased for the states themselves rather than their roots. The random numbers are
equal on all ranks and after a resume. They are evenly spaced within a block, so that errors cancel, and start at a
random offset in each step.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor

from trainingkit.kernels.flags import new_flag
from trainingkit.kernels.kernel import Kernel, pick
from trainingkit.kernels.reference.state_blocks import (
    BLOCK,
    PER_BLOCK,
    SCALE_BYTES,
    ZERO,
    key_of,
    phases,
    room,
    write_roots,
)
from trainingkit.kernels.rowplan import RowPlan

__all__ = ["BLOCK", "PER_BLOCK", "SCALE_BYTES", "SQUARES", "ZERO", "decode", "encode", "key_of", "phases", "room"]

SQUARES = frozenset(("exp_avg_sq", "max_exp_avg_sq", "square_avg"))
"""torch's names for second-moment states."""


def encode(values: Tensor, code: Tensor, *, square: bool, step: int = 0, start: int = 0) -> None:
    """Encode [count] fp32 values into `code` [room(count)]. A block that contains NaN or Inf is written as zeros.

    Args:
        square: Whether the values are second moments, which are never negative.
        step: Seeds the stochastic rounding. It must change every time the state is written.
        start: The offset of the first value in its parameter, a multiple of `BLOCK`.
    """
    whole = len(values) // BLOCK * BLOCK
    for first, stop in ((0, whole), (whole, len(values))):
        if first < stop:
            width = min(BLOCK, stop - first)
            key = key_of(start + first, step, square=square)
            part, part_code = values[first:stop].view(-1, width), code[room(first) : room(stop)]
            roots = part.abs().sqrt_()
            roots = roots.sqrt_() if square else roots
            write_roots(roots, part, part_code.view(-1, SCALE_BYTES + width), square=square, key=key)


def decode(code: Tensor, count: int, *, square: bool) -> Tensor:
    """Decode the output of `encode` to fp32 values of shape [count]."""
    plan, kernel = _kernel(count, str(code.device))
    values = torch.empty(count, device=code.device)
    kernel.decode_async(plan, code, values, 1.0, False, new_flag(code.device))
    return values.square_().square_() if square else values.mul_(values.abs())


@functools.lru_cache(4096)
def _kernel(count: int, device: str) -> tuple[RowPlan, type[Kernel]]:
    plan = RowPlan(
        selection="all",
        width=count,
        keep=count,
        format="linear",
        bits=8,
        block=BLOCK,
        block_bytes=BLOCK + SCALE_BYTES,
        value_bytes=room(count),
    )
    return plan, pick("auto", plan, device)
