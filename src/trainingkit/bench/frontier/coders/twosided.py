"""Simulate `exchange.kinds.sharded`: a shard's owner averages the decoded messages and re-encodes the mean for all.

The owner also uses error feedback, adding the quantization error of its reply to the next mean (Tang et al., "1-bit
Adam", ICML 2021).
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.bench.frontier.coder import Exchanged, mean_of
from trainingkit.bench.frontier.coders.form import Form, Key


class TwoSided:
    """Quantizes both the workers' messages and the owner's reply.

    Args:
        form: The number format in both directions.
        decay: The factor applied to the owner's residual.
    """

    def __init__(self, form: Form, *, decay: float = 1.0) -> None:
        self.form = form
        self.decay = decay
        self.owed: dict[str, Tensor] = {}

    def take_over(self, before: TwoSided) -> None:
        """Inherit the owner's residuals from the previous coder."""
        self.owed = before.owed

    def bits(self, shape: tuple[int, ...]) -> float:
        """Return the size of the tensor in this coder's form."""
        return self.form.bits(torch.Size(shape).numel())

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        """See `Coder.exchange`."""
        decoded = self._decoded(torch.stack([y.flatten() for y in ys]), Key(name, step, "workers"))
        mean = self._quantize_reply(mean_of(list(decoded)), name, step)
        shape = ys[0].shape
        return Exchanged(mean.view(shape), [one.view(shape) for one in decoded])

    def _decoded(self, y: Tensor, key: Key) -> Tensor:
        """Quantize messages of shape [m, n]."""
        return self.form.decoded(y, key)

    def _quantize_reply(self, mean: Tensor, name: str, step: int) -> Tensor:
        """Quantize the mean with error feedback, and return it as the workers receive it."""
        corrected = mean + self.owed[name] if name in self.owed else mean
        reply = self._decoded(corrected.unsqueeze(0), Key(name, step, "owner")).squeeze(0)
        self.owed[name] = self.decay * (corrected - reply)
        return reply
