"""Compute message sizes without torch, for planning and for allocating buffers."""

from __future__ import annotations

from trainingkit.codec.layout import runs
from trainingkit.codec.selections.lowrank import LowRank
from trainingkit.codec.spec import Spec, parse


def message_bytes(spec: str | Spec, n: int) -> int:
    """Return the exact message size for `n` values, excluding the exchange's framing.

    Raises:
        ConfigError: If the spec is invalid.
    """
    found = runs(parse(spec), n)
    return found[-1].end_byte if found else 0


def granule(spec: str | Spec) -> int:
    """Return the alignment at which a tensor can be split without changing its concatenated message."""
    parsed = parse(spec)
    return parsed.selection.granule(parsed.quantiser.scale_block())


def is_low_rank(spec: str | Spec) -> bool:
    """Return whether the codec factorizes large matrices, so that their messages depend on their shapes."""
    return isinstance(parse(spec).selection, LowRank)


def factor_spec(spec: Spec) -> Spec:
    """Return the codec for the factors of a `lowrank` spec, which has one scale per row."""
    assert isinstance(spec.selection, LowRank)
    return parse(f"all|{spec.names[1]}(block={spec.selection.rank})")


def is_factorized(spec: Spec, rows: int, columns: int) -> bool:
    """Return whether the codec sends a matrix as factors, which must at least halve its bytes."""
    return is_low_rank(spec) and 2 * _factor_bytes(spec, rows, columns) <= message_bytes(spec, rows * columns)


def matrix_bytes(spec: Spec, rows: int, columns: int) -> int:
    """Return the exact message size for one matrix."""
    if is_factorized(spec, rows, columns):
        return _factor_bytes(spec, rows, columns)
    return message_bytes(spec, rows * columns)


def _factor_bytes(spec: Spec, rows: int, columns: int) -> int:
    assert isinstance(spec.selection, LowRank)
    return 1 + (rows + columns) * message_bytes(factor_spec(spec), spec.selection.rank)
