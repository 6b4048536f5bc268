"""The base class of quantisers, which name a kernel number format and compute its size."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import ClassVar

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section


class Quantiser(Section, ABC):
    """Settings and size calculations of a quantiser.

    Attributes:
        number_format: The name of the kernels' number format, or of a family of formats from which a setting chooses.
        bits: Bits per value, excluding scales.
        exact: Whether the quantization error is always exact in fp32. If not, the residual is rounded.
    """

    number_format: ClassVar[str]
    bits: ClassVar[int]
    exact: ClassVar[bool] = True

    def kernel_format(self) -> str:
        """Return the name of the kernels' number format for these settings."""
        return self.number_format

    @abstractmethod
    def scale_block(self) -> int:
        """Return the number of values that share a scale, or 1 if there are no scales."""

    @abstractmethod
    def value_bytes(self, n: int) -> int:
        """Return the bytes needed for `n` values of one row, including scales."""


QUANTISERS: Registry[type[Quantiser]] = Registry("quantiser", "trainingkit.codec.quantisers")
