"""Pause training while an elastic run has fewer workers than its minimum."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from trainingkit.cluster.membership.membership import POLL_S, REMINDER_S
from trainingkit.core.units import format_seconds
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.state import TrainState
from trainingkit.trainer.loop.stop_request import StopRequest
from trainingkit.trainer.setup.runtime import Runtime

TOO_FEW = "a lack of workers"


def wait_for_workers(
    state: TrainState,
    runtime: Runtime,
    events: Dispatcher,
    stop: StopRequest,
    *,
    shortage: str,
    serve_downloads: Callable[[], None],
) -> None:
    """Save a snapshot, then wait until `state.admitting` or `state.stopped` is set. All members must call this.

    Args:
        shortage: Describes the remaining workers for the user.
        serve_downloads: Called repeatedly, so that new workers can fetch the state.
    """
    wait_s, began_s, reminded_s = state.config.membership.wait_s, time.monotonic(), -math.inf
    with state.clock.excluded():
        saved = f"Step {state.step} is saved."
        try:
            runtime.saving.save(state.step, wait=True)
        except NotWritten as error:
            saved = error.problem
        while not (state.admitting or state.stopped):
            waited_s = time.monotonic() - began_s
            if waited_s > reminded_s + REMINDER_S:
                reminded_s, left = waited_s, format_seconds(max(0.0, wait_s - waited_s))
                events.notify("waiting", f"Only {shortage} remain. {saved} Waiting up to {left} for one to join.")
            time.sleep(POLL_S)
            serve_downloads()
            flags = stop.asked(), waited_s > wait_s, runtime.session.has_joiner()
            stops, expired, ready = runtime.collectives.sum(*flags)
            state.admitting = bool(ready and not stops)
            if stops or (expired and not ready):
                state.stopped = stop.requested or ("a request to another rank" if stops else TOO_FEW)
