"""The interface and registry of Numba number formats."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from trainingkit.core.registry import Registry


@dataclass(frozen=True)
class Format:
    """A format's compiled encoder and decoder, and the allocator of their scratch memory.

    Args:
        scratch: A Python function `(capacity, block) -> memory` that allocates a tuple of arrays for up to `capacity`
            values at a time.
        encode: `(x, residual, errors, block, message, offset, memory) -> finite`. Encodes y = x + residual and writes
            the compression error to `errors`. `residual` may be empty, and `errors` may alias `x`.
        decode: `(message, offset, out, block, memory)`. Decodes into `out`.
    """

    scratch: Callable[..., Any]
    encode: Callable[..., Any]
    decode: Callable[..., Any]


FORMATS: Registry[Format] = Registry("compiled number format", "trainingkit.kernels.compiled.formats")
"""The formats by name. A format with several bit widths has the width appended, as in "linear4"."""
