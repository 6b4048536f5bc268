"""Make the ranks of one host a single replica, by averaging their gradients in fp32 in every step.

    synchronous step        `start_mean`, for each bucket during backward, before the codec reads it
    local or hidden step    `average_gradients`, after backward

The ranks then hold equal weights, optimizer states and residuals, as under DDP. `exchange.host_communicator` sends one
message for all of them. Each rank counts with the mean weight of its host, so stored states keep their per-rank form,
and can be converted for any other layout. See docs/design/compression.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.device import Event, SideStream, is_gpu, record_stream
from trainingkit.sync.control import ControlSum
from trainingkit.sync.replica import Replica

CHUNK_ELEMENTS = 1 << 22
"""Gradients are averaged in fp32 copies of about this size."""


class PendingMean:
    """A weighted sum over the ranks of a host that is in flight.

    Args:
        sums: This rank's flat fp32 gradients times `weight`. They are reduced in place.
        stream: The stream that waits for the collective on a GPU, so that the caller's does not.
    """

    def __init__(self, sums: Tensor, weight: float, group: dist.ProcessGroup, stream: SideStream) -> None:
        self._sums = sums
        self._ranks = group.size()
        self._total = torch.tensor([weight], dtype=torch.float64, device="cpu")
        self._summing = dist.all_reduce(self._total, group=group, async_op=True)
        work = dist.all_reduce(sums, group=group, async_op=True)
        assert work is not None
        self._done: dist.Work | Event | None = work
        if sums.is_cpu:
            GROUP_SOCKETS.track(work, group)
            return
        with stream.use():
            work.wait()
            self._done = Event(sums.device)

    def finish(self, out: Tensor) -> float:
        """Write the mean to the flat tensor `out`, free the sums, and return the mean weight of the ranks."""
        if isinstance(self._done, Event):
            self._done.synchronize()
        else:
            GROUP_SOCKETS.wait(self._done)
        record_stream(self._sums)
        GROUP_SOCKETS.wait(self._summing)
        total = float(self._total)
        out.copy_(self._sums.div_(total or 1.0))
        self._done = None
        self._sums = self._sums.new_empty(0)
        return total / self._ranks


class HostReplica(Replica):
    """The ranks of this host, which each hold the whole model.

    Args:
        group: A dedicated group of these ranks, for tensors on the host and on `device`.
        hosts: The number of hosts in the exchange.
        owns_shard: Whether this rank sums a shard of the exchange.

    Attributes:
        backend: The backend that averages their gradients.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device, *, hosts: int, owns_shard: bool) -> None:
        super().__init__([group])
        self.noun = "host" if self.ranks > 1 else "rank"
        self.hosts = hosts
        self.group = group
        self.backend = "nccl" if is_gpu(device) and "nccl" in dist.get_backend_config(group) else "gloo"
        self._device = device
        self.owns_shard = owns_shard
        self._stream = SideStream(device)

    def count_replicas(self, group: dist.ProcessGroup) -> int:
        """Return the number of hosts, which may have different numbers of ranks."""
        return self.hosts

    def start_mean(self, flat: Tensor, weight: float, *, may_resend: bool) -> PendingMean:
        """Start averaging flat gradients. Those of a rank with weight zero are ignored, even if NaN.

        Args:
            may_resend: Whether `flat` must stay valid if a rank is lost. If not, fp32 gradients need no copy.
        """
        sums = flat.to(self._device, torch.float32, copy=may_resend)
        if weight:
            sums.mul_(weight)
        else:
            sums.zero_()
        return PendingMean(sums, weight, self.group, self._stream)

    @torch.no_grad()
    def average_gradients(self, parameters: Sequence[nn.Parameter], weight: float, scale: float) -> float:
        """Replace each `.grad` with the weighted mean, or with None if no rank has one. Return the mean weight.

        Args:
            scale: This rank's loss scale, which the mean also gets.

        Raises:
            PeerLost: If another rank has failed.
        """
        if not weight:
            for parameter in parameters:
                parameter.grad = None
        sums = ControlSum(self.group, width=1 + len(parameters))
        sums.start([weight, *(parameter.grad is not None for parameter in parameters)])
        total, *users = sums.finish()
        gradients = []
        for parameter, count in zip(parameters, users, strict=True):
            if count and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            if count:
                gradients.append(parameter.grad)
        for chunk in _split_into_chunks(gradients):
            flat = torch.cat([gradient.flatten().to(self._device) for gradient in chunk]).float()
            self.all_reduce(flat.mul_(weight / total / scale))
            means = flat.mul_(scale).split([gradient.numel() for gradient in chunk])
            for gradient, mean in zip(chunk, means, strict=True):
                gradient.copy_(mean.view(gradient.shape))
        return total / self.ranks


def _split_into_chunks(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    chunk: list[Tensor] = []
    elements = 0
    for tensor in tensors:
        if chunk and elements + tensor.numel() > CHUNK_ELEMENTS:
            yield chunk
            chunk = []
            elements = 0
        chunk.append(tensor)
        elements += tensor.numel()
    if chunk:
        yield chunk
