"""Compute the layout and size of a message without torch, for planning and for allocating buffers.

A codec spec and a tensor length determine groups of equally sized rows (`Run`), each with its range of bytes.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

from trainingkit.codec.selections import LowRank, Rows
from trainingkit.codec.spec import Spec, parse
from trainingkit.kernels.interface import RowPlan


class Run(NamedTuple):
    """Consecutive rows of equal shape: values `start:stop`, encoded in message bytes `first_byte:end_byte`."""

    plan: RowPlan
    start: int
    stop: int
    first_byte: int
    end_byte: int


@functools.lru_cache(maxsize=4096)
def runs(spec: Spec, n: int) -> tuple[Run, ...]:
    """Split a tensor of `n` values into at most two groups of equally sized rows."""
    row_runs: list[Run] = []
    start = first_byte = 0
    for rows in spec.selection.rows(n):
        plan = row_plan(spec, rows)
        stop = start + rows.count * rows.width
        end_byte = first_byte + rows.count * plan.row_bytes
        row_runs.append(Run(plan, start, stop, first_byte, end_byte))
        start, first_byte = stop, end_byte
    assert start == n, "a selection must cut all values into rows"
    return tuple(row_runs)


def row_plan(spec: Spec, rows: Rows) -> RowPlan:
    """Compute the kernel parameters for rows of this shape."""
    quantizer, packing = spec.quantiser, spec.packing
    block, index_range = quantizer.scale_block(), spec.selection.index_range()
    return RowPlan(
        selection=spec.selection.kernel_name or spec.names[0],
        width=rows.width,
        keep=rows.keep,
        format=quantizer.kernel_format(),
        bits=quantizer.bits,
        block=block,
        block_bytes=quantizer.value_bytes(block),
        value_bytes=quantizer.value_bytes(rows.keep),
        packing=spec.names[2] if packing else "",
        index_bits=packing.index_bits(rows.keep, index_range) if packing else 0,
        index_bytes=packing.index_bytes(rows.keep, index_range) if packing else 0,
    )


def message_bytes(spec: str | Spec, n: int) -> int:
    """Return the exact message size for `n` values, excluding the exchange's framing.

    Raises:
        ConfigError: If the spec is invalid.
    """
    row_runs = runs(parse(spec), n)
    return row_runs[-1].end_byte if row_runs else 0


def granule(spec: str | Spec) -> int:
    """Return the split alignment: parts of a multiple of this length encode to the same bytes as the whole tensor."""
    parsed = parse(spec)
    return parsed.selection.granule(parsed.quantiser.scale_block())


def is_low_rank(spec: str | Spec) -> bool:
    """Return whether the codec factorizes large matrices, so that their messages depend on their shapes."""
    return isinstance(parse(spec).selection, LowRank)


@functools.lru_cache(maxsize=256)
def factor_spec(spec: Spec) -> Spec:
    """Return the codec for the factors of a `lowrank` spec, which has one scale per row."""
    assert isinstance(spec.selection, LowRank)
    return parse(f"all|{spec.names[1]}(block={spec.selection.rank})")


@functools.lru_cache(maxsize=4096)
def is_factorized(spec: Spec, rows: int, columns: int) -> bool:
    """Return whether a matrix is sent as low-rank factors. This requires that they at least halve the message size."""
    return is_low_rank(spec) and 2 * _factor_bytes(spec, rows, columns) <= message_bytes(spec, rows * columns)


def matrix_bytes(spec: Spec, rows: int, columns: int) -> int:
    """Return the exact message size for one matrix."""
    if is_factorized(spec, rows, columns):
        return _factor_bytes(spec, rows, columns)
    return message_bytes(spec, rows * columns)


def _factor_bytes(spec: Spec, rows: int, columns: int) -> int:
    assert isinstance(spec.selection, LowRank)
    return 1 + (rows + columns) * message_bytes(factor_spec(spec), spec.selection.rank)
