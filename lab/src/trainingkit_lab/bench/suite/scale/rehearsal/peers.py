"""Answer for the ranks between the first and the last, in the store and in collectives.

The first and the last rank really exchange their control messages, through a pipe. Every other rank repeats what the
last one sends, with its own host name. In a group that has only one running rank, all members repeat that one.
The two also stand for the two stages of each other's pipeline. Activations are not sent.
Collectives of hollow tensors do nothing.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import threading
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from trainingkit.cluster import network
from trainingkit.cluster.store_gather import gather_in_store
from trainingkit.compat.distributed import Store
from trainingkit.sync import transport
from trainingkit_lab.bench.suite.scale.rehearsal.job import ClusterJob
from trainingkit_lab.bench.suite.scale.rehearsal.meter import Meter
from trainingkit_lab.fake_backend import (
    count_results,
    finished_work,
    named_arguments,
    reduction_name,
    replace_gloo_with_fake_backend,
    unbox_group,
)


class Pipe:
    """Carries messages on named channels between the two running ranks. Any thread may use it."""

    def __init__(self, incoming: Connection, outgoing: Connection, meter: Meter) -> None:
        self._outgoing = outgoing
        self._lock = threading.Lock()
        self._queues: dict[str, queue.SimpleQueue[bytes | None]] = {}
        self._is_closed = False
        threading.Thread(target=self._receive, args=(incoming, meter), name="rehearsal-pipe", daemon=True).start()

    def swap(self, channel: str, message: bytes) -> bytes:
        """Send a message, and return the other rank's. Raise RuntimeError, as Gloo does, if that rank has exited."""
        self.send(channel, message)
        return self.receive(channel)

    def send(self, channel: str, message: bytes) -> None:
        """Send a message without waiting for an answer."""
        if not self._is_closed:
            with self._lock:
                self._outgoing.send_bytes(json.dumps(channel).encode() + b"\n" + message)

    def receive(self, channel: str) -> bytes:
        """Return the other rank's next message. Raise RuntimeError if that rank has exited without sending one."""
        received = self._queues.setdefault(channel, queue.SimpleQueue())
        answer = None if self._is_closed and received.empty() else received.get()
        if answer is None:
            raise RuntimeError("Connection closed by peer")
        return answer

    def _receive(self, incoming: Connection, meter: Meter) -> None:
        with meter.excluded:
            with contextlib.suppress(EOFError, OSError):
                while True:
                    with meter.emulating():
                        channel, _, message = incoming.recv_bytes().partition(b"\n")
                    self._queues.setdefault(json.loads(channel), queue.SimpleQueue()).put(message)
            self._is_closed = True
            for received in list(self._queues.values()):
                received.put(None)


class Peers:
    """The other ranks of a job, as one of the two running ranks sees them."""

    def __init__(self, job: ClusterJob, rank: int, pipe: Pipe, meter: Meter) -> None:
        self._job = job
        self._rank = rank
        self._last = job.ranks - 1
        self._pipe = pipe
        self._meter = meter
        self._sockets: dict[dist.ProcessGroup, int] = {}
        self._channels: dict[dist.ProcessGroup, str] = {}

    def install(self) -> None:
        """Patch this process for good."""
        replace_gloo_with_fake_backend(self._add_group)
        transport.gather_in_store = self._gather_in_store
        self._meter.gauges["sockets"] = self._count_sockets
        if self._rank != self._last:
            return
        set_key = Store.set

        def set_for_peers(store: Any, key: str, value: Any) -> None:
            with self._meter.emulating():
                prefix, _, owner = key.rpartition("/")
                peers = self._job.emulated_ranks
                if owner == str(self._last) and peers:
                    raw = value.encode() if isinstance(value, str) else value
                    values: Any = [self._as_sent_by(peer, raw, self._last) for peer in peers]
                    store.multi_set([f"{prefix}/{peer}" for peer in peers], values)
            set_key(store, key, value)

        Store.set = set_for_peers  # pyright: ignore[reportAttributeAccessIssue]

    def run_collective(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any], is_hollow: bool) -> Any:
        """Run a `c10d` operator, and return its result.

        Raises:
            NotImplementedError: If the answers of the other ranks cannot be derived.
        """
        arguments = named_arguments(operator, args, kwargs)
        group = unbox_group(arguments["process_group"])
        name = operator.overloadpacket.__name__
        if name in ("send", "recv_"):
            self._transfer(group, args[0], f"tag {arguments['tag']}", is_send=name == "send")
        elif not is_hollow:
            self._fill_outputs(name, group, args, arguments)
        work = finished_work(args[0] if isinstance(args[0], list) else [args[0]])
        return {0: None, 1: work, 2: (args[0], work)}[count_results(operator)]

    def _fill_outputs(self, name: str, group: dist.ProcessGroup, args: Sequence[Any], named: Mapping[str, Any]) -> None:
        match name:
            case "barrier" | "monitored_barrier_":
                self._swap(group, torch.zeros(1))
            case "allgather_":
                for outputs, own in zip(args[0], args[1], strict=True):
                    for output, row in zip(outputs, self._gather(group, own), strict=True):
                        output.copy_(row)
            case "_allgather_base_":
                args[0].copy_(self._gather(group, args[1]).view_as(args[0]))
            case "alltoall_base_" if not named["input_split_sizes"]:
                parts = self._gather(group, args[1].reshape(group.size(), -1))
                args[0].copy_(parts[:, group.rank()].reshape(args[0].shape))
            case "broadcast_":
                for tensor in args[0]:
                    first, last = self._swap(group, tensor)
                    tensor.copy_(last if named["root_rank"] else first)
            case "allreduce_":
                for tensor in args[0]:
                    tensor.copy_(self._reduce(group, tensor, reduction_name(named["reduce_op"])))
            case "_reduce_scatter_base_":
                total = self._reduce(group, args[1], reduction_name(named["reduce_op"]))
                args[0].copy_(total.view(group.size(), *args[0].shape)[group.rank()])
            case _:
                raise NotImplementedError(f"A rehearsal cannot answer the collective {name}.")

    def _transfer(self, group: dist.ProcessGroup, tensors: Sequence[Tensor], tag: str, *, is_send: bool) -> None:
        """Pass the control messages of two pipeline stages, such as the shapes of their activations."""
        channel = f"{self._channels[group]} {tag}"
        for tensor in tensors:
            if tensor.is_floating_point():
                continue
            if is_send:
                self._pipe.send(channel, _to_bytes(tensor))
            else:
                tensor.copy_(_from_bytes(self._pipe.receive(channel), tensor))

    def _swap(self, group: dist.ProcessGroup, own: Tensor) -> tuple[Tensor, Tensor]:
        """Return the tensors of the group's first member, and of its other members."""
        own = own.detach().clone(memory_format=torch.contiguous_format)
        channel = group.group_name if group.size() == self._job.ranks else self._channels.get(group)
        if channel is None or not own.numel():
            return own, own
        other = _from_bytes(self._pipe.swap(channel, _to_bytes(own)), own)
        return (other, own) if self._rank else (own, other)

    def _gather(self, group: dist.ProcessGroup, own: Tensor) -> Tensor:
        first, last = self._swap(group, own)
        rows = last.expand(group.size(), *own.shape).clone()
        has_both = group.size() == self._job.ranks or group in self._channels
        author = self._last if has_both else self._rank
        message = _to_bytes(last)
        if self._job.host_name(author).encode() in message:
            members = dist.get_process_group_ranks(group)
            rows = _from_bytes(b"".join(self._as_sent_by(peer, message, author) for peer in members), rows)
        if has_both:
            rows[0] = first
        return rows

    def _reduce(self, group: dist.ProcessGroup, own: Tensor, reduction: str) -> Tensor:
        first, last = self._swap(group, own)
        match reduction:
            case "SUM":
                return first + (group.size() - 1) * last
            case "AVG":
                return (first + (group.size() - 1) * last) / group.size()
            case "MAX":
                return torch.maximum(first, last)
            case "MIN":
                return torch.minimum(first, last)
            case _:
                raise NotImplementedError(f"A rehearsal cannot answer the reduction {reduction}.")

    def _as_sent_by(self, peer: int, message: bytes, author: int) -> bytes:
        return message.replace(self._job.host_name(author).encode(), self._job.host_name(peer).encode())

    def _gather_in_store(self, store: Any, key: str, value: str, rank: int, ranks: int, **options: Any) -> list[str]:
        """Gather within one axis of the mesh, where keys are numbered by position and no other rank is running."""
        if ranks < self._job.ranks:
            with self._meter.emulating():
                store.multi_set([f"{key}/{each}" for each in range(ranks)], [value] * ranks)
                gather_in_store(store, key, value, 0, ranks)
        return gather_in_store(store, key, value, rank, ranks, **options)

    def _add_group(self, group: dist.ProcessGroup, members: Sequence[int]) -> None:
        """Note the sockets that Gloo would open for a new group: a listener, and one for each connected peer."""
        is_lazy = os.environ.get(network.LAZY_VARIABLE) == "1"
        self._sockets[group] = 1 + (network.count_first_peers(group.size()) if is_lazy else group.size() - 1)
        # Both running ranks create their groups of several stages in the same order.
        if len({self._job.place(rank)["pipeline"] for rank in members}) > 1:
            self._channels[group] = f"pipeline {len(self._channels)}"

    def _count_sockets(self) -> int:
        """Return the sockets that this rank would have in a real job, besides those that it has."""
        clients = len(self._job.emulated_ranks) if self._rank == 0 else 0  # Rank 0 serves the store.
        return clients + sum(count for group, count in self._sockets.items() if _is_registered(group))


def _is_registered(group: dist.ProcessGroup) -> bool:
    try:
        return dist.is_initialized() and bool(dist.get_backend(group))
    except ValueError:  # It has been destroyed.
        return False


def _to_bytes(tensor: Tensor) -> bytes:
    return tensor.reshape(-1).view(torch.uint8).numpy().tobytes()


def _from_bytes(message: bytes, like: Tensor) -> Tensor:
    return torch.from_numpy(np.frombuffer(message, np.uint8).copy()).view(like.dtype).view(like.shape)
