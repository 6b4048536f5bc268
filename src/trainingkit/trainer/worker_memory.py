"""A worker's rough size, from its parameter count alone, and the comparison with this host's free memory.

`memory/footprint.py` counts exactly, but needs the model. Does not import torch.
"""

from __future__ import annotations

from trainingkit.cluster.machine import available_memory
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.units import format_bytes

PROCESS_BYTES = 450_000_000
"""Resident memory of one worker before its model: interpreter, PyTorch, transformers (measured: 380 to 440 MB)."""
BYTES_PER_PARAMETER = 4 * 6
"""fp32 parameters, gradients, two AdamW moments, and a codec's residuals."""
BYTES_PER_FROZEN_PARAMETER = 4


def worker_bytes(parameters: int | None, *, frozen: bool = False) -> int:
    """Roughly estimate a worker's memory, to choose a parallel layout. If `frozen`, count only the weights."""
    return PROCESS_BYTES + (BYTES_PER_FROZEN_PARAMETER if frozen else BYTES_PER_PARAMETER) * (parameters or 0)


def require_free_memory(
    needed: int,
    problem: str,
    *,
    found: str,
    next_step: str,
    field: str | None = None,
    error: type[TrainingKitError] = ConfigError,
) -> None:
    """Raise `error`, with the given message, unless this host has `needed` bytes free."""
    free = available_memory()
    if needed > free:
        expected = f"at most {format_bytes(free)}, which is free now"
        raise error(problem, field=field, found=found, expected=expected, next_step=next_step)
