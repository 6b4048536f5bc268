"""Reference selections, and the encoder and decoder that pass rows through a selection, a format and a packing.

A selection maps [rows, width] fp32 values to [rows, keep] sorted int64 indices.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from trainingkit.core.registry import Registry
from trainingkit.kernels.interface import RowPlan
from trainingkit.kernels.reference.formats import FORMATS
from trainingkit.kernels.reference.packings import PACKINGS

SELECTIONS: Registry[Callable[[Tensor, int], Tensor]] = Registry(
    "reference selection", "trainingkit.kernels.reference.selections"
)


@SELECTIONS.register("all")
def select_all(y: Tensor, keep: int) -> Tensor:
    """Return the indices 0 to width - 1 for each row."""
    return torch.arange(keep, device=y.device).expand(y.shape[0], keep)


@SELECTIONS.register("topk")
def select_topk(y: Tensor, keep: int) -> Tensor:
    """Return the indices of each row's largest magnitudes. Ties go to the lowest index, and NaN ranks like Inf.

    Deep Gradient Compression (Lin et al., ICLR 2018, arXiv:1712.01887) selects from the whole tensor. Here every row
    (chunk) keeps the same number of values, so that sizes are known in advance and any chunk can be addressed directly.
    """
    magnitude = torch.where(y.isfinite(), y.abs(), torch.inf)
    order = magnitude.argsort(dim=1, descending=True, stable=True)
    return order[:, :keep].sort(dim=1).values


def encode(
    plan: RowPlan, x: Tensor, residual: Tensor | None, message: Tensor, new_residual: Tensor | None, flag: Tensor
) -> None:
    """See `Kernel.encode_async`."""
    y = (x if residual is None else x + residual).view(-1, plan.width)
    indices = SELECTIONS.get(plan.selection)(y, plan.keep)
    code, sent = FORMATS.get(plan.format).encode(y.gather(1, indices), plan)
    parts = [PACKINGS.get(plan.packing).pack(indices, plan), code] if plan.packing else [code]
    message.view(-1, plan.row_bytes).copy_(torch.cat(parts, dim=1))
    if new_residual is not None:
        error = y.gather(1, indices) - sent
        new_residual.view(-1, plan.width).copy_(y.scatter(1, indices, error))
    flag.masked_fill_(~y.isfinite().all(), 1)


def decode(plan: RowPlan, message: Tensor, out: Tensor, weight: float, accumulate: bool, flag: Tensor) -> None:
    """See `Kernel.decode_async`."""
    rows, dense = message.view(-1, plan.row_bytes), out.view(-1, plan.width)
    code = rows[:, plan.index_bytes :]
    values = FORMATS.get(plan.format).decode(code, plan) * torch.tensor(weight, dtype=torch.float32, device="cpu")
    if not plan.packing:
        dense.copy_(dense + values if accumulate else values)
        return
    indices = PACKINGS.get(plan.packing).unpack(rows[:, : plan.index_bytes], plan.keep, plan)
    unchecked, indices = indices, indices.clamp(0, plan.width - 1)
    flag.masked_fill_((indices != unchecked).any() | (indices[:, 1:] <= indices[:, :-1]).any(), 1)
    if not accumulate:
        dense.zero_()
    dense.scatter_(1, indices, dense.gather(1, indices) + values if accumulate else values)
