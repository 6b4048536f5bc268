"""Benchmark a copy of the first block in place of a model that will be sharded.

The whole model may not fit on one device. And once it is sharded, a trial that fails on one rank would leave the others
waiting in a collective.
"""

from __future__ import annotations

import contextlib
import copy
import functools
from typing import Any

import torch
from torch import nn

from trainingkit.compat.distributed import tree_flatten, tree_leaves, tree_unflatten
from trainingkit.models.deferred import materialize
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.precision.override import weights_in_fp32
from trainingkit.trainer.loop.loss import call_model
from trainingkit.trainer.tuning.first_batch import FirstBatch


class FirstBlock(FirstBatch):
    """Runs one block on its input from the first batch. The model itself stays on the host."""

    @property
    def case(self) -> str:
        """The workload's part of the cache key."""
        return f"one block of {super().case}"

    @property
    def repeats(self) -> int:
        """The number of trial steps that make up a micro-batch."""
        return len(self.blocks)

    @functools.cached_property
    def _copy(self) -> nn.Module:
        block = copy.deepcopy(self.blocks[0])
        materialize(block)
        return block.to(self.session.device)

    @property
    def trial_module(self) -> nn.Module:
        """The copy of the first block."""
        return self._copy

    @property
    def trial_blocks(self) -> list[nn.Module]:
        """The blocks that `step` runs."""
        return [self._copy]

    def _loss(self) -> torch.Tensor:
        leaves, structure = self._inputs
        args, kwargs = tree_unflatten([each.clone() if torch.is_tensor(each) else each for each in leaves], structure)
        return tree_leaves(self._copy(*args, **kwargs))[0].float().square().mean()

    @functools.cached_property
    def _inputs(self) -> tuple[list[Any], Any]:
        """The flattened arguments of the first block, found by running the layers before it."""
        calls: list[Any] = []

        def capture(_block: nn.Module, args: Any, kwargs: Any) -> None:
            calls.append((args, kwargs))
            raise _ReachedBlock

        with (
            contextlib.ExitStack() as stack,
            torch.no_grad(),
            self._preserve_rng_and_buffers(),
            contextlib.suppress(_ReachedBlock),
        ):
            stack.callback(disable_kv_cache(self.model))
            stack.enter_context(self.blocks[0].register_forward_pre_hook(capture, with_kwargs=True))
            stack.enter_context(weights_in_fp32(self.model, skip=self.blocks))
            call_model(self.model, self.batch)
        leaves, structure = tree_flatten(calls[0])
        leaves = [each.to(self.session.device) if torch.is_tensor(each) else each for each in leaves]
        leaves[0] = leaves[0].detach().requires_grad_(leaves[0].is_floating_point())
        return leaves, structure


class _ReachedBlock(Exception):
    """Ends the forward pass at the first block. It does not signal an error."""
