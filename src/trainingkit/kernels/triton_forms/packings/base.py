"""The interface and registry of Triton index packings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from trainingkit.core.registry import Registry
from trainingkit.kernels.rowplan import RowPlan


@dataclass(frozen=True)
class Packing:
    """The device functions that pack and unpack one row's indices, and the size of their scratch bitmap.

    Args:
        flags: A Python function `(plan) -> count` that returns the bitmap's length in bits, a multiple of 8 or 0.
        pack: `(index, slot, keep, place, flags, n_bytes, BITS, FLAGS)`. `index` is [lanes] int32, zero beyond `keep`.
            `place` points to the row's first byte, and `flags` to scratch memory for FLAGS int32 values. `n_bytes` is
            the size of the packed indices.
        unpack: `(slot, keep, place, indices, n_bytes, BITS, FLAGS) -> found`. Writes the indices to the int32 buffer
            `indices`, which other threads can read after a barrier. The row is corrupt unless `found` equals `keep`.
    """

    flags: Callable[[RowPlan], int]
    pack: Any
    unpack: Any


PACKINGS: Registry[Packing] = Registry("Triton packing", "trainingkit.kernels.triton_forms.packings")
