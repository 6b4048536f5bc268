"""Use TrainingKit's real codecs (`trainingkit.codec.Codec`) in the simulation."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import torch
from torch import Tensor

from trainingkit.bench.frontier.coders.form import Key
from trainingkit.codec import Codec


@dataclass(frozen=True)
class PackageForm:
    """Adapts a real codec to the `Form` interface.

    Args:
        spec: The codec string, for example "all|int4(block=64)".
    """

    spec: str

    def bits(self, n: int) -> float:
        """Return the real message size. Raise ConfigError if the codec string is invalid."""
        return 8.0 * _codec(self.spec).message_bytes(n)

    def decoded(self, y: Tensor, key: Key) -> Tensor:
        """Encode and decode each message. A message that contains NaN or Inf decodes to NaN."""
        codec = _codec(self.spec)
        message = torch.empty(codec.message_bytes(y.shape[1]), dtype=torch.uint8)
        decoded = torch.empty_like(y)
        for values, out in zip(y, decoded, strict=True):
            if codec.encode(values.contiguous(), None, message, None):
                codec.decode(message, out)
            else:
                out.fill_(torch.nan)
        return decoded


@functools.cache
def _codec(spec: str) -> Codec:
    return Codec(spec)
