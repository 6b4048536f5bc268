"""Record which speed-ups a training step executes, and which fall back to slower code.

The speed-ups are wrappers deep inside a model, so they report to one `TALLY` per process. A fast path reports only
while `is_counting`, and costs nothing afterward. A fallback always reports. `trainer/loop/usage.py` reads the result.
"""

from __future__ import annotations

import torch

PACKING, SORTING, VARLEN_ATTENTION = "Packing", "Sorting", "Flash attention on packed rows"
CHUNKED_LOSS, FUSED_LOSS = "Chunked loss", "Fused loss"
FUSED_KERNELS, COMPILE, INT8 = "Fused kernels", "torch.compile", "int8 matmuls"
LORA, MERGED, GATED_MLP, FP16_LINEAR = "LoRA", "merged projections", "gated MLP", "fp16 linear layers"
RMS_NORM, ROTARY, TILED_ATTENTION = "RMSNorm", "rotary embeddings", "attention"
FUSIONS = (FP16_LINEAR, LORA, MERGED, GATED_MLP, RMS_NORM, ROTARY, TILED_ATTENTION)


class Tally:
    """The speed-ups of the current step.

    Attributes:
        used: The speed-ups that have run while `is_counting`.
        missed: For each speed-up that a call could not use, a clause that says why.
    """

    def __init__(self) -> None:
        self.reset(is_counting=False)

    def reset(self, *, is_counting: bool) -> None:
        """Begin a step."""
        self.is_counting = is_counting
        self.used: set[str] = set()
        self.missed: dict[str, str] = {}

    def hit(self, name: str) -> None:
        """Record that a speed-up runs."""
        self.used.add(name)

    def miss(self, name: str, reason: str) -> None:
        """Record that a call runs without a speed-up that is installed. Evaluation is ignored."""
        if torch.is_grad_enabled():
            self.missed[name] = reason


TALLY = Tally()
