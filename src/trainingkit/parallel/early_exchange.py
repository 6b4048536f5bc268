"""Overlap the exchange between replicas with the backward pass.

A hook fires when a gradient is final within its replica, which under FSDP is after the reduce-scatter. It passes the
local shard to `StepDDP`, which sends each bucket as soon as it is full.

On a GPU, FSDP calls the hook in its reduce-scatter stream, but DDP copies the shard in the compute stream, which must
wait for it. Waiting at once would stall backward during every reduce-scatter. The shards of a block are therefore
passed on when the next block arrives, by which time FSDP has waited for them itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

import torch
from torch import nn

from trainingkit.device import Event, is_gpu
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.sync.gradients.step_ddp import StepDDP


class EarlyExchange:
    """Passes gradients to the exchange as they become ready, between `open` and `close`.

    Args:
        parts: This rank's shards of the model.
        ddp: The DDP wrapper around `parts`.
        factor: Returns the multiplier for the gradients. It is called once per backward pass.
        late: Members of `parts` whose gradients are final only when `close` is called.
    """

    def __init__(
        self, parts: LocalShards, ddp: StepDDP, factor: Callable[[], float], *, late: Collection[nn.Parameter] = ()
    ) -> None:
        self._late = set(late)
        self._parts = parts
        self._ddp = ddp
        self._get_factor = factor
        self._open = False
        self._factor: float | None = None
        self._pending: dict[nn.Parameter, Event] = {}
        self._pending_storage = 0
        self._handles = [
            parameter.register_post_accumulate_grad_hook(partial(self._on_gradient, part))
            for part, parameter in parts.pairs()
            if parameter.requires_grad and part not in self._late
        ]

    def open(self) -> None:
        """Enable the exchange for the next backward pass."""
        self._open, self._factor, self._pending = True, None, {}

    def close(self) -> None:
        """Send the remaining buckets, including unused parameters, and wait for all results."""
        factor = self._begin() if self._factor is None else self._factor
        for part in self._late if factor != 1.0 else ():
            if part.grad is not None:
                part.grad.mul_(factor)
        self._open = False
        self._flush_pending()
        with torch.enable_grad():
            self._ddp.complete()

    def detach(self) -> None:
        """Remove the gradient hooks."""
        for handle in self._handles:
            handle.remove()

    def _begin(self) -> float:
        self._factor = self._get_factor()
        with torch.enable_grad():
            self._ddp.expect()
        return self._factor

    def _on_gradient(self, part: nn.Parameter, parameter: torch.Tensor) -> None:
        if not self._open:
            return
        factor = self._begin() if self._factor is None else self._factor
        self._parts.take_gradient(part)
        if self._ddp.gradient_as_bucket_view and parameter is not part:
            parameter.grad = None  # so that its memory is freed once DDP has copied it into the bucket
        if part.grad is not None and factor != 1.0:
            part.grad.mul_(factor)
        # The gradients of one block are views of the output of its reduce-scatter.
        storage = part.grad.untyped_storage().data_ptr() if part.grad is not None else self._pending_storage
        if storage != self._pending_storage:
            self._flush_pending()
        self._pending[part], self._pending_storage = Event(part.device), storage
        if not is_gpu(part.device):
            self._flush_pending()

    def _flush_pending(self) -> None:
        ready_events, self._pending = self._pending, {}
        if ready_events:
            with torch.enable_grad():
                self._ddp.ready(ready_events)
