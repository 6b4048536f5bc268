"""Simulate the exchange between all workers, with error feedback, and count the bits.

As in real training, tensors that `trainingkit.sync.parameters` exempts are sent in bf16 with a residual. The scheme's
coder, decay and residual format apply only to the others. With the `Exact` coder, everything is sent in fp32. Each
worker stores one residual per parameter, plus a momentum if the scheme uses momentum correction.

Momentum correction follows Lin et al., "Deep Gradient Compression", ICLR 2018: a worker adds u = m u + g to its
residual, and clears u at the positions that were sent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from trainingkit.bench.frontier.coder import Coder, Exact, Exchanged, mean_of
from trainingkit.bench.frontier.coders.form import as_bf16
from trainingkit.bench.frontier.coders.twosided import TwoSided
from trainingkit.bench.frontier.residual import round_to_storage
from trainingkit.bench.frontier.scheme import Scheme

BF16_BITS = 16

Named = dict[str, Tensor]


class ExemptCoder:
    """Sends exempt tensors in bf16 in both directions, with error feedback at the owner."""

    def __init__(self) -> None:
        self._answers: Named = {}

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return 16 bits per value."""
        return float(BF16_BITS * math.prod(shape))

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        decoded = [as_bf16(y) for y in ys]
        exact = mean_of(decoded)
        exact = exact + self._answers[name] if name in self._answers else exact
        mean = as_bf16(exact)
        self._answers[name] = exact - mean
        return Exchanged(mean, decoded)


class Wire:
    """Holds the communication state of all simulated workers.

    Args:
        shapes: The shape of each trainable parameter.
        carried: The names of the parameters that the scheme compresses.
        steps: The length of the run, which determines the warm-up.

    Attributes:
        residuals: Each worker's fp32 error-feedback residuals by parameter name.
        bits, carried_bits: The bits that one worker has sent, for all tensors and for the compressed ones.
    """

    def __init__(
        self, shapes: Mapping[str, torch.Size], carried: set[str], scheme: Scheme, *, workers: int, steps: int
    ) -> None:
        self._shapes = shapes
        self._carried = carried
        self._scheme = scheme
        self._stages = [(share * steps, make()) for share, make in scheme.warmup] + [(math.inf, scheme.coder())]
        self._coder = self._stages[0][1]
        self.residuals: list[Named] = [_zeros(shapes) for _ in range(workers)]
        momenta = carried if scheme.momentum_correction else set()
        self._momenta: list[Named] = [_zeros({n: shapes[n] for n in sorted(momenta)}) for _ in range(workers)]
        self._exempt_coder = ExemptCoder()
        self._rounds = 0
        self.bits = 0.0
        self.carried_bits = 0.0

    def exchange(self, step: int, own: Sequence[Named]) -> Named:
        """Exchange all tensors, and return their means by name.

        Args:
            step: The zero-based step, which selects the coder during the warm-up.
            own: Each worker's fp32 gradients or updates by name.
        """
        self._switch_coder(next(coder for until, coder in self._stages if step < until))
        means = {
            name: self._exchange_tensor(name, self._coder, [values[name] for values in own]) for name in self._shapes
        }
        self._rounds += 1
        return means

    def _switch_coder(self, coder: Coder) -> None:
        """Switch to a coder, which inherits the owner's residuals from the previous one."""
        before, self._coder = self._coder, coder
        if coder is before or isinstance(before, Exact):
            return
        assert isinstance(before, TwoSided) and isinstance(coder, TwoSided), "cannot pass on the owner's residuals"
        coder.take_over(before)

    def _exchange_tensor(self, name: str, coder: Coder, values: list[Tensor]) -> Tensor:
        is_carried = name in self._carried
        chosen: Coder = coder if is_carried or isinstance(coder, Exact) else self._exempt_coder
        ys = [self._to_send(worker, name, value) for worker, value in enumerate(values)]
        exchanged = chosen.exchange(ys, name, self._rounds)
        for worker, (y, decoded) in enumerate(zip(ys, exchanged.decoded, strict=True)):
            self._store_residual(worker, name, y, decoded)
        bits = chosen.bits(tuple(self._shapes[name]))
        self.bits += bits
        self.carried_bits += bits if is_carried else 0.0
        return exchanged.mean

    def _to_send(self, worker: int, name: str, value: Tensor) -> Tensor:
        """Return the worker's value, or its updated momentum, plus the residual."""
        momentum = self._momenta[worker].get(name)
        if momentum is not None:
            value = momentum.mul_(self._scheme.momentum_correction).add_(value)
        return value + self.residuals[worker][name]

    def _store_residual(self, worker: int, name: str, y: Tensor, decoded: Tensor) -> None:
        """Store the new residual. The scheme's decay and format apply only to compressed tensors."""
        residual = y - decoded
        if name in self._carried:
            residual = round_to_storage(residual.mul_(self._scheme.decay), self._scheme.residual)
        self.residuals[worker][name] = residual
        momentum = self._momenta[worker].get(name)
        if momentum is not None:
            momentum[decoded != 0] = 0.0


def _zeros(shapes: Mapping[str, torch.Size]) -> Named:
    return {name: torch.zeros(shape) for name, shape in shapes.items()}
