"""The `Form` interface: a number format, defined by a message's size and decoded values.

Forms take an fp32 tensor of shape [m, n], which holds m messages of n values, and split each message with `by_rows`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

FP32_BITS = 32
SCALE_BITS = 16
"""The size of a block's bf16 scale."""


@dataclass(frozen=True)
class Key:
    """Identifies a message and seeds its random numbers.

    Attributes:
        name: The parameter's name.
        step: The number of the exchange.
        sender: Either "workers" or "owner".
    """

    name: str
    step: int
    sender: str

    def own(self, purpose: str) -> torch.Generator:
        """Return a generator that is specific to this sender."""
        return _generator(f"{self.name}|{self.step}|{self.sender}|{purpose}")

    def shared(self, purpose: str) -> torch.Generator:
        """Return a generator that all senders share, so that its numbers need not be sent."""
        return _generator(f"{self.name}|{self.step}|{purpose}")


class Form(Protocol):
    """A number format for messages."""

    def bits(self, n: int) -> float:
        """Return the size in bits of a message of `n` values."""
        ...

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Return the values after encoding and decoding each row of `y` ([m, n] fp32), without modifying `y`."""
        ...


class Fp32:
    """Leaves values unchanged."""

    def bits(self, n: int) -> float:
        """Return 32 bits per value."""
        return float(FP32_BITS * n)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Return the input."""
        return y


def by_rows(y: Tensor, width: int, change: Callable[[Tensor], Tensor]) -> Tensor:
    """Split each message into rows of `width` values and a shorter remainder, and apply `change` to them.

    Args:
        y: The fp32 messages, with shape [m, n].
        change: A function that takes and returns a tensor of shape [m, rows, length].

    Returns:
        The transformed messages, with shape [m, n].
    """
    messages, n = y.shape
    whole = n - n % width
    parts = [change(y[:, :whole].reshape(messages, -1, width)).reshape(messages, whole)] if whole else []
    if n > whole:
        parts.append(change(y[:, whole:].unsqueeze(1)).squeeze(1))
    return torch.cat(parts, dim=1) if parts else y


def row_bits(n: int, width: int, bits: Callable[[int], float]) -> float:
    """Sum `bits(length)` over the rows into which `by_rows` splits `n` values."""
    whole, tail = divmod(n, width)
    return whole * bits(width) + (bits(tail) if tail else 0.0)


def as_bf16(values: Tensor) -> Tensor:
    """Round fp32 values to bfloat16 (nearest, ties to even) and return them as fp32."""
    return values.bfloat16().float()


def inverse(scale: Tensor) -> Tensor:
    """Return 1 / scale, or 0 where that is not finite."""
    reciprocal = 1 / scale
    return torch.where(reciprocal.isfinite(), reciprocal, 0.0)


def _generator(text: str) -> torch.Generator:
    seed = int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "little") >> 1
    return torch.Generator().manual_seed(seed)
