"""The interface and registry of Numba index packings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from trainingkit.core.registry import Registry


@dataclass(frozen=True)
class Packing:
    """The compiled functions that pack and unpack one row's indices.

    Args:
        pack: `(indices, count, bits, n_bytes, message, offset)`. Writes `n_bytes` bytes. `bits` is the plan's
            `index_bits`.
        unpack: `(message, offset, count, bits, n_bytes, limit, indices, spare) -> valid`. Returns whether there are
            exactly `count` ascending indices below `limit`. `spare` is scratch memory for `count` int32 values.
    """

    pack: Callable[..., Any]
    unpack: Callable[..., Any]


PACKINGS: Registry[Packing] = Registry("compiled packing", "trainingkit.kernels.compiled.packings")
