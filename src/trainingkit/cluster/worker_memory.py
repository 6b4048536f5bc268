"""Check before launch that the workers fit in this host's memory."""

from __future__ import annotations

from trainingkit.cluster.machine import available_memory
from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes

PROCESS_BYTES = 450_000_000
"""Resident memory of one worker before its model: interpreter, PyTorch, transformers (measured: 380 to 440 MB)."""
BYTES_PER_PARAMETER = 4 * 6
"""fp32 parameters, gradients, two AdamW moments, and a codec's residuals. `trainer.memory.footprint` is exact."""
BYTES_PER_FROZEN_PARAMETER = 4


def worker_bytes(parameters: int | None, *, frozen: bool = False) -> int:
    """Return a rough size of a worker, for choices between layouts. `frozen` counts the weights alone."""
    return PROCESS_BYTES + (BYTES_PER_FROZEN_PARAMETER if frozen else BYTES_PER_PARAMETER) * (parameters or 0)


def check_workers_fit(workers: int, each: int, *, available_bytes: int | None = None) -> None:
    """Raise `ConfigError`, with the number of workers that would fit, unless each can have `each` bytes."""
    available = available_memory() if available_bytes is None else available_bytes
    if workers * each <= available:
        return
    most = available // each
    raise ConfigError(
        "The workers do not fit in this machine's memory.",
        field="workers",
        found=f"{workers} workers x at least {format_bytes(each)} = {format_bytes(workers * each)}",
        expected=f"at most {format_bytes(available)}, which is free now: {most} workers",
        next_step=f"Use --workers {most}."
        if most
        else "Choose a smaller model, or run `trainingkit memory` for settings that reduce memory.",
    )
