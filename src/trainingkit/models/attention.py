"""Switch a transformers model to an attention kernel that trains only on GPUs."""

from __future__ import annotations

from typing import Any

from trainingkit.compat.transformers import attention_implementation
from trainingkit.core.errors import ModelError

PORTABLE_ATTENTION = ("eager", "sdpa")
"""Set when the model is built. Other kernels are set last, because start-up checks run the model on the CPU."""


def set_gpu_attention(model: Any, name: str | None, *, on_gpu: bool) -> None:
    """Apply `model.attn_implementation` unless the model was already built with it.

    Raises:
        ModelError: If the device, the model or the installed packages do not support it.
    """
    if name is None or name in PORTABLE_ATTENTION:
        return
    if not on_gpu:
        raise _unsupported_error(name, "it trains only on GPUs, and this worker uses the CPU")
    try:
        model.set_attn_implementation(name)
    except (ImportError, ValueError) as error:
        raise _unsupported_error(name, str(error).rstrip(".")) from error
    if attention_implementation(model.config) in PORTABLE_ATTENTION:  # transformers only logs this
        raise _unsupported_error(name, f"{type(model).__name__} cannot switch its attention")


def _unsupported_error(name: str, reason: str) -> ModelError:
    return ModelError(
        f"This attention implementation cannot be used: {reason}.",
        field="model.attn_implementation",
        found=repr(name),
        next_step="Set model.attn_implementation = 'sdpa' or 'eager'.",
    )
