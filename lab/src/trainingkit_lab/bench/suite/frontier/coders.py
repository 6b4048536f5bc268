"""Simulated compression methods. A coder simulates a compressed all-reduce of one tensor.

A coder builds an exchange from the number formats of `forms`: two-sided, normalized, low-rank, or with an outer
optimizer. It returns the values that a real message would decode to and counts its bits, but need not pack the message.
The cache keys of runs contain the names of the coders and of their attributes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from trainingkit_lab.bench.suite.frontier.forms import FP32_BITS, Bf16, Form, Fp32, MessageSeed

DIVISOR_FLOOR = 0.05
"""The smallest divisor of `Normalised`, as a fraction of the tensor's mean divisor."""
MIN_COMPRESSION = 2
"""The minimum compression ratio at which a matrix is factorized, as in PyTorch's hook."""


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


class TwoSided:
    """Quantizes both directions of a sharded all-reduce: the workers' messages and the shard owner's reply.

    As in the sharded exchange, a shard's owner averages the decoded messages and re-encodes the mean for all. It also
    uses error feedback, adding the quantization error of its reply to the next mean (Tang et al., "1-bit Adam", 2021).

    Args:
        form: The number format in both directions.
        decay: The factor applied to the owner's residual.
    """

    def __init__(self, form: Form, *, decay: float = 1.0) -> None:
        self.form = form
        self.decay = decay
        self.owed: dict[str, Tensor] = {}

    def take_over(self, before: TwoSided) -> None:
        """Copy the shard owner's error-feedback residuals from the coder `before`, which this one replaces."""
        self.owed = before.owed

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return the bits of a tensor of this shape in this coder's number format."""
        return self.form.bits(torch.Size(shape).numel())

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        decoded = self._decoded(torch.stack([y.flatten() for y in ys]), MessageSeed(name, step, "workers"))
        mean = self._quantize_reply(mean_of(list(decoded)), name, step)
        shape = ys[0].shape
        return Exchanged(mean.view(shape), [one.view(shape) for one in decoded])

    def _decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        """Quantize messages of shape [m, n]."""
        return self.form.decoded(y, key)

    def _quantize_reply(self, mean: Tensor, name: str, step: int) -> Tensor:
        """Quantize the mean with error feedback, and return it as the workers receive it."""
        corrected = mean + self.owed[name] if name in self.owed else mean
        reply = self._decoded(corrected.unsqueeze(0), MessageSeed(name, step, "owner")).squeeze(0)
        self.owed[name] = self.decay * (corrected - reply)
        return reply


class Normalised(TwoSided):
    """A two-sided coder that quantizes y / sqrt(v), where v is the second moment of previous averages.

    Every worker computes the moment from the averaged gradients, so it costs no bits. Without normalization, the
    rounding error of a block's large coordinates swamps its small ones and distorts Adam's second moment. Residuals are
    stored unnormalized.

    Args:
        form: The number format in both directions.
        beta: The decay rate of the second moment.
        decay: The factor applied to the owner's residual.
    """

    def __init__(self, form: Form, *, beta: float = 0.95, decay: float = 1.0) -> None:
        super().__init__(form, decay=decay)
        self.beta = beta
        self.moment: dict[str, Tensor] = {}

    def take_over(self, before: TwoSided) -> None:
        """Copy the residuals and any second moment from the coder `before`, which this one replaces."""
        super().take_over(before)
        if isinstance(before, Normalised):
            self.moment = before.moment

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        exchanged = super().exchange(ys, name, step)
        square = exchanged.mean.flatten().square()
        self.moment[name] = self.moment[name].lerp(square, 1 - self.beta) if name in self.moment else square
        return exchanged

    def _decoded(self, y: Tensor, key: MessageSeed) -> Tensor:
        divisor = self._divisor(y.shape[1], key.name)
        return self.form.decoded(y / divisor, key) * divisor

    def _divisor(self, n: int, name: str) -> Tensor:
        """Return the positive divisor of each value, or ones before the first exchange."""
        if name not in self.moment:
            return torch.ones(n)
        root = self.moment[name].sqrt()
        floor = DIVISOR_FLOOR * root.mean()
        return root.clamp_min(floor) if floor > 0 else torch.ones(n)


class PowerSGD:
    """Sends a matrix as P Q^T, with P of shape [rows, rank] and Q of shape [columns, rank].

    Each step runs one power iteration from the previous Q and averages both factors (Vogels et al., NeurIPS 2019). A
    worker keeps its difference from the product as its residual. Tensors are flattened to [first dimension, rest].
    Matrices that are too small to benefit are sent in bf16.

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
        return torch.randn(columns, self.rank, generator=MessageSeed(name, 0, "all").shared_generator("first factor"))

    def _mean(self, factors: list[Tensor], name: str, step: int) -> Tensor:
        """Quantize each worker's factor in column-major order, average the results, and quantize the mean."""
        rows = torch.stack([factor.T.flatten() for factor in factors])
        mean = mean_of(list(self.form.decoded(rows, MessageSeed(name, step, "workers"))))
        answer = self.form.decoded(mean.unsqueeze(0), MessageSeed(name, step, "owner"))
        return answer.view(self.rank, -1).T


class AcpSGD(PowerSGD):
    """Sends the two factors in alternate steps, which halves the bytes and the communication rounds.

    The other factor is reused after orthonormalizing it (ACP-SGD, Zhang et al., 2023).
    """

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


class Outer:
    """Applies an outer optimizer, SGD with Nesterov momentum, to a coder's mean (DiLoCo, Douillard et al., 2023).

    The mean u becomes `rate * (u + momentum * m)`, after updating `m = momentum * m + u`.
    """

    def __init__(self, coder: Coder, rate: float, momentum: float = 0.0) -> None:
        self.coder = coder
        self.rate = rate
        self.momentum = momentum
        self.velocity: dict[str, Tensor] = {}

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return the wrapped coder's message size."""
        return self.coder.bits(shape)

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        inner = self.coder.exchange(ys, name, step)
        if not self.momentum:
            return Exchanged(self.rate * inner.mean, inner.decoded)
        before = self.velocity[name] if name in self.velocity else inner.mean.new_zeros(inner.mean.shape)
        velocity = self.momentum * before + inner.mean
        self.velocity[name] = velocity
        return Exchanged(self.rate * (inner.mean + self.momentum * velocity), inner.decoded)
