"""All-to-all and all-gather of uint8 tensors on a dedicated process group, which only one thread uses.

Gloo, NCCL and torchft process groups all support both. The collectives are asynchronous and return a handle to wait on.
A communicator also counts the bytes that this rank sends.
"""

from __future__ import annotations

import functools
from typing import Protocol

import torch
import torch.distributed as dist

from trainingkit.device import Event, SideStream
from trainingkit.exchange.timing import WireMeter


class Waitable(Protocol):
    """A collective in progress: a `torch.distributed.Work` or its in-process equivalent."""

    def wait(self) -> object:
        """Block until the data has arrived."""
        ...


class PendingWork:
    """Keeps a Work and its buffers alive until `wait`. Freeing them early corrupts the data (nanochat issue 843)."""

    def __init__(self, work: Waitable) -> None:
        self._work: Waitable | None = work

    def wait(self) -> None:
        """Block until the data has arrived. Raise RuntimeError if a peer is lost."""
        assert self._work is not None
        self._work.wait()
        self._work = None


class Communicator:
    """One ordered stream of collectives.

    Args:
        group: A dedicated group. Every rank issues the same collectives with the same sizes in the same order.
        meter: Times every collective.
    """

    def __init__(self, group: dist.ProcessGroup, meter: WireMeter | None = None) -> None:
        self.group = group
        self._meter = meter
        self.rank = dist.get_rank(group)
        self.world_size = dist.get_world_size(group)
        self.sent_bytes = 0
        self._completion_stream = functools.cache(SideStream)

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Send row r of `sent` to rank r, and receive its row r into `received`. Both are [world_size, bytes] uint8."""
        work = dist.all_to_all_single(received.view(-1), sent.view(-1), group=self.group, async_op=True)
        return self._record_transfer(work, sent.numel() // self.world_size * (self.world_size - 1))

    def all_to_all_on_gpu(self, received: torch.Tensor, sent: torch.Tensor) -> Event:
        """Launch `all_to_all` for GPU tensors and return its completion event. The current stream does not wait."""
        work = self.all_to_all(received, sent)
        with self._completion_stream(sent.device).use():
            work.wait()
            return Event(sent.device)

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Gather each rank's uint8 `sent` [bytes] into the rows of `received` [world_size, bytes]."""
        work = dist.all_gather(list(received.unbind()), sent, group=self.group, async_op=True)
        return self._record_transfer(work, sent.numel() * (self.world_size - 1))

    def _record_transfer(self, work: dist.Work | None, sent_bytes: int) -> dist.Work:
        assert work is not None
        self.sent_bytes += sent_bytes
        if self._meter is not None:
            self._meter.watch(work, sent_bytes)
        return work
