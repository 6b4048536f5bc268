"""Interrupt one worker's collectives when a member is lost, without tearing the update of a split replica.

    between replicas   Sockets are cut and NCCL is aborted as soon as any member is lost.
    inside a replica   The training thread cuts the sockets when it gives up, which wakes the replica's other ranks.
                       NCCL tells them nothing, so each aborts its own communicators once it hears of that.

The ranks of a replica vote before each update, and the update's own collectives are never interrupted.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

import torch

from trainingkit.cluster.groups import GROUP_SOCKETS, abort_collectives
from trainingkit.device import Event, is_gpu


class Interruption:
    """The state of one roster's collectives on this worker.

    Args:
        device: The device whose NCCL collectives are aborted.

    Attributes:
        has_begun: Whether the collectives between replicas have been interrupted.
    """

    def __init__(self, device: torch.device) -> None:
        self.has_begun = False
        self._device = device
        self._includes_replica = False
        self._aborts: list[threading.Thread] = []
        self._update_lock = threading.Lock()
        self._update_done: Event | None = None

    def interrupt_other_replicas(self) -> None:
        """Make the collectives with other replicas fail. With whole replicas, these are all collectives."""
        if not self.has_begun:
            self.has_begun = True
            GROUP_SOCKETS.cut(spares_replica=True)
            self._start_abort(self._abort_between_replicas)

    def interrupt_own_replica(self, *, cuts_sockets: bool) -> None:
        """Make the collectives inside this worker's split replica fail too.

        Args:
            cuts_sockets: Whether Gloo's connections may end now, because no update can be waiting for them.
        """
        self.interrupt_other_replicas()
        if cuts_sockets:
            GROUP_SOCKETS.cut()
        if not self._includes_replica:
            self._includes_replica = True
            self._start_abort(self._abort_after_update)

    def wait(self, timeout_s: float) -> None:
        """Wait until NCCL has been aborted."""
        for thread in self._aborts:
            thread.join(timeout_s)

    @contextlib.contextmanager
    def updating(self) -> Iterator[None]:
        """Delay an abort of the replica's NCCL collectives until the GPU has finished this context's work."""
        with self._update_lock:
            yield
            self._update_done = Event(self._device)

    def _start_abort(self, abort: Callable[[], None]) -> None:
        if is_gpu(self._device):  # On its own thread, because an abort may block, and heartbeats must continue.
            self._aborts.append(threading.Thread(target=abort, daemon=True))
            self._aborts[-1].start()

    def _abort_between_replicas(self) -> None:
        abort_collectives(self._device, spares_replica=True)

    def _abort_after_update(self) -> None:
        self._aborts[0].join()  # Separate aborts can deadlock each other.
        with self._update_lock:
            if self._update_done is not None:
                self._update_done.synchronize()
        abort_collectives(self._device)
