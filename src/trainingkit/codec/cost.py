"""Predict a codec's CPU time per step from the shapes of a model's matrices, without torch and without compiling.

The constants are fitted to `trainingkit bench codec --model`, which prints the prediction next to each measurement.
They assume Numba and AVX2. Time is counted as the FLOP that a large matmul would perform in it, so that one measured
speed adapts all constants to a core.
"""

from __future__ import annotations

from collections.abc import Iterable

from trainingkit.codec.selections import LowRank
from trainingkit.codec.size import is_factorized, is_low_rank
from trainingkit.codec.spec import Spec, parse
from trainingkit.core.exchange_plan import GATHER, plan_flat_exchange

REFERENCE_FLOPS = 100e9

ENCODE, DECODE = 120.0, 50.0
"""The cost per element of quantizing with error feedback, and of adding one message to a sum."""
FACTORIZE, FACTORIZE_PER_RANK = 160.0, 4.1
"""The cost per element of adding the residual, and of the two matmuls for each column of the factors."""
PRODUCT, PRODUCT_PER_RANK = 22.0, 0.65
"""The same for decoding one message of factors."""
FACTOR_VALUE = 1700.0
"""The cost per value of the factors of orthonormalizing and quantizing them."""


def cpu_seconds(
    spec: str | Spec, shapes: Iterable[tuple[int, int]], ranks: int, flops_per_s: float = REFERENCE_FLOPS
) -> float:
    """Return the CPU seconds that one rank spends per step on encoding, error feedback and decoding.

    Args:
        shapes: The rows and columns of each compressed matrix.
        flops_per_s: The speed of a large fp32 matmul on one core.
    """
    spec = parse(spec)
    is_gathered = ranks == 1 or plan_flat_exchange(ranks, low_rank=is_low_rank(spec)).algorithm == GATHER
    dense = ENCODE + DECODE * ranks if is_gathered else ENCODE * (1 + 1 / ranks) + DECODE * 2
    total = 0.0
    for rows, columns in shapes:
        if isinstance(spec.selection, LowRank) and is_factorized(spec, rows, columns):
            rank = spec.selection.rank
            products = (1 + ranks) * (PRODUCT + PRODUCT_PER_RANK * rank)
            total += rows * columns * (FACTORIZE + FACTORIZE_PER_RANK * rank + products)
            total += (rows + columns) * rank * FACTOR_VALUE
        else:
            total += rows * columns * dense
    return total / flops_per_s
