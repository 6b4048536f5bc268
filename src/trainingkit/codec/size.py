"""Compute message sizes without torch, for planning and for allocating buffers."""

from __future__ import annotations

from trainingkit.codec.layout import runs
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
