"""All-to-all and all-gather of uint8 tensors on a dedicated process group, which only one thread uses.

Gloo, NCCL and torchft process groups all support both. The collectives are asynchronous and return a handle to wait on.
A communicator also counts the bytes that this rank sends.

If a tunnel's hub forwards between the ranks, an all-gather uploads each message once and the hub copies it. It is still
counted as N-1 messages, because that many are downloaded, and the predictions of step time rely on this count.

On a cluster's fabric, the messages of a synchronous step go through NCCL instead of Gloo (`exchange.fabric`).

Two ranks send point to point, so that all buckets are in flight at once (`cluster.point_to_point`).

If only some ranks own shards, messages also go point to point. Gloo's all-to-all would contact every peer, even with
nothing to send, and its broadcast is a tree through hosts that may have no direct link.
"""

from __future__ import annotations

import functools
import secrets
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol

import torch
import torch.distributed as dist

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.groups import GROUP_SOCKETS, sockets_of
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.network import Address, connect, enlarge_send_buffers
from trainingkit.cluster.point_to_point import Messages, ThreadWork, Transfers, TransferWaiter
from trainingkit.cluster.tunnel.fan_out import FanOut
from trainingkit.cluster.tunnel.local import REQUEST_S, active_agent
from trainingkit.compat.distributed import group_timeout_s
from trainingkit.core.exchange_plan import MIN_RANKS_FOR_FAN_OUT
from trainingkit.device import Event, SideStream
from trainingkit.exchange.fabric import Request, current_requests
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
        GROUP_SOCKETS.wait(self._work)
        self._work = None


class Communicator:
    """One ordered stream of collectives. All ranks of the group must create it together.

    Args:
        group: A dedicated group. Every rank issues the same collectives with the same sizes in the same order.
        meter: Times every collective.
        owners: The ranks that were chosen to own shards, in order. By default every rank owns one.
        gathers: Whether `all_gather` will be used, for which the hub may need a connection.
        fabric: A group of the same ranks with NCCL, for rounds that are queued with `put_on_fabric`.

    Attributes:
        replica_ranks: The number of ranks for which one message stands (`exchange.host_communicator`).
        uses_link: Whether this rank is the one that sends it.
    """

    owners: tuple[int, ...] | None = None
    fabric: dist.ProcessGroup | None = None
    replica_ranks = 1
    uses_link = True

    def __init__(
        self,
        group: dist.ProcessGroup,
        meter: WireMeter | None = None,
        *,
        owners: tuple[int, ...] | None = None,
        gathers: bool = True,
        fabric: dist.ProcessGroup | None = None,
    ) -> None:
        self.group = group
        self.fabric = fabric
        self.owners = owners
        self._meter = meter
        self.rank = dist.get_rank(group)
        self.world_size = dist.get_world_size(group)
        self.sent_bytes = 0
        self._largest_swap = 0
        self._waiter = TransferWaiter(group)
        self._completion_stream = functools.cache(SideStream)
        self._fan_out = _connect_fan_out(group) if gathers else None
        if self._fan_out is not None:
            weakref.finalize(self, self._fan_out.close)

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Send row r of `sent` to rank r, and receive its row r into `received`. Both are [world_size, bytes] uint8."""
        sent_bytes = sent.numel() // self.world_size * (self.world_size - 1)
        if request := self._request(dist.all_to_all_single, received, sent, sent_bytes):
            return request
        if self.world_size == 2 and sent.is_cpu:
            return self._swap(received, own=sent[self.rank], sent=sent[1 - self.rank])
        work = dist.all_to_all_single(received.view(-1), sent.view(-1), group=self.group, async_op=True)
        self._track(work, sent)
        return self._record_transfer(work, sent_bytes)

    def all_to_all_on_gpu(self, received: torch.Tensor, sent: torch.Tensor) -> Event:
        """Launch `all_to_all` for GPU tensors and return its completion event. The current stream does not wait."""
        work = self.all_to_all(received, sent)
        with self._completion_stream(sent.device).use():
            GROUP_SOCKETS.wait(work)
            return Event(sent.device)

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Gather each rank's uint8 `sent` [bytes] into the rows of `received` [world_size, bytes]."""
        if request := self._request(_all_gather_rows, received, sent, sent.numel() * (self.world_size - 1)):
            return request
        if self.world_size == 2 and sent.is_cpu:
            return self._swap(received, own=sent, sent=sent)
        work: Any
        if self._fan_out is not None and received.is_cpu:
            received[self.rank].copy_(sent)
            done = self._fan_out.all_gather([row.numpy().data for row in received])
            work = ThreadWork(done, group_timeout_s(self.group))
        else:
            work = dist.all_gather(list(received.unbind()), sent, group=self.group, async_op=True)
            self._track(work, sent)
        return self._record_transfer(work, sent.numel() * (self.world_size - 1))

    def send_and_receive(self, sent: Messages, received: Messages, *, timed_bytes: int = 0) -> Waitable:
        """Send and receive host tensors point to point. Each peer must name this rank in the same call.

        Args:
            timed_bytes: The size of the request to which `received` replies, or 0 to leave the call untimed. A send
                itself is not timed, because it ends once a local buffer has the data.
        """
        begin_s = time.perf_counter()  # Gloo may transfer a whole message before the call returns.
        work: Any = self._waiter.watch(Transfers(self.group, sent=sent, received=received))
        self.sent_bytes += sum(row.numel() for _, row in sent)
        if self._meter is not None and timed_bytes:
            self._meter.watch(work, timed_bytes, begin_s)
        return work

    def receive_by(self, deadline: Deadline, peer: int, buffer: torch.Tensor) -> Future[str | None]:
        """Start receiving a peer's message of `send_and_receive`, which may miss the deadline."""
        return deadline.receive(self.group, peer, buffer)

    def send_by(self, deadline: Deadline, peer: int, message: torch.Tensor) -> None:
        """Start sending a message, without ever waiting for its receiver."""
        self.sent_bytes += message.numel()
        deadline.send(self.group, peer, message)

    def share_result(self, rows: torch.Tensor) -> None:
        """Give a round's uint8 result to the other ranks of this replica. By default there are none."""

    def _request(
        self, collective: Callable[..., Any], received: torch.Tensor, sent: torch.Tensor, sent_bytes: int
    ) -> Request | None:
        """Request a collective on the fabric, or return None if this stage is to use Gloo."""
        requests = current_requests()
        if requests is None or self.fabric is None:
            return None
        finished: Future[None] = Future()

        def run(output: torch.Tensor, values: torch.Tensor) -> None:
            if self._meter is not None:
                timed: Any = ThreadWork(finished, 0.0)
                self._meter.watch(timed, sent_bytes)
            collective(output, values, group=self.fabric, async_op=True).wait()

        self.sent_bytes += sent_bytes
        requests.append(Request(run, received, sent, finished))
        return requests[-1]

    def _swap(self, received: torch.Tensor, *, own: torch.Tensor, sent: torch.Tensor) -> Waitable:
        """Send `sent` to the only peer, and fill the rows of `received` with its message and with `own`."""
        peer = 1 - self.rank
        received[self.rank].copy_(own)
        work: Any = self.send_and_receive([(peer, sent)], [(peer, received[peer])], timed_bytes=sent.numel())
        if sent.numel() > self._largest_swap:
            # Gloo fits a socket's buffer to its largest message, so that TCP would carry only two per round trip.
            self._largest_swap = sent.numel()
            sockets = sockets_of(self.group)
            work.get_future().add_done_callback(lambda _done: enlarge_send_buffers(sockets))
        return work

    def _track(self, work: dist.Work | None, sent: torch.Tensor) -> None:
        if work is not None and sent.is_cpu:
            GROUP_SOCKETS.track(work, self.group)

    def _record_transfer(self, work: dist.Work | None, sent_bytes: int) -> dist.Work:
        assert work is not None
        self.sent_bytes += sent_bytes
        if self._meter is not None:
            self._meter.watch(work, sent_bytes)
        return work


def _all_gather_rows(rows: torch.Tensor, row: torch.Tensor, **options: Any) -> Any:
    """Gather into one tensor, because NCCL would copy each entry of a list separately."""
    return dist.all_gather_single(rows.view(-1), row, **options)


def _connect_fan_out(group: dist.ProcessGroup) -> FanOut | None:
    """Connect to the hub's fan-out if that is faster than Gloo's ring. All ranks must call this.

    The ring is faster if all hosts are connected directly, or if ranks share a host, because each of them would
    download every message.

    Raises:
        RuntimeError: If the hub or a rank is lost.
    """
    agent, ranks = active_agent(), dist.get_world_size(group)
    if agent is None or ranks < MIN_RANKS_FOR_FAN_OUT:
        return None
    try:
        state = agent.state()
        ips, direct, names = zip(*all_gather_json([agent.ip, state.direct, secrets.token_hex()], group), strict=True)
        if len(set(ips)) < ranks or all(set(ips) <= {ip, *peers} for ip, peers in zip(ips, direct, strict=True)):
            return None
        with GROUP_SOCKETS.recording():
            connection = connect(Address(state.hub_ip, state.fan_out_port), timeout_s=REQUEST_S)
        return FanOut(connection, names[0], dist.get_rank(group), ranks)
    except OSError as error:
        raise RuntimeError(f"Connection closed by peer: cannot reach the hub of the tunnel ({error})") from error
