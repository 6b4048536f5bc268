"""The interface and registry of Numba selections, each of which has an encoder and a decoder template."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from trainingkit.core.registry import Registry
from trainingkit.kernels.rowplan import RowPlan

NOTHING = np.empty(0, np.float32)
"""An empty array that represents a missing residual."""


@dataclass(frozen=True)
class Drivers:
    """Templates with the globals `FORMAT_ENCODE`, `FORMAT_DECODE` and, where indices are sent, `PACK` and `UNPACK`.

    Args:
        encode: `(x, residual, message, new_residual, memory, own, *numbers) -> finite`.
        decode: `(message, out, weight, accumulate, memory, own, *numbers) -> valid`.
        capacity: Returns the maximum number of values that the format processes at a time.
        scratch: Allocates the selection's scratch memory, a tuple of arrays.
        numbers: Converts the plan to plain integers.
    """

    encode: Callable[..., Any]
    decode: Callable[..., Any]
    capacity: Callable[[RowPlan], int]
    scratch: Callable[[RowPlan], tuple[Any, ...]]
    numbers: Callable[[RowPlan], tuple[Any, ...]]


SELECTIONS: Registry[Drivers] = Registry("compiled selection", "trainingkit.kernels.compiled.selections")
