"""Measure whether something pulls this rank away from the others, without a message.

If ranks are interchangeable, the corrections that sync rounds apply to a rank are noise. Otherwise they persist.
"""

from __future__ import annotations

from collections import deque

import torch
from torch import Tensor

SAMPLES = 512
LAG_ROUNDS = 4
MAX_COSINE = 0.45


class PullMeter:
    """Compares the corrections of one bucket with earlier ones."""

    def __init__(self) -> None:
        self._corrections: deque[Tensor] = deque(maxlen=LAG_ROUNDS + 2)
        self.cosine = 0.0

    def record(self, correction: Tensor) -> None:
        """Add the flat correction of a round."""
        if not correction.is_cpu or len(correction) < SAMPLES:
            return
        history = self._corrections
        history.append(correction[:: len(correction) // SAMPLES | 1].clone())
        if len(history) == history.maxlen:
            cosine = torch.cosine_similarity(history[0] + history[1], history[-2] + history[-1], dim=0)
            self.cosine += 0.3 * (float(cosine) - self.cosine)
