"""Low-rank compression: a matrix is sent as P Q^T, with P of shape [rows, rank] and Q of shape [columns, rank].

PowerSGD (Vogels et al., NeurIPS 2019) runs one power iteration from the previous Q and averages both factors. Each
worker keeps its difference from the product as its residual. ACP-SGD (Zhang et al., 2023) alternates between the
factors, and reuses the other one after orthonormalizing it.

Tensors are flattened to [first dimension, rest]. Matrices that are too small to benefit are sent in bf16.
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.bench.frontier.coder import Exchanged, mean_of
from trainingkit.bench.frontier.coders.floats import Bf16
from trainingkit.bench.frontier.coders.form import Form, Fp32, Key
from trainingkit.bench.frontier.coders.twosided import TwoSided

MIN_COMPRESSION = 2
"""The minimum compression ratio at which a matrix is factorized, as in PyTorch's hook."""


class PowerSGD:
    """Sends both low-rank factors at every step.

    Args:
        rank: The number of columns of each factor.
        form: The number format of the factors and of their averages.
    """

    share = 1.0
    """The fraction of the two factors that is sent per step."""

    def __init__(self, rank: int, form: Form | None = None) -> None:
        self.rank = rank
        self.form = form or Fp32()
        self.last: dict[str, Tensor] = {}
        self.small = TwoSided(Bf16())

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return the bits of the factors sent per step."""
        rows, columns = _matrix_shape(shape)
        if not self._should_factorize(rows, columns):
            return self.small.bits(shape)
        return self.share * (self.form.bits(rows * self.rank) + self.form.bits(columns * self.rank))

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        rows, columns = _matrix_shape(ys[0].shape)
        if not self._should_factorize(rows, columns):
            return self.small.exchange(ys, name, step)
        exchanged = self._exchange([y.reshape(rows, columns) for y in ys], name, step)
        shape = ys[0].shape
        return Exchanged(exchanged.mean.reshape(shape), [one.reshape(shape) for one in exchanged.decoded])

    def _should_factorize(self, rows: int, columns: int) -> bool:
        return MIN_COMPRESSION * self.rank * (rows + columns) <= rows * columns

    def _exchange(self, matrices: list[Tensor], name: str, step: int) -> Exchanged:
        right = self.last[name] if name in self.last else self._initial_factor(matrices[0].shape[1], name)
        left = _orthonormal(self._mean([matrix @ right for matrix in matrices], f"{name}|left", step))
        right = self._mean([matrix.T @ left for matrix in matrices], f"{name}|right", step)
        self.last[name] = right
        product = left @ right.T
        return Exchanged(product, [product] * len(matrices))

    def _initial_factor(self, columns: int, name: str) -> Tensor:
        return torch.randn(columns, self.rank, generator=Key(name, 0, "all").shared("first factor"))

    def _mean(self, factors: list[Tensor], name: str, step: int) -> Tensor:
        """Average the factors, quantizing them in column order in both directions."""
        rows = torch.stack([factor.T.flatten() for factor in factors])
        mean = mean_of(list(self.form.decoded(rows, Key(name, step, "workers"))))
        answer = self.form.decoded(mean.unsqueeze(0), Key(name, step, "owner"))
        return answer.view(self.rank, -1).T


class AcpSGD(PowerSGD):
    """Sends the two factors in alternate steps, which halves the bytes and the communication rounds."""

    share = 0.5

    def _exchange(self, matrices: list[Tensor], name: str, step: int) -> Exchanged:
        if name not in self.last:
            self.last[name] = self._initial_factor(matrices[0].shape[1 - step % 2], name)
        fixed = _orthonormal(self.last[name])
        oriented = [matrix.T if step % 2 else matrix for matrix in matrices]
        moving = self._mean([matrix @ fixed for matrix in oriented], name, step)
        self.last[name] = moving
        product = moving @ fixed.T
        product = product.T if step % 2 else product
        return Exchanged(product, [product] * len(matrices))


def _matrix_shape(shape: tuple[int, ...]) -> tuple[int, int]:
    return shape[0], torch.Size(shape[1:]).numel()


def _orthonormal(columns: Tensor) -> Tensor:
    """Return an orthonormal basis for the columns, even if they are zero."""
    return torch.linalg.qr(columns).Q
