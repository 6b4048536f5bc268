"""The base class of selections, which divide a tensor into rows and send some values of each."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar

from trainingkit.core.registry import Registry
from trainingkit.core.section import Section


@dataclass(frozen=True)
class Rows:
    """`count` rows of `width` values each, `keep` of which are sent."""

    count: int
    width: int
    keep: int


class Selection(Section, ABC):
    """Settings and size calculations of a selection. Its implementation has the same name in `trainingkit.kernels`.

    Attributes:
        indexed: Whether the message includes the indices of the selected values.
        kernel_name: The name of its implementation, if that is another selection's.
    """

    indexed: ClassVar[bool]
    kernel_name: ClassVar[str | None] = None

    @abstractmethod
    def rows(self, n: int) -> list[Rows]:
        """Divide `n` values into at most one run of full rows and one shorter row."""

    @abstractmethod
    def granule(self, block: int) -> int:
        """Return the alignment at which a tensor can be split without changing its concatenated message.

        Args:
            block: The number of values that share a scale.
        """

    @abstractmethod
    def index_range(self) -> int:
        """The exclusive upper bound of indices, or 1 if none are sent."""


SELECTIONS: Registry[type[Selection]] = Registry("selection", "trainingkit.codec.selections")
