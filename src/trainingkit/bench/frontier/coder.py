"""The `Coder` interface, which simulates a compressed all-reduce of one tensor.

A coder returns the values that a real message would decode to and counts its bits. It need not pack the message.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from trainingkit.bench.frontier.coders.form import FP32_BITS


@dataclass(frozen=True)
class Exchanged:
    """The result of exchanging one tensor.

    Attributes:
        mean: The fp32 tensor that every worker receives.
        decoded: Each worker's decoded message. Its new residual is `decay * (y - decoded)`.
    """

    mean: Tensor
    decoded: list[Tensor]


class Coder(Protocol):
    """Simulates one compression method. It may keep state per parameter, so each run needs its own instance."""

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return the bits that one worker sends for a tensor of this shape."""
        ...

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """Average one tensor over the workers.

        Args:
            ys: Each worker's fp32 gradient or update, plus its residual. They are not modified.
            name: The parameter's name, which keys any state.
            step: The number of this exchange. Random numbers must be seeded only from (name, step, worker).
        """
        ...


class Exact:
    """Sends uncompressed fp32 values, like plain data parallelism."""

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return 32 bits per value."""
        return float(FP32_BITS * torch.Size(shape).numel())

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """Average in fp32, which leaves no residual."""
        return Exchanged(mean=mean_of(ys), decoded=ys)


def mean_of(values: list[Tensor]) -> Tensor:
    """Average the tensors, summing in worker order. A single tensor is copied exactly."""
    total = values[0].clone()
    for value in values[1:]:
        total += value
    return total if len(values) == 1 else total / len(values)
