"""Create and track TrainingKit's process groups. Separate groups keep its collectives apart from a script's.

They are closed when the process leaves its last job. Groups that the script created stay open.
"""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Callable, Iterator, Sequence

import torch
import torch.distributed as dist

from trainingkit.cluster.group_sockets import GROUP_SOCKETS
from trainingkit.cluster.interface import reachable_interface, select_nccl_interface
from trainingkit.cluster.torchprivate import (
    Store,
    default_store,
    master_address,
    nccl_backends,
    nccl_group_call,
    reset_group_names,
    set_deadline,
)

_MADE: list[dist.ProcessGroup] = []
_CONNECT_S: list[float] = []


def open_default(store: Store, rank: int, ranks: int, timeout_s: float, *, backend: str) -> dist.ProcessGroup:
    """Initialize the default process group, for scripts that have not done so."""

    def create(timeout: datetime.timedelta) -> object:
        dist.init_process_group(backend, store=store, rank=rank, world_size=ranks, timeout=timeout)
        return dist.group.WORLD

    if "nccl" in backend:
        select_nccl_interface(master_address(store))
    with reachable_interface(master_address(store)):
        return _create(create, timeout_s)


def new_group(ranks: Sequence[int], timeout_s: float, *, backend: str = "gloo") -> dist.ProcessGroup:
    """Create a group of the given ranks. Only its members need to call this.

    Args:
        timeout_s: The timeout of one collective.
    """
    if "nccl" in backend:
        select_nccl_interface(master_address(default_store()))
    with reachable_interface(master_address(default_store())):
        partial = len(ranks) < dist.get_world_size()
        return _create(
            lambda timeout: dist.new_group(
                list(ranks), backend=backend, timeout=timeout, use_local_synchronization=partial
            ),
            timeout_s,
        )


@contextlib.contextmanager
def connecting_within(seconds: float) -> Iterator[None]:
    """Limit how long groups take to connect. Nothing else ends Gloo's wait for a peer that died before connecting."""
    _CONNECT_S.append(seconds)
    try:
        yield
    finally:
        _CONNECT_S.pop()


def _create(create: Callable[[datetime.timedelta], object], timeout_s: float) -> dist.ProcessGroup:
    with GROUP_SOCKETS.recording():
        made = create(datetime.timedelta(seconds=min([timeout_s, *_CONNECT_S])))
    assert isinstance(made, dist.ProcessGroup)
    _MADE.append(made)
    if _CONNECT_S:
        set_deadline(made, timeout_s)
    return made


def abort_collectives(device: torch.device) -> None:
    """Abort the pending collectives of all NCCL groups, which unblocks the threads that wait for them.

    Each group has its own communicator, and a mesh has several groups. Their results are invalid and they become
    unusable. Unlike `dist._abort_process_group`, this leaves them registered, because other threads still use them.
    """
    backends = nccl_backends(device)
    with nccl_group_call(backends):  # separate aborts can deadlock each other
        for backend in backends:
            backend.abort()


def discard_groups() -> None:
    """Destroy all groups of this process, so that a default group with other ranks can be created."""
    if dist.is_initialized():
        dist.destroy_process_group()
    _MADE.clear()
    reset_group_names()


def forget_groups() -> None:
    """Stop tracking the groups created so far, so that `close_groups` leaves them open."""
    _MADE.clear()


def close_groups() -> None:
    """Destroy the tracked groups. If the default group is among them, this destroys all groups of the process."""
    if dist.is_initialized() and dist.group.WORLD in _MADE:
        dist.destroy_process_group()
        _MADE.clear()
    while _MADE:
        with contextlib.suppress(ValueError):  # already destroyed by its user
            dist.destroy_process_group(_MADE.pop())
