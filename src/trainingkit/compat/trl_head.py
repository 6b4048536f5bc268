"""The private settings of TRL's fused language-model head. Nothing happens in a version that lacks them.

Without Triton, that head scores every position of the padded batch, in tiles that are sized for a GPU.
"""

from __future__ import annotations

import contextlib
import math
import sys
from typing import Any

FUSED_HEAD = "fused_lm_head"
"""The argument with which a model returns only values at its labels, instead of logits."""
CPU_TILE = 512, 1024
"""The tokens and vocabulary entries of a tile that stays in a CPU's cache."""

_CALLER = "trl.trainer.utils"
_TILE_SIZES = ("trl.kernels.chunked_logprob", "TOKEN_CHUNK_SIZE"), (_CALLER, "_CHUNKED_LOGPROB_CHUNK_SIZE")


def score_only_labels(undo: contextlib.ExitStack) -> None:
    """Make the head skip positions without a label, as it does with Triton, until `undo` is closed."""
    _replace(undo, _CALLER, "_use_triton", lambda _device: True)  # The kernel's module has its own reference.


def use_cpu_tiles(undo: contextlib.ExitStack) -> None:
    """Make the head use `CPU_TILE` until `undo` is closed."""
    for (module, name), size in zip(_TILE_SIZES, CPU_TILE, strict=True):
        _replace(undo, module, name, size)


def tile_elements() -> float:
    """Return the number of logits that the head holds at once, or infinity if that is unknown."""
    return math.prod(getattr(sys.modules.get(module), name, math.inf) for module, name in _TILE_SIZES)


def _replace(undo: contextlib.ExitStack, module: str, name: str, value: Any) -> None:
    if hasattr(namespace := sys.modules.get(module), name):
        undo.callback(setattr, namespace, name, getattr(namespace, name))
        setattr(namespace, name, value)
