"""Rebuild a kit's runtime in mid-run with the same ranks, so that the result can be compared bit for bit."""

from __future__ import annotations

from collections.abc import Callable

from trainingkit.compat.ddp import remove_reducer
from trainingkit.recovery.journal.segments import rank_slots
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loop.runtime import Handover, Runtime
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.rng import random_state


def rebuild_runtime(kit: Kit, reconnect: Callable[[Session], Session]) -> None:
    """Move a run without model parallelism to new process groups between two steps, in memory. All ranks call it.

    Args:
        reconnect: Called with the old session once nothing uses its groups. It returns the new session, in which
            this process must have the same rank and world size.
    """
    loop = kit.loop
    state, previous = loop.state, loop.runtime
    assert state.parallel is None and previous.engine.between_steps
    with state.clock.excluded():
        handover = _suspend(previous, state.step)
        loop.session = reconnect(loop.session)
        runtime = loop.build_runtime(handover, previous.backlog)
        loop.install(runtime)
        runtime.saving.begin(state.step, {}, None)
    kit._return_to_script()


def _suspend(runtime: Runtime, step: int) -> Handover:
    """Close the runtime after `step`, and return what its successor needs."""
    runtime.saving.save_due()
    runtime.engine.wait_for_control()
    runtime.weights.share_writes()
    handover = Handover(
        runtime.sync.state_dict(), runtime.engine.previous_weight, random_state(), runtime.checkpointer.state_dict()
    )
    runtime.checkpointer.wait()
    runtime.close()
    remove_reducer(runtime.sync.module)
    if runtime.journal is not None:
        # A snapshot of this step may have opened an empty journal segment, which the successor opens again.
        session = runtime.session
        for slot in rank_slots(session.run.journal, session.rank):
            if (slot.rank, slot.attempt, slot.first_step) == (session.rank, session.attempt, step + 1):
                slot.path.unlink()
    return handover
