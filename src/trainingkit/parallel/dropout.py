"""Draw different dropout masks for the parts of a tensor that ranks have split (Shoeybi et al., "Megatron-LM", 2019).

The ranks of a tensor-parallel group share the state of their generators, because their copies of an activation must get
the same mask. Their parts of a split activation need independent masks instead. The seed for those is drawn from the
common generator, so a snapshot stores nothing more, and activation checkpointing repeats the masks as usual.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import never_compiled
from trainingkit.device.generators import seeded
from trainingkit.models.packing.stack import dropout_rates

SEED_RANGE = 1 << 62


@contextlib.contextmanager
def split_generator(index: int, device: torch.device) -> Iterator[None]:
    """Let the enclosed code draw numbers that depend on this rank's `index`. The common generator advances equally."""
    seed = int(torch.randint(SEED_RANGE, (), device="cpu"))  # On the host, so that nothing waits for the GPU.
    with seeded(seed + index, device.type):
        yield


def has_dropout(module: nn.Module) -> bool:
    """Return whether a module or one inside it has dropout or router noise."""
    return any(map(dropout_rates, module.modules()))


class SplitMasks:
    """Uses `split_generator` from the first column-wise layer of a module until its row-wise layer has run.

    This serves blocks that are not sequence-parallel, in which the activations before and after those are replicated.
    """

    def __init__(self, module: nn.Module, colwise: Iterable[nn.Module], rowwise: nn.Module, index: int) -> None:
        self._index = index
        self._running: contextlib.ExitStack | None = None
        for layer in colwise:
            layer.register_forward_hook(self._begin)
        rowwise.register_forward_hook(self._end)
        module.register_forward_hook(self._end, always_call=True)  # Recomputation may stop before the last layer.

    @never_compiled
    def _begin(self, layer: nn.Module, _args: Any, output: Tensor) -> None:
        if layer.training and self._running is None:
            self._running = contextlib.ExitStack()
            self._running.enter_context(split_generator(self._index, output.device))

    @never_compiled
    def _end(self, *_call: Any) -> None:
        if self._running is not None:
            self._running.close()
        self._running = None
