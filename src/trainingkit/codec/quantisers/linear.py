"""The base class of `int3`, `int4` and `int8`, which use a bf16 scale per block. Subclass it to add a bit width."""

from __future__ import annotations

from typing import ClassVar

from trainingkit.codec.quantisers.blocked import Blocked


class Linear(Blocked):
    """Uses levels -L .. L with L = 2**(bits - 1) - 1. The block's largest magnitude maps to level L."""

    number_format: ClassVar[str] = "linear"
