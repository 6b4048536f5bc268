"""The codecs among which `sync.adaptive` chooses for a bucket. This module does not import torch."""

from __future__ import annotations

from functools import cache

from trainingkit.codec.selections import TopK
from trainingkit.codec.spec import parse

DENSE_CANDIDATES = (
    "all|int2(block=256)",
    "all|int3(block=64)",
    "all|int4(block=64)",
    "all|int8(block=64)",
    "all|fp8(block=64, format=e4m3)",
    "all|fp8(block=64, format=e5m2)",
)
TOP_K_FORMATS = ("int2(block=256)", "int3(block=64)", "int4(block=64)", "int8(block=64)")
"""fp8 is absent, because the largest values of a chunk have no outliers that would need its range."""


@cache
def format_candidates(codec: str) -> tuple[str, ...]:
    """Return the codecs that differ from a canonical codec string only in their number format, smallest first.

    The result is empty if `sync.adaptive` does not support the codec.

    >>> format_candidates("topk(density=0.05, chunk=4096)|int4(block=64)|bits")[0]
    'topk(density=0.05, chunk=4096)|int2(block=256)|bits'
    """
    if codec in DENSE_CANDIDATES:
        return DENSE_CANDIDATES
    parts = codec.split("|")
    if len(parts) != 3 or parts[1] not in TOP_K_FORMATS or not isinstance(parse(codec).selection, TopK):
        return ()
    selection, _, packing = parts
    return tuple(f"{selection}|{each}|{packing}" for each in TOP_K_FORMATS)
