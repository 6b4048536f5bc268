"""Spread outliers over a block before quantizing, with random signs and a Hadamard transform.

See Suresh et al., "Distributed Mean Estimation with Limited Communication", ICML 2017. The signs come from a shared
seed and are not sent. Transforming s^2 values takes two s-by-s matmuls, or 4s FLOPs per value.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

import torch
from torch import Tensor

from trainingkit.bench.frontier.coders.form import Form, Key


@dataclass(frozen=True)
class Rotated:
    """Applies another form in rotated coordinates. A remainder shorter than a block is not rotated.

    Args:
        form: The number format of the rotated values.
        block: The number of values that are rotated together: 16, 64, 256, 1024 or 4096.
    """

    form: Form
    block: int = 256

    def bits(self, n: int) -> float:
        """Return the wrapped form's message size."""
        return self.form.bits(n)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Rotate, quantize and rotate back."""
        messages, n = y.shape
        whole = n - n % self.block
        signs = torch.randint(0, 2, (whole,), generator=key.shared("signs")).float().mul_(2).sub_(1)
        rotated = y.clone()
        rotated[:, :whole] = _hadamard(y[:, :whole] * signs, self.block)
        rounded = self.form.decoded(rotated, key).clone()
        rounded[:, :whole] = _hadamard(rounded[:, :whole], self.block) * signs
        assert rounded.shape == (messages, n)
        return rounded


def _hadamard(values: Tensor, block: int) -> Tensor:
    """Apply the orthonormal Hadamard transform, which is its own inverse, to each block of each row."""
    side = math.isqrt(block)
    matrix = _matrix(side)
    return (matrix @ values.reshape(-1, side, side) @ matrix).view(values.shape)


@functools.cache
def _matrix(side: int) -> Tensor:
    """Return Sylvester's symmetric, orthonormal Hadamard matrix of shape [side, side]."""
    assert side & (side - 1) == 0, "a Hadamard matrix by doubling needs a power of two"
    matrix = torch.ones(1, 1)
    while len(matrix) < side:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix / math.sqrt(side)
