"""The settings and the outcome of one training run of `bench quality --task`. This module avoids torch."""

from __future__ import annotations

import re
from typing import Literal

from pydantic import Field

from trainingkit.core.section import Section

Task = Literal["full", "lora", "scratch"]
DEFAULT_MODEL = "distilbert/distilgpt2"
LEARNING_RATES: dict[Task, float] = {"full": 1e-4, "lora": 1e-3, "scratch": 1e-3}
START_STEPS = 4
"""The first steps, whose bytes are reported separately. PowerSGD and most codecs send two of them uncompressed."""

_POWERSGD = re.compile(r"powersgd-([1-9][0-9]{0,3})")


class Trial(Section):
    """One run. Runs that differ only in the contender have the same initial weights and batches.

    Args:
        task: "full" fine-tunes all weights, "lora" trains adapters, and "scratch" trains a small untied decoder.
        model: A causal language model on the Hub or in a folder. "scratch" uses only its tokenizer.
        text: A UTF-8 file, or None for the Python reference manual that comes with the interpreter.
        contender: "none" for plain DDP, "powersgd-R" for PyTorch's hook of rank R, or a codec string.
    """

    task: Task
    model: str = DEFAULT_MODEL
    text: str | None = None
    contender: str = "none"
    seed: int = 0
    steps: int = Field(default=100, gt=START_STEPS, le=100_000)
    ranks: int = Field(default=2, ge=2, le=64)


class Outcome(Section):
    """What a run measured.

    Args:
        first_loss: The validation loss before training. Only the run with plain DDP measures it.
        loss: The validation loss after training, or None if it is NaN or Inf.
        start_bytes: The bytes that a rank wrote during the first `START_STEPS` steps, averaged over the ranks.
        later_bytes: The same for all later steps, including the last sync round of local steps.
        cpu_s: The CPU time of rank 0 per later step.
    """

    first_loss: float | None
    loss: float | None
    start_bytes: float
    later_bytes: float
    cpu_s: float


def powersgd_rank(contender: str) -> int | None:
    """Return R for "powersgd-R", and None for any other contender."""
    match = _POWERSGD.fullmatch(contender)
    return int(match[1]) if match else None
