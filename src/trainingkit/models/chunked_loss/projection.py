"""Compute the logits of a slice of the vocabulary."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import linear

from trainingkit.models.chunked_loss.softmax import Compiler
from trainingkit.models.chunked_loss.vocabulary import VocabularySplit
from trainingkit.models.token_rows import overwrite_logits

CPU_CHUNK = 1 << 20
"""Elements in a slice of the logits or of the weight."""
GPU_CHUNK = 1 << 25
"""A GPU needs larger slices to hide its launch overhead."""
MIN_COLUMNS = 256


@dataclass(frozen=True)
class Projection:
    """The head's matmul and subsequent elementwise operations. It is stored in the graph, so it holds no tensors."""

    dtype: torch.dtype
    operations: tuple[Callable[[Tensor], Tensor], ...] = ()
    trained_tokens: Sequence[int] = ()
    may_use_numba: bool = False
    split: VocabularySplit | None = None
    compiler: Compiler | None = None

    @property
    def first_token(self) -> int:
        """The token of the weight's first row."""
        return 0 if self.split is None else self.split.start

    def __call__(
        self, hidden: Tensor, weight: Tensor, bias: Tensor | None, trained: Tensor | None = None, start: int = 0
    ) -> Tensor:
        """Compute the logits of a vocabulary slice that begins at `start`. `trained` holds those of trained tokens."""
        with torch.autocast(hidden.device.type, enabled=False):
            logits = linear(hidden.to(self.dtype), weight.to(self.dtype), None if bias is None else bias.to(self.dtype))
            logits = logits if trained is None else overwrite_logits(logits, self.trained_tokens, trained, start)
        return self.transform(logits)

    def transform(self, logits: Tensor) -> Tensor:
        """Apply the elementwise operations."""
        for operation in self.operations:
            logits = operation(logits)
        return logits
