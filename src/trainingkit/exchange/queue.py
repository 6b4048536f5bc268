"""A pipeline that processes rounds in the order in which buckets become ready, with one thread per stage.

Thread i runs stage i of every round in FIFO order. All ranks therefore issue the same collectives in the same order on
each communicator, regardless of timing, while the stages of different rounds overlap. An error stops the queue and is
reported to every waiting and every later round.

On a GPU all stages share one side stream. Threads wait for their inputs on the host, so that a bucket which backward
has not filled yet never holds up the kernels of earlier buckets.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from trainingkit.core.errors import StepError
from trainingkit.core.logging import LOG
from trainingkit.device import Event, SideStream
from trainingkit.exchange.fabric import LaunchSchedule, RoundRequests
from trainingkit.exchange.parts import HOST
from trainingkit.exchange.registry import Round

STAGES = 3
"""Stages of the flat exchanges. The hierarchical exchange has more."""
Stage = Callable[[], None]
Done = Callable[[BaseException | None], None]


@dataclass(frozen=True)
class _QueuedRound:
    stages: Sequence[Stage]
    done: Done
    requests: RoundRequests | None = None


class OrderedQueue:
    """Runs exchange rounds through their stages.

    Args:
        name: The prefix of the thread names.
        stages: Maximum number of stages per round.
        device: The model's device.
    """

    def __init__(self, name: str, *, stages: int = STAGES, device: torch.device = HOST) -> None:
        self._stream = SideStream(device, priority=-1)
        self._inboxes: list[queue.SimpleQueue[_QueuedRound | None]] = [queue.SimpleQueue() for _ in range(stages)]
        self._error: BaseException | None = None
        self._closed = False
        self._device = device
        self._schedule: LaunchSchedule | None = None
        self._threads = [
            threading.Thread(target=self._run_stage_thread, args=(stage,), name=f"{name}-{stage}", daemon=True)
            for stage in range(stages)
        ]
        for thread in self._threads:
            thread.start()

    def put(self, stages: Sequence[Stage], done: Done) -> None:
        """Start an exchange round. `done` is called once on a queue thread, with the exception or None.

        Raises:
            StepError: If the queue is closed.
        """
        self._put(_QueuedRound(stages, done))

    def put_on_fabric(self, stages: Sequence[Stage], done: Done, *, is_last: bool) -> None:
        """Do what `put` does, and launch the NCCL collectives that are due (`exchange.fabric`).

        All ranks must call this alike, on the thread that runs the model. No round is certain to finish until a call
        has set `is_last`.
        """
        self._schedule = self._schedule or LaunchSchedule(self._device)
        requests = RoundRequests(len(stages))
        self._put(_QueuedRound(stages, done, requests))
        self._schedule.advance(requests, is_last=is_last)

    def _put(self, item: _QueuedRound) -> None:
        assert len(item.stages) <= len(self._inboxes)
        if self._closed:
            raise StepError(
                "The gradient exchange of this model is closed.",
                found="a backward pass after `close`",
                expected="no further training with this wrapper",
                next_step="Call `detach` instead of `close` to continue with plain DDP, or wrap the model again.",
            )
        self._inboxes[0].put(item)

    def close(self) -> None:
        """Finish the queued exchange rounds and stop the threads. Safe to call twice."""
        self._closed = True
        if self._schedule is not None:
            self._schedule.cancel()
        self._inboxes[0].put(None)
        for thread in self._threads:
            thread.join()

    def _run_stage_thread(self, stage: int) -> None:
        following = self._inboxes[stage + 1] if stage + 1 < len(self._inboxes) else None
        with self._stream.use():
            while (item := self._inboxes[stage].get()) is not None:
                with contextlib.nullcontext() if item.requests is None else item.requests.stage(stage):
                    try:
                        if self._error is None and stage < len(item.stages):
                            item.stages[stage]()
                    except BaseException as error:
                        self._error = error
                if following is not None:
                    following.put(item)
                else:
                    self._call_done_callback(item)
                del item  # an idle thread must not keep a bucket alive
            if following is not None:
                following.put(None)

    def _call_done_callback(self, item: _QueuedRound) -> None:
        try:
            item.done(self._error)
        except BaseException as error:
            LOG.exception("Failed to finish an exchange round")
            self._error = self._error or error


def first_stage(round_: Round, read_input: Stage, drop_input: Stage, device: torch.device) -> Stage:
    """Return an exchange round's first stage, which waits for the GPU work that this thread has queued so far.

    NCCL collectives must be launched in the same order on all ranks, which separate threads cannot guarantee. A round
    that begins with one therefore reads its input and launches it here, without blocking.

    Args:
        read_input: Fills the values of the round's parts.
        drop_input: Called as soon as the round has read them, in the same stream.
    """
    if round_.launch is None:
        steps = (Event(device).synchronize, read_input, round_.stages[0], drop_input)
    else:
        read_input()
        steps = (round_.launch().synchronize, round_.stages[0])
        drop_input()

    def stage() -> None:
        for step in steps:
            step()

    return stage
