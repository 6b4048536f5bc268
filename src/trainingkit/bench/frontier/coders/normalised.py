"""Divide gradients by the square root of a shared second moment, as Adam does, before quantizing them.

Every worker computes the moment from the averaged gradients, so it costs no bits. Without normalization, the rounding
error of a block's large coordinates swamps its small ones and distorts Adam's second moment. Residuals are stored
unnormalized.
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.bench.frontier.coder import Exchanged
from trainingkit.bench.frontier.coders.form import Form, Key
from trainingkit.bench.frontier.coders.twosided import TwoSided

FLOOR = 0.05
"""The smallest divisor, as a fraction of the tensor's mean divisor."""


class Normalised(TwoSided):
    """A two-sided coder that quantizes y / sqrt(v), where v is the second moment of previous averages.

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
        """Inherit the previous coder's residuals and, if it has one, its second moment."""
        super().take_over(before)
        if isinstance(before, Normalised):
            self.moment = before.moment

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        exchanged = super().exchange(ys, name, step)
        square = exchanged.mean.flatten().square()
        self.moment[name] = self.moment[name].lerp(square, 1 - self.beta) if name in self.moment else square
        return exchanged

    def _decoded(self, y: Tensor, key: Key) -> Tensor:
        divisor = self._divisor(y.shape[1], key.name)
        return self.form.decoded(y / divisor, key) * divisor

    def _divisor(self, n: int, name: str) -> Tensor:
        """Return the positive divisor of each value, or ones before the first exchange."""
        if name not in self.moment:
            return torch.ones(n)
        root = self.moment[name].sqrt()
        floor = FLOOR * root.mean()
        return root.clamp_min(floor) if floor > 0 else torch.ones(n)
