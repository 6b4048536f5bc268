"""End a loop, normally or after an error, and leave the outcome from which the launcher derives the exit code."""

from __future__ import annotations

import contextlib
from typing import Any

from trainingkit.core import exitcodes
from trainingkit.core.errors import PeerLost, StepError
from trainingkit.core.logging import LOG
from trainingkit.core.outcome import Outcome, leave_failure
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.state import ROLLBACK, TrainState
from trainingkit.trainer.memory.budget import MemoryBudget, Overrun
from trainingkit.trainer.resume_advice import describe_how_to_resume
from trainingkit.trainer.setup.runtime import Runtime


def drop_partial_step(state: TrainState, runtime: Runtime, events: Dispatcher) -> None:
    """Discard and report a step whose gradient accumulation is incomplete.

    Raises:
        StepError: If the data ended before the first step of the run was complete.
    """
    if runtime.engine.between_steps:
        return
    runtime.engine.cancel()
    if state.position.ended and state.step == 0:
        raise StepError(
            "Nothing was trained: the data ended before the first step had all its batches.",
            field="step.accumulate",
            found="fewer batches than one step takes",
            expected="at least step.accumulate batches on each rank",
            next_step="Lower step.accumulate, or train for more epochs: `for epoch in kit.epochs(N)`.",
        )
    why = "The data ended" if state.position.ended else "The loop ended"
    events.notify("leftover", f"{why} in mid-step; the last micro-batches were not used.")


def end_normally(
    state: TrainState, runtime: Runtime, events: Dispatcher, budget: MemoryBudget | None, *, in_script: bool
) -> None:
    """Take the last snapshot or roll back, close the runtime, and write the outcome. All ranks call it.

    Args:
        in_script: Whether to print how to resume after a stop. Otherwise the command line does that.

    Raises:
        CheckpointError: If the last snapshot could not be written.
        RunFolderError: If the outcome could not be written.
        StepError: If a rank stopped the run because of its memory budget.
    """
    session, stopped = runtime.session, state.stopped
    drop_partial_step(state, runtime, events)
    if stopped is None:
        runtime.settle()
    if stopped != ROLLBACK:
        runtime.saving.save_last(state.step)
    overruns = gather_overruns(runtime, budget)
    with contextlib.suppress(PeerLost):
        runtime.collectives.barrier()  # no rank closes its connections while another still receives
    runtime.close()
    if stopped == ROLLBACK:
        runtime.rollback.execute()
    events.flush()
    if state.all_done or state.finished_early:
        if not state.restarting and any(overrun.is_fatal for overrun in overruns.values()):
            stopped = state.stopped = None  # the budget's stop came with the last step
    elif stopped not in (None, ROLLBACK):
        raise_if_fatal(overruns, state.step)
    for rank, overrun in overruns.items():
        events.notify("memory", f"Warning: rank {rank} exceeded memory.budget ({overrun.limit}) with {overrun.found}.")
    if stopped:
        saved = "the run rolls back" if stopped == ROLLBACK else "the state is saved"
        text = f"Stopped by {stopped} after step {state.step}; {saved}."
        text += f" To resume, {describe_how_to_resume(session.run)}." if in_script else ""
        events.event(state.step, "preempted", text, show=in_script)
        if session.disks.is_leader and not state.restarting:
            session.run.stop.unlink(missing_ok=True)
    outcomes = [Outcome(session.rank, "preempted" if stopped else "done", script_exit_code(stopped), state.step)]
    if not session.disks.shared:  # the report on each disk covers all ranks
        with contextlib.suppress(PeerLost):
            gathered = runtime.collectives.gather(outcomes[0], doing="ending the run")
            remote = [each for each in gathered if each.rank not in session.disks.local_ranks]
            outcomes += remote if session.disks.is_leader else []
    with session.run.written():
        for outcome in outcomes:
            outcome.write(session.run)
    with contextlib.suppress(PeerLost):
        runtime.collectives.barrier()  # the launcher must find the outcomes of all ranks
    events.end("restarting" if state.restarting else "stopped" if stopped else "done")


def gather_overruns(runtime: Runtime, budget: MemoryBudget | None) -> dict[int, Overrun]:
    """Return the overruns by rank. Ranks without a budget take part too, since each host sets its own."""
    own = None if budget is None else budget.finish()
    with contextlib.suppress(PeerLost):
        if runtime.collectives.any(own is not None):
            gathered: list[Any] = runtime.collectives.gather(list(own or ()), doing="checking the memory budget")
            return {rank: Overrun(*fields) for rank, fields in enumerate(gathered) if fields}
    return {} if own is None else {runtime.session.rank: own}


def raise_if_fatal(overruns: dict[int, Overrun], step: int) -> None:
    """Raise the StepError of the first rank that cannot keep its budget."""
    for rank, overrun in overruns.items():
        if overrun.is_fatal:
            raise overrun.error(rank, step)


def end_after_error(state: TrainState, runtime: Runtime, events: Dispatcher, error: BaseException) -> None:
    """Write the outcome and end the callbacks, without collectives and without a snapshot."""
    session = runtime.session
    leave_failure(session.run, session.rank, state.step, error)
    LOG.error("the loop failed after step %d", state.step, exc_info=error)
    runtime.abort()
    try:
        with contextlib.ExitStack() as stack:
            stack.callback(events.end, "failed")
            stack.callback(session.fail)  # before slow callbacks, so that the other ranks stop waiting
            events.flush()
            events.event(state.step, "error", str(error) or type(error).__name__, show=False)
    except Exception:  # it must not hide the first error
        LOG.exception("a callback failed while the loop was ending")


def script_exit_code(stopped: str | None, *, restarts: int = 0) -> int:
    """Return the exit code for a script: 75 if the run was interrupted, and 0 otherwise.

    Args:
        restarts: How often the launcher restarts ranks that exit with a nonzero code. If it does so at all, the code
            is always 0, because a restart would undo the stop.
    """
    return exitcodes.PREEMPTED if stopped and not restarts else exitcodes.DONE


def is_plain_exit(error: BaseException) -> bool:
    """Return whether the error is a `sys.exit()` whose code does not mean failure."""
    return isinstance(error, SystemExit) and error.code in (None, exitcodes.DONE, exitcodes.PREEMPTED)
