"""Choose how many of a model's blocks use activation checkpointing in a pass.

A pass checkpoints the fewest leading blocks with which its activations fit into the room that it is given. Under
`memory.budget`, measured peaks correct that room (`BlockChooser.calibrate`), so an error of the estimate costs at most
time. Checkpointing does not change the results, so only ranks that compute a block together must agree (`budget.py`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from trainingkit.models.forward_wrappers import Forward, Slot, Wrapper, get_wrapper, preserved_wrapper, wrap_forward
from trainingkit.parallel.activation_checkpointing import CheckpointedBlock, disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.gpu_split import gpu_split
from trainingkit.trainer.balance.split_memory import checkpointing_order
from trainingkit.trainer.memory.measured_block import MeasuredBlock
from trainingkit.trainer.memory_model import ActivationBytes


class _Pass(NamedTuple):
    tokens: int
    checkpointed: int


class BlockChooser:
    """Checkpoints a model's first blocks for one pass at a time, so that other passes can run compiled.

    Args:
        activations: The estimate for a pass. Without one, all passes count as equally large.
        verifies: Whether each block is measured in its first pass, and must prove that it can be recomputed.

    Attributes:
        always_checkpointed: The number of blocks that `parallel.recompute = "full"` checkpoints in every pass.
        can_measure: Whether a block can run once more without side effects, and does not measure itself.
        budget_room: The most estimated bytes of activations with which a step stays within `memory.budget`.
    """

    def __init__(self, model: nn.Module, activations: ActivationBytes | None = None, *, verifies: bool) -> None:
        self._model = model
        self._modules = model_blocks(model, outline_model(model))
        if split := gpu_split(model):
            self._modules = [self._modules[block] for _, block in checkpointing_order(tuple(split.blocks.values()))]
        self._kind = MeasuredBlock if verifies else CheckpointedBlock
        self._wrappers: dict[nn.Module, CheckpointedBlock] = {}
        self._restore_kv_cache: Callable[[], None] | None = None
        self._first_tokens = 0
        self._passes: list[_Pass] = []
        self.activations = activations or ActivationBytes(len(self), block=0, boundary=0, rest=0, fixed=0)
        self.always_checkpointed = sum(not _can_checkpoint_more(each) for each in self._modules)
        self.can_measure = bool(self._modules) and not verifies
        self.budget_room = math.inf

    def __len__(self) -> int:
        return len(self._modules)

    @property
    def step_counts(self) -> list[int]:
        """The number of checkpointed blocks in each pass since `begin_step`."""
        return [each.checkpointed for each in self._passes]

    def count(self, tokens: int, room: float) -> int:
        """Return the fewest blocks to checkpoint so that a pass needs less than `room` bytes, or else all."""
        counts = range(self.always_checkpointed, len(self))
        return next((count for count in counts if self.activations.peak(tokens, count) < room), len(self))

    def begin_step(self) -> None:
        """Forget the passes of the previous step."""
        self._passes.clear()

    def choose(self, tokens: int, room: float = math.inf, *, at_least: int = 0) -> int:
        """Return `count` for the next pass within `budget_room`, and remember the pass for `calibrate`."""
        count = max(at_least, self.count(tokens, min(room, self.budget_room)))
        self._first_tokens = self._first_tokens or tokens
        self._passes.append(_Pass(tokens, count))
        return count

    def calibrate(self, spare_bytes: float) -> int:
        """Let later passes take `spare_bytes` more than the largest one of this step. The number may be negative.

        Returns:
            The number of blocks that such a pass checkpoints from now on.
        """
        measured = [each.bytes for each in self._wrappers.values() if isinstance(each, MeasuredBlock)]
        if measured:
            # The largest block stands for all, because any of them may be the one that keeps its activations.
            block = max(measured) / self._first_tokens + self.activations.boundary
            self.activations = replace(self.activations, block=block, casts=0)
        largest = max(self._passes, key=lambda each: self.activations.peak(*each))
        if spare_bytes < 0 and largest.checkpointed == len(self):
            self.budget_room = 0  # A pass that was estimated to be smaller may have caused the peak.
        else:
            self.budget_room = self.activations.peak(*largest) + spare_bytes
        return self.count(largest.tokens, self.budget_room)

    @contextlib.contextmanager
    def checkpointed(self, count: int, measure: Callable[..., None] | None = None) -> Iterator[None]:
        """Checkpoint at least `count` blocks, and pass a typical block and its inputs to `measure`."""
        self._restore_kv_cache = self._restore_kv_cache or disable_kv_cache(self._model)
        candidates = [each for each in self._modules if _can_checkpoint_more(each)]
        with contextlib.ExitStack() as stack:
            for module in candidates[: max(0, count - (len(self) - len(candidates)))]:
                stack.enter_context(preserved_wrapper(module, Slot.CHECKPOINTING))
                if module not in self._wrappers:
                    self._wrappers[module] = self._kind(module)
                wrap_forward(module, Slot.CHECKPOINTING, self._wrappers[module])
            if measure is not None:
                module = self._modules[len(self) // 2]
                inner = get_wrapper(module, Slot.CHECKPOINTING)
                stack.enter_context(preserved_wrapper(module, Slot.CHECKPOINTING))
                wrap_forward(module, Slot.CHECKPOINTING, partial(_measure_and_run, partial(measure, module), inner))
            yield

    def close(self) -> None:
        """Turn the model's KV cache back on."""
        if self._restore_kv_cache is not None:
            self._restore_kv_cache()


def _can_checkpoint_more(module: nn.Module) -> bool:
    wrapper = get_wrapper(module, Slot.CHECKPOINTING)
    return not isinstance(wrapper, CheckpointedBlock) or wrapper.can_checkpoint_more


def _measure_and_run(
    measure: Callable[..., None], inner: Wrapper | None, forward: Forward, /, *args: Any, **kwargs: Any
) -> Any:
    if torch.is_grad_enabled():
        measure(forward, args, kwargs)
    return forward(*args, **kwargs) if inner is None else inner(forward, *args, **kwargs)
