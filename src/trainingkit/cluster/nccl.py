"""Connect, watch and abort NCCL communicators, so that no wait for one is unbounded.

NCCL reports no lost peer: its kernel spins until the communicator is aborted (docs/design/hosts.md). As in torchft, an
elastic run's communicators are non-blocking, and are aborted from a background thread. As in NVIDIA's resiliency
extension, each abort has a thread of its own.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable, Container
from concurrent import futures

import torch
import torch.distributed as dist

from trainingkit.compat.distributed import abandon_group, nccl_backend, nccl_error, nccl_groups
from trainingkit.core.background import in_background
from trainingkit.core.errors import ClusterError
from trainingkit.device import set_current_device

CONNECT_S = 60.0
CONNECT_SHARE = 0.2
"""Ranks that are all ready have `CONNECT_S` to connect, or this share of `sync.timeout_s` if that is longer."""
CHECK_ELEMENTS = 1024
POLL_S = 0.1

_LOCK = threading.Lock()
_ABORTS: weakref.WeakKeyDictionary[dist.ProcessGroup, futures.Future[None]] = weakref.WeakKeyDictionary()
_CONNECTING: weakref.WeakSet[dist.ProcessGroup] = weakref.WeakSet()


def keep_survivors_alive() -> None:
    """Configure NCCL so that this process outlives a failed collective. Call it before creating groups."""
    # The watchdog then only records a failure, for `find_failure`. torchrun's launcher always sets this variable.
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    # Blocking waits have no watchdog. The waiting thread would abort the communicator too, and free it a second time.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "0"
    # An abort waits for the watchdog, which would first write the flight recorder's trace to disk.
    if "TORCH_NCCL_DUMP_ON_TIMEOUT" not in os.environ:  # A user may ask for the trace by this older name.
        os.environ.setdefault("TORCH_FR_DUMP_ON_TIMEOUT", "0")
    # NCCL's guide requires the first for safe aborts, and NVIDIA's resiliency extension requires the second.
    os.environ.setdefault("TORCH_NCCL_USE_COMM_NONBLOCKING", "1")
    os.environ.setdefault("NCCL_NVLS_ENABLE", "0")


def connect_limit_s(timeout_s: float) -> float:
    """Return the time in which ranks that are all ready must have connected a communicator."""
    return max(CONNECT_S, CONNECT_SHARE * timeout_s)


def check_group(
    group: dist.ProcessGroup, device: torch.device, limit_s: float, is_interrupted: Callable[[], bool]
) -> None:
    """Run a new group's first all-reduce, which connects its communicator. All of its ranks must call this.

    No abort reaches a communicator that is still connecting, so this uses a thread that can be left behind. With broken
    peer-to-peer transfers, the all-reduce hangs or gives a wrong sum.

    Raises:
        ClusterError: If the sum is wrong or takes too long.
        RuntimeError: If NCCL fails, or the collectives are interrupted.
    """

    def is_sum_right() -> bool:
        set_current_device(device)
        values = torch.ones(CHECK_ELEMENTS, device=device)
        dist.all_reduce(values, group=group)
        return bool(values.eq(group.size()).all())

    with _LOCK:
        _CONNECTING.add(group)
    checked = in_background(is_sum_right, name="nccl-check")
    deadline_s = time.monotonic() + limit_s
    try:
        while not (futures.wait([checked], POLL_S).done or is_interrupted()):
            if time.monotonic() > deadline_s:
                raise not_connected_error(f"the first all-reduce did not finish in {limit_s:g} s")
        with _LOCK:
            if is_interrupted():  # `abort_groups` may have skipped this group, even if the sum has arrived.
                raise RuntimeError("A worker was lost while NCCL was connecting.")
            _CONNECTING.discard(group)
        if not checked.result():
            raise not_connected_error("an all-reduce gave a wrong sum")
    except BaseException:
        _start_abort(group, device)
        abandon_group(group)
        raise


def not_connected_error(found: str) -> ClusterError:
    """Build the error for a communicator that cannot be connected. NCCL reads its variables only once per process."""
    return ClusterError(
        "NCCL cannot connect the GPUs.",
        found=" ".join(found.split()),
        next_step="Run the command again with NCCL_P2P_DISABLE=1 in its environment. If /dev/shm is small, as in "
        "Docker without --shm-size=1g, also set NCCL_SHM_DISABLE=1. Between hosts, try NCCL_NET=Socket. "
        "NCCL_DEBUG=INFO shows what NCCL tried.",
    )


def abort_groups(device: torch.device, skipped: Container[dist.ProcessGroup] = ()) -> None:
    """Abort this process's communicators, and wait for that.

    An abort frees pinned memory, which waits for all kernels on the GPU. Aborting one communicator after another would
    therefore wait forever for a kernel of the next.
    """
    with _LOCK:
        groups = [group for group in nccl_groups() if group not in skipped and group not in _CONNECTING]
    futures.wait([_start_abort(group, device) for group in groups])


def find_failure(device: torch.device) -> str:
    """Return why PyTorch's watchdog has given up on a collective, or "". This does not block."""
    for group in nccl_groups():
        error = nccl_error(group, device)
        with _LOCK:
            is_aborted = group in _ABORTS  # That sets an error too.
        if error and not is_aborted:
            return "a collective has exceeded sync.timeout_s" if error == "TIMEOUT" else "a connection has failed"
    return ""


def _start_abort(group: dist.ProcessGroup, device: torch.device) -> futures.Future[None]:
    """Start a group's abort, unless it has begun. Two at once would free the communicator twice."""

    def abort() -> None:
        set_current_device(device)  # PyTorch does not select it, and NCCL would create a CUDA context on GPU 0.
        nccl_backend(group, device).abort()

    with _LOCK:
        if group not in _ABORTS:
            _ABORTS[group] = in_background(abort, name="nccl-abort")
        return _ABORTS[group]
