"""Track TrainingKit's process groups, and interrupt their collectives when a peer is lost.

Separate groups keep TrainingKit's collectives apart from a script's. They are closed when the process leaves its last
job. Groups that the script created stay open.

Gloo's `abort()` does not wake a thread that waits in a collective or on a store, so the sockets underneath are shut
down instead. PyTorch does not expose them. They are identified as the TCP connections that appear in this process while
a group or a store client is being created.

Gloo does not fail a collective whose connection ends while its last message is being transferred, however small that
is. It stays blocked until its timeout, so collectives are awaited through `GroupSockets.wait` or `interruptible`.

The groups inside a split replica are spared when another replica is lost, because FSDP and pipelines await their
collectives themselves. A rank cuts them once its own training thread has given up (docs/design/replicas.md).
"""

from __future__ import annotations

import contextlib
import datetime
import hashlib
import socket
import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.cluster import nccl
from trainingkit.cluster.gloo_batch import GlooBatch
from trainingkit.cluster.network import borrowed_socket, connect_default_group, connect_group, open_sockets
from trainingkit.compat.distributed import (
    Store,
    naming_group,
    nccl_groups,
    reset_group_names,
    reusing_gloo_backends,
    set_group_timeout,
)
from trainingkit.core.background import in_background
from trainingkit.core.errors import PeerLost
from trainingkit.device import synchronize

_CUT_POLL = datetime.timedelta(seconds=0.1)
_DESTRUCTOR_WAIT_S = 2.0
_TRACKED: list[dist.ProcessGroup] = []
_CONNECT_S: list[float] = []
_BATCHES: dict[bool, GlooBatch] = {}
"""The latest batch of connections inside a split replica (True), and the latest other one."""
_CONNECTED: dict[tuple[bool, tuple[int, ...]], list[dist.ProcessGroup]] = {}
"""The Gloo backends of those batches that no group has taken yet, by batch and ranks."""
OWN_GROUP_PREFIX = "trainingkit_"
_CREATED: weakref.WeakKeyDictionary[Any, Counter[str]] = weakref.WeakKeyDictionary()
"""For each default group, how many groups of each set of its ranks have been created."""
_Socket = tuple[int, int]
"""A file descriptor, and the inode that tells whether its number has been reused."""
_SOCKETS: weakref.WeakKeyDictionary[dist.ProcessGroup, set[_Socket]] = weakref.WeakKeyDictionary()
_REPLICA_GROUPS: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()


class GroupSockets:
    """Records the sockets of this process's groups while `enabled` is set."""

    def __init__(self) -> None:
        self.enabled = False
        self._lock = threading.Lock()
        self._recorded: set[_Socket] = set()
        self._within_replica: set[_Socket] = set()
        self._before: set[_Socket] | None = None
        self._is_cut = False
        self._in_flight: dict[dist.Work, dist.ProcessGroup] = {}

    @contextlib.contextmanager
    def recording(self, *, within_replica: bool = False) -> Iterator[None]:
        """Record the connections that are opened in this context."""
        if not self.enabled:
            yield
            return
        self._before = open_sockets()
        try:
            yield
        finally:
            with self._lock:
                recorded = self._within_replica if within_replica else self._recorded
                recorded |= open_sockets() - self._before
                self._before = None
            if self._is_cut:
                self.cut()

    def cut(self, *, spares_replica: bool = False) -> None:
        """Shut down the recorded connections, and any new ones until `reset` is called. This is thread-safe.

        Args:
            spares_replica: Leave the connections of `new_replica_group` open.
        """
        with self._lock:
            self._is_cut = True
            if not spares_replica:
                self._recorded |= self._within_replica
                self._within_replica.clear()
            opening = open_sockets() - self._before if self._before is not None else set[_Socket]()
            for descriptor, inode in self._recorded | opening:
                _shut_down_socket(descriptor, inode)
            self._recorded.clear()

    def is_cut(self) -> bool:
        """Return whether the collectives of an elastic run have been interrupted since `reset`."""
        return self.enabled and self._is_cut

    def track(self, work: dist.Work, group: dist.ProcessGroup) -> None:
        """Record a collective of CPU tensors. The caller must await it with `wait` or `wait_for_group`."""
        if self.enabled:
            with self._lock:
                self._in_flight[work] = group

    def wait(self, work: Any, *, was_tracked: bool = False) -> None:
        """Wait for a collective. If it is tracked, raise RuntimeError soon after `cut`, even if Gloo stays blocked.

        Args:
            was_tracked: Also raise if `reset` has abandoned the collective before this call.
        """
        is_tracked = self.enabled and (was_tracked or work in self._in_flight)
        while is_tracked and not work.is_completed():
            was_cut = self._is_cut or work not in self._in_flight
            with contextlib.suppress(RuntimeError):  # a timeout, or a failure that is raised again below
                work.wait(_CUT_POLL)
            if was_cut and not work.is_completed():
                raise RuntimeError("Connection closed by peer in the middle of a message")
        if is_tracked:
            with self._lock:
                self._in_flight.pop(work, None)
        work.wait()

    def wait_for_future(self, future: futures.Future[Any]) -> None:
        """Wait for a thread that uses a group. Raise RuntimeError soon after `cut`, even if Gloo keeps it blocked."""
        while not future.done():
            self.wait_for_any([future], _CUT_POLL.total_seconds())

    def wait_for_any(self, pending: Sequence[futures.Future[Any]], timeout_s: float) -> None:
        """Wait until one of several such threads has ended, or for `timeout_s`. Raise RuntimeError after `cut`."""
        was_cut = self.is_cut()
        if not futures.wait(pending, timeout_s, futures.FIRST_COMPLETED).done and was_cut:
            raise RuntimeError("Connection closed by peer in the middle of a message")

    def wait_for_group(self, group: dist.ProcessGroup) -> None:
        """Wait for all tracked collectives of a group."""
        with self._lock:
            works = [work for work, each in self._in_flight.items() if each is group]
        for work in works:
            self.wait(work)

    def reset(self, *, enabled: bool = True) -> None:
        """Forget all connections, before new groups are created."""
        with self._lock:
            self.enabled, self._is_cut = enabled, False
            self._recorded.clear()
            self._within_replica.clear()
            abandoned, self._in_flight = self._in_flight, {}
        if not all(work.is_completed() for work in abandoned):
            in_background(partial(_keep_until_done, abandoned), name="abandoned-collectives")


GROUP_SOCKETS = GroupSockets()
"""Process groups are global to a process, and so are their sockets."""


def is_interruptible(group: dist.ProcessGroup, tensor: torch.Tensor) -> bool:
    """Return whether a cut ends the transfers of `tensor`. Detached groups, as for a joiner's download, outlast it."""
    return GROUP_SOCKETS.enabled and tensor.is_cpu and group in _SOCKETS


def interruptible(work: Any, group: dist.ProcessGroup, tensor: torch.Tensor) -> dist.Work:
    """Track the work of a collective on `tensor`, and return one whose `wait` raises soon after a cut."""
    if not is_interruptible(group, tensor):
        return work
    GROUP_SOCKETS.track(work, group)
    return _TrackedWork(work)


class _TrackedWork(dist.Work):
    """A tracked collective. Of the methods of `Work`, it supports only `wait`."""

    def __init__(self, work: dist.Work) -> None:
        super().__init__()
        self._work = work

    def wait(self, timeout: object = None) -> bool:
        """Wait for the collective, up to the group's timeout."""
        GROUP_SOCKETS.wait(self._work, was_tracked=True)
        return True


def open_default(store: Store, rank: int, ranks: int, timeout_s: float, *, backend: str) -> dist.ProcessGroup:
    """Initialize the default process group, for scripts that have not done so."""
    connect = partial(connect_default_group, store, rank, ranks, backend=backend)
    return _create_tracked_group(connect, range(ranks), timeout_s, backend)


def new_group(ranks: Sequence[int], timeout_s: float, *, backend: str = "gloo") -> dist.ProcessGroup:
    """Create a group of the given ranks, with `timeout_s` per collective. Only its members need to call this.

    With NCCL, the group belongs to the current GPU, and is connected at once.
    """
    with naming_group(_name_group(ranks)):
        return _create_tracked_group(partial(connect_group, ranks, backend=backend), ranks, timeout_s, backend)


def new_replica_group(ranks: Sequence[int], timeout_s: float, *, backend: str = "gloo") -> dist.ProcessGroup:
    """Like `new_group`, for ranks of one split replica. The loss of another replica does not interrupt this group."""
    connect = partial(connect_group, ranks, backend=backend)
    with naming_group(_name_group(ranks)):
        group = _create_tracked_group(connect, ranks, timeout_s, backend, within_replica=True)
    _REPLICA_GROUPS.add(group)
    return group


def _name_group(ranks: Sequence[int]) -> str:
    """Return the name of the next group of these ranks, which is the same on all of them."""
    members = hashlib.sha256(str(sorted(ranks)).encode()).hexdigest()[:16]
    created = _CREATED.setdefault(dist.group.WORLD, Counter())
    created[members] += 1
    return f"{OWN_GROUP_PREFIX}{members}_{created[members]}"


@contextlib.contextmanager
def connecting_within(seconds: float) -> Iterator[None]:
    """Set a connection timeout for new process groups. Otherwise Gloo keeps waiting for a peer that has died.

    Raises:
        PeerLost: If a store or a group cannot be connected in the context. The caller may try again.
    """
    _CONNECT_S.append(seconds)
    try:
        yield
    except dist.DistError as error:
        raise _not_connected_error(error) from error
    finally:
        _CONNECT_S.pop()
        _CONNECTED.clear()


def is_reconnecting() -> bool:
    """Return whether groups are being rebuilt in mid-run, in `connecting_within`. That is the same on all ranks."""
    return bool(_CONNECT_S)


def use_connected(batch: GlooBatch, *, within_replica: bool = False) -> None:
    """Use the batch's backends for new groups of the same ranks, until `connecting_within` exits. All ranks call it.

    Args:
        within_replica: Whether they are for `new_replica_group`, and were recorded as such in `GROUP_SOCKETS`.

    Raises:
        PeerLost: If a backend could not be connected.
    """
    try:
        backends = [backend.result() for backend in batch.backends]
    except RuntimeError as error:
        raise _not_connected_error(error) from error
    for key in [key for key in _CONNECTED if key[0] == within_replica]:  # An earlier batch may have had spare ones.
        del _CONNECTED[key]
    for ranks, backend in zip(batch.members, backends, strict=True):
        _CONNECTED.setdefault((within_replica, ranks), []).append(backend)
    batch.backends.clear()
    _BATCHES[within_replica] = batch


def sockets_of(group: dist.ProcessGroup) -> set[_Socket]:
    """Return the sockets that were opened while one of our groups, or its batch, was connecting."""
    return _SOCKETS.get(group, set())


def abort_collectives(device: torch.device, *, spares_replica: bool = False) -> None:
    """Abort the pending collectives of all NCCL groups, which unblocks the threads that wait for them.

    Each group has its own communicator, and a mesh has several groups. Their results are invalid and they become
    unusable. Unlike `dist._abort_process_group`, this leaves them registered, because other threads still use them.

    Args:
        spares_replica: Skip the groups of `new_replica_group`.
    """
    nccl.abort_groups(device, skipped=set(_REPLICA_GROUPS) if spares_replica else ())


def discard_groups() -> None:
    """Destroy all groups of this process, so that a default group with other ranks can be created."""
    if dist.is_initialized():
        dist.destroy_process_group()
    discarded = _TRACKED.copy()
    _TRACKED.clear()
    # Gloo's destructor waits for its collectives, and an interrupted one may stay blocked until its timeout.
    futures.wait([in_background(discarded.clear, name="discarded-groups")], _DESTRUCTOR_WAIT_S)
    reset_group_names()


def forget_groups() -> None:
    """Stop tracking the groups created so far, so that `close_groups` leaves them open."""
    _TRACKED.clear()


@contextlib.contextmanager
def destroying_groups_with(cleanup: contextlib.ExitStack) -> Iterator[None]:
    """Let `cleanup` destroy the groups that are created in this context."""
    earlier = len(_TRACKED)
    yield
    for group in _TRACKED[earlier:]:
        cleanup.callback(_destroy_group, group)


def close_groups() -> None:
    """Destroy the tracked groups. If the default group is among them, this destroys all groups of the process."""
    closes_all = dist.is_initialized() and dist.group.WORLD in _TRACKED
    kept = [] if closes_all else [group for group in nccl_groups() if group not in _TRACKED]
    if GROUP_SOCKETS.enabled and len(kept) < len(nccl_groups()):
        # Destroying a communicator waits for its other ranks on this host, without a timeout. If one of them has just
        # been lost, no launcher ends the survivors of an elastic run. An abort needs no other rank.
        gpu = _current_gpu()
        synchronize(gpu)
        nccl.abort_groups(gpu, skipped=kept)
    if closes_all:
        dist.destroy_process_group()
        _TRACKED.clear()
    while _TRACKED:
        with contextlib.suppress(ValueError):  # already destroyed by its user
            dist.destroy_process_group(_TRACKED.pop())


def _destroy_group(group: dist.ProcessGroup) -> None:
    with contextlib.suppress(ValueError):  # It has been destroyed with the default group.
        _TRACKED.remove(group)
        dist.destroy_process_group(group)


def _create_tracked_group(
    connect: Callable[..., dist.ProcessGroup],
    ranks: Sequence[int],
    timeout_s: float,
    backend: str,
    *,
    within_replica: bool = False,
) -> dist.ProcessGroup:
    connected = _CONNECTED.get((within_replica, tuple(sorted(ranks))))
    earlier_sockets = _BATCHES[within_replica].earlier_sockets if connected else open_sockets()
    reusing = reusing_gloo_backends(connected) if connected else contextlib.nullcontext()
    # Listing the sockets is slow, and those of a batch have been recorded already.
    opens_sockets = not connected or backend != "gloo"
    recording = GROUP_SOCKETS.recording(within_replica=within_replica) if opens_sockets else contextlib.nullcontext()
    gpu = _current_gpu() if "nccl" in backend else None
    try:
        with recording, reusing:
            # A connection that was opened later would not be recorded, so `cut` could not end its collectives.
            group = connect(timeout_s=min([timeout_s, *_CONNECT_S]), eager=GROUP_SOCKETS.enabled, gpu=gpu)
    except RuntimeError as error:  # Gloo has no error class for a failed connection.
        if _CONNECT_S:
            raise _not_connected_error(error) from error
        raise
    _TRACKED.append(group)
    _SOCKETS[group] = open_sockets() - earlier_sockets
    if gpu is not None:
        _connect_nccl(group, gpu, timeout_s, have_met="gloo" in backend and not connected)
    set_group_timeout(group, timeout_s)
    return group


def _current_gpu() -> torch.device:
    return torch.device("cuda", torch.accelerator.current_device_index())


def _connect_nccl(group: dist.ProcessGroup, gpu: torch.device, timeout_s: float, *, have_met: bool) -> None:
    """Connect a new group's communicator. Raise `PeerLost` if a lost worker may be why that fails.

    Args:
        have_met: Whether Gloo has just waited for all ranks. Otherwise one may still be busy with something else.
    """
    limit_s = nccl.connect_limit_s(timeout_s)
    if not have_met:
        limit_s = max(limit_s, timeout_s)
    # PyTorch's own timeout must come later, because its watchdog may end the process without advice.
    set_group_timeout(group, limit_s + timeout_s)
    try:
        nccl.check_group(group, gpu, limit_s, GROUP_SOCKETS.is_cut)
    except RuntimeError as error:
        if _CONNECT_S or GROUP_SOCKETS.is_cut():
            raise _not_connected_error(error) from error
        raise nccl.not_connected_error(str(error)) from error


def _not_connected_error(error: Exception) -> PeerLost:
    return PeerLost(
        "The workers could not connect to each other.",
        found=str(error).partition("\n")[0],
        next_step="Check the other hosts and the network, then use `trainingkit resume`.",
    )


def _keep_until_done(abandoned: dict[dist.Work, dist.ProcessGroup]) -> None:
    """Keep process groups alive until their collectives end or time out, because their destructors would block."""
    for work in abandoned:
        with contextlib.suppress(RuntimeError):
            work.wait()


def _shut_down_socket(descriptor: int, inode: int) -> None:
    with contextlib.suppress(OSError), borrowed_socket(descriptor, inode) as connection:
        if connection.family in (socket.AF_INET, socket.AF_INET6) and connection.getpeername():  # listeners have none
            connection.shutdown(socket.SHUT_RDWR)
