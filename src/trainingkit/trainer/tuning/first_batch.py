"""Run forward and backward on the first batch, as the benchmark for run-wide options.

For a model that will be sharded, a copy of its first block is benchmarked instead. The whole model may not fit on one
device. And once it is sharded, a trial that fails on one rank would leave the others waiting in a collective.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.contention import sleeping_waits
from trainingkit.compat.tensors import tree_flatten, tree_leaves, tree_unflatten
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.models.deferred import has_regions, materialize
from trainingkit.models.proxy_weights import skip_random_draws, stand_in_weights
from trainingkit.parallel.activation_checkpointing import disable_kv_cache
from trainingkit.parallel.blocks import model_blocks, outline_model, preserve_buffers
from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.override import weights_in_fp32
from trainingkit.trainer.balance.balancer import free_memory
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.loss import call_model, find_loss
from trainingkit.trainer.session.session import Session

TOLERANCE = {"fp32": 1e-3, "bf16": 5e-2, "fp16": 1e-2}
"""The relative difference in loss and gradients that a different summation order can explain."""
SOURCES = ("trainingkit.models", "trainingkit.trainer.tuning")
"""Packages whose source code is part of the tuning cache key."""


@dataclass(frozen=True)
class FirstBatch:
    """An untrained model together with a representative batch."""

    recipe: Recipe
    session: Session
    model: nn.Module
    batch: Any

    @property
    def case(self) -> str:
        """The workload's part of the cache key: model, batch shape, precision and worker count."""
        tensors = self.batch.values() if isinstance(self.batch, dict) else [self.batch]
        shapes = "+".join("x".join(map(str, each.shape)) for each in tensors if isinstance(each, torch.Tensor))
        parameters = sum(each.numel() for each in self.model.parameters())
        workers = self.session.place.local_world_size
        precision = self.session.compute
        return f"{type(self.model).__name__}, {parameters} parameters, {shapes}, {precision}, {workers} workers"

    @property
    def batch_size_may_change(self) -> bool:
        """Whether load balancing or `batch.global` may change this rank's batch size later."""
        if self.recipe.batch.global_size is not None:
            return True
        return self.session.world_size > 1 and self.recipe.balance != NO_BALANCE

    @property
    def tolerance(self) -> float:
        """The allowed relative difference between candidates at this run's precision."""
        return TOLERANCE[self.session.compute]

    @property
    def micro_batches(self) -> int:
        """The total number of micro-batches in the run."""
        return (self.recipe.run.steps or 0) * self.recipe.with_equal_batches(self.session.data_ranks).step.accumulate

    @property
    def blocks(self) -> list[nn.Module]:
        """The model's repeated blocks."""
        return model_blocks(self.model, outline_model(self.model))

    @property
    def trial_module(self) -> nn.Module:
        """The module that `step` runs."""
        return self.model

    @property
    def trial_blocks(self) -> list[nn.Module]:
        """The blocks that `step` runs."""
        return self.blocks

    @property
    def repeats(self) -> int:
        """How many calls of `step` equal the work of one micro-batch through the whole model."""
        return 1

    def step(self) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Return the loss and gradients, leaving the model, its buffers and the RNG state unchanged."""
        compute = ComputePrecision(
            self.session.compute, self.session.device, self.trial_module, weights=self.recipe.precision.weights
        )
        with compute.weights(), self._preserve_rng_and_buffers():  # Backward may need the buffers as they are.
            with compute.forward():
                torch.manual_seed(0)
                loss = self._loss()
            loss.backward()
        gradients = [each.grad for each in self.trial_module.parameters() if each.grad is not None]
        self.trial_module.zero_grad(set_to_none=True)
        return loss.detach(), gradients

    def seconds(self) -> float:
        """Time one micro-batch after a warm-up pass.

        On a CPU, this counts only the time in which this thread computes. Other work would make a short run look long
        enough for a compilation, which that work slows down just as much.
        """
        clock = time.thread_time if self.session.device.type == "cpu" else time.perf_counter
        with sleeping_waits():
            self.step()
            begin = clock()
            self.step()[0].item()
            return (clock() - begin) * self.repeats

    def clean_up_failed_step(self) -> None:
        """Release the gradients and memory of a step that raised an exception."""
        self.trial_module.zero_grad(set_to_none=True)
        free_memory(self.session.device)

    def _loss(self) -> torch.Tensor:
        return find_loss(call_model(self.model, to_device(self.batch, self.session.device)))

    @contextmanager
    def _preserve_rng_and_buffers(self) -> Iterator[None]:
        devices = [self.session.device] if self.session.device.type == "cuda" else []
        with torch.random.fork_rng(devices=devices), preserve_buffers(self.model):
            yield


class FirstBlock(FirstBatch):
    """Runs one block on its input from the first batch. The model itself stays on the host."""

    @property
    def case(self) -> str:
        """The workload's part of the cache key."""
        return f"one block of {super().case}"

    @property
    def repeats(self) -> int:
        """How many calls of `step` equal this rank's work on one micro-batch."""
        parallel = self.recipe.parallel
        return max(1, len(self.blocks) * parallel.shard // parallel.replica_ranks)

    @functools.cached_property
    def _block(self) -> nn.Module:
        block = copy.deepcopy(self.blocks[0])
        skip_random_draws(block)
        materialize(block, self.session.device)
        return block.to(self.session.device)

    @property
    def trial_module(self) -> nn.Module:
        """The copy of the first block."""
        return self._block

    @property
    def trial_blocks(self) -> list[nn.Module]:
        """The blocks that `step` runs."""
        return [self._block]

    def _loss(self) -> torch.Tensor:
        leaves, structure = self._inputs
        args, kwargs = tree_unflatten([each.clone() if torch.is_tensor(each) else each for each in leaves], structure)
        return tree_leaves(self._block(*args, **kwargs))[0].float().square().mean()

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
            if has_regions(self.model):  # Looking up a few tokens would draw the whole embedding.
                stack.enter_context(stand_in_weights(self.model))
            stack.callback(disable_kv_cache(self.model))
            stack.enter_context(self.blocks[0].register_forward_pre_hook(capture, with_kwargs=True))
            stack.enter_context(weights_in_fp32(self.model, skip=self.blocks))
            call_model(self.model, self.batch)
        leaves, structure = tree_flatten(calls[0])
        leaves = [each.to(self.session.device) if torch.is_tensor(each) else each for each in leaves]
        leaves[0] = leaves[0].detach().requires_grad_(leaves[0].is_floating_point())
        return leaves, structure


class LoadedBlock(FirstBlock):
    """Runs the first block of a loaded model itself, with its int8 layers, fused layers and packed samples."""

    @functools.cached_property
    def _block(self) -> nn.Module:
        return self.blocks[0]


class _ReachedBlock(Exception):
    """Ends the forward pass at the first block. It does not signal an error."""
