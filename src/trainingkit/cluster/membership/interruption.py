"""Interrupt one worker's collectives when a member is lost, without tearing the update of a split replica.

    between replicas   Sockets are cut and NCCL is aborted as soon as any member is lost.
    inside a replica   The training thread cuts the sockets when it gives up, which wakes the replica's other ranks.
                       NCCL tells them nothing, so each aborts its own communicators once it hears of that.

The ranks of a replica vote before each update, and the update's own collectives are never interrupted.

NCCL can also stop while all workers live, as when a link fails. `find_stall` notices that.
"""

from __future__ import annotations

import contextlib
import faulthandler
import math
import os
import threading
import time
from collections.abc import Callable, Iterator

import torch

from trainingkit.cluster import nccl
from trainingkit.cluster.groups import GROUP_SOCKETS, abort_collectives
from trainingkit.core import exitcodes
from trainingkit.core.logging import LOG
from trainingkit.device import Event, is_gpu

ABORT_S = 60.0
"""The time for an abort, beyond the timeout of an update that it must wait for."""
STEP_VARIATION = 2.0
"""A step is overdue once it has taken this many times as long as the longest earlier one, plus the timeout."""


class Interruption:
    """The state of one roster's collectives on this worker.

    Args:
        device: The device whose NCCL collectives are aborted.
        timeout_s: The timeout of a collective.

    Attributes:
        has_begun: Whether the collectives between replicas have been interrupted.
    """

    def __init__(self, device: torch.device, timeout_s: float) -> None:
        self.has_begun = False
        self._device = device
        self._timeout_s = timeout_s
        self._longest_step_s = 0.0
        self._step_due_s = math.inf
        self._abort_due_s = math.inf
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

    def find_stall(self, *, is_split: bool) -> str:
        """Return why NCCL's collectives must be given up although no worker is lost, or "". This does not block.

        Args:
            is_split: Whether this worker belongs to a split replica.
        """
        # Another replica may give up first, while it waits for this one. The link inside this one is still dead then.
        is_given_up = self._includes_replica if is_split else self.has_begun
        if is_given_up or not is_gpu(self._device):
            return ""
        if time.monotonic() > self._step_due_s:
            return "a step is overdue by sync.timeout_s"
        return nccl.find_failure(self._device)

    def exit_if_abort_hangs(self) -> None:
        """End this process if NCCL cannot be aborted, as PyTorch's watchdog would have. Its GPU is blocked for good."""
        if time.monotonic() > self._abort_due_s and any(thread.is_alive() for thread in self._aborts):
            LOG.error("NCCL could not be aborted in %g s, so this worker ends", self._timeout_s + ABORT_S)
            with contextlib.suppress(OSError, ValueError):  # A script may have replaced stderr.
                faulthandler.dump_traceback()
            os._exit(exitcodes.FAILED)

    @contextlib.contextmanager
    def timing_step(self) -> Iterator[None]:
        """Set a deadline for a step, because PyTorch's watchdog does not see a call that blocks before its kernel.

        A roster's first step has none. It may compile, and a step that was merely slow can then be repeated.
        """
        began_s = time.monotonic()
        if self._longest_step_s:
            self._step_due_s = began_s + STEP_VARIATION * self._longest_step_s + self._timeout_s
        try:
            yield
        finally:
            self._step_due_s = math.inf
        self._longest_step_s = max(self._longest_step_s, time.monotonic() - began_s)

    @contextlib.contextmanager
    def updating(self) -> Iterator[None]:
        """Delay an abort of the replica's NCCL collectives until the GPU has finished this context's work."""
        with self._update_lock:
            yield
            self._update_done = Event(self._device)

    def _start_abort(self, abort: Callable[[], None]) -> None:
        if is_gpu(self._device):  # On its own thread, because an abort may block, and heartbeats must continue.
            self._abort_due_s = time.monotonic() + self._timeout_s + ABORT_S
            self._aborts.append(threading.Thread(target=abort, daemon=True))
            self._aborts[-1].start()

    def _abort_between_replicas(self) -> None:
        abort_collectives(self._device, spares_replica=True)

    def _abort_after_update(self) -> None:
        # This must not wait for the first abort, which itself waits for the kernels that this one ends.
        with self._update_lock:
            if self._update_done is not None:
                self._update_done.synchronize()
        abort_collectives(self._device)
