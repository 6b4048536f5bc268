"""Release a CPU worker's free heap pages before backward allocates a large embedding gradient.

Backward ends with the embedding's dense gradient and its messages. For a large vocabulary these are too large for the
heap, so they would be mmapped in addition to the free pages that the heap retains. Releasing those pages first costs
one page fault per
page and micro-batch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import Tensor, nn

from trainingkit.cluster.allocator import LARGEST_MMAP_THRESHOLD


def before_large_gradients(model: nn.Module, release: Callable[[], None]) -> None:
    """Call `release` in every backward pass, just before it computes the gradient of a large embedding on a CPU."""
    for module in model.modules():
        if isinstance(module, nn.Embedding) and module.weight.is_cpu and module.weight.nbytes >= LARGEST_MMAP_THRESHOLD:
            module.register_forward_hook(partial(_hook_output, release))


def _hook_output(release: Callable[[], None], _module: nn.Module, _args: Any, output: Tensor) -> None:
    if output.requires_grad:
        output.register_hook(lambda _gradient: release())
