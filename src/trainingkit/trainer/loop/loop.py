"""What happens around the steps: requests, metrics, adaptation, the journal and snapshots, and the loop's end."""

from __future__ import annotations

import contextlib
import math
from functools import partial
from typing import Any

from trainingkit.cluster.garbage_collection import freeze_gc
from trainingkit.core import exitcodes
from trainingkit.core.errors import PeerLost, StepError
from trainingkit.core.logging import LOG
from trainingkit.core.outcome import Outcome, leave_failure
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.guards import COMMIT, Retry, Rollback, Verdict
from trainingkit.trainer.loop.notices import report_formats
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.loss import LossFn
from trainingkit.trainer.memory.budget import SNAPSHOT, MemoryBudget, Overrun
from trainingkit.trainer.resume_advice import describe_how_to_resume
from trainingkit.trainer.state.control import StopRequest
from trainingkit.trainer.state.lr_schedule import PlateauSchedule
from trainingkit.trainer.state.step_result import Attempt, StepResult
from trainingkit.trainer.state.train_state import REPARTITION, ROLLBACK, TrainState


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


WARM_STEPS = 10
"""Steps before the garbage collector is frozen. By then all long-lived objects exist, and shorter runs are spared a
full collection, which takes a few tenths of a second.
"""


class StepRunner:
    """Advances a `TrainState` on one `Runtime`."""

    def __init__(
        self, state: TrainState, runtime: Runtime, events: Dispatcher, stop: StopRequest, budget: MemoryBudget | None
    ) -> None:
        self._state = state
        self._runtime = runtime
        self._engine = runtime.engine
        self._events = events
        self._stop = stop
        self._budget = budget
        self._chunked_heads = chunked_heads(state.model)
        self._balances = state.balance.width > 0
        self._saves_on_request = False
        if budget is not None:
            runtime.saving.watch_with(partial(budget.phase, SNAPSHOT))

    def run(self, loss_fn: LossFn, batch: Any, weight: float | None) -> float:
        """Process one micro-batch. Return this rank's loss if it completes a step, and NaN otherwise."""
        runtime = self._runtime
        runtime.saving.save_due()
        if self._state.stopped is not None and self._engine.between_steps:  # the script ignores `finished`
            raise_if_fatal(gather_overruns(runtime, self._budget), self._state.step)
        try:
            with runtime.session.watched():
                if not self._engine.micro_batch(loss_fn, batch, weight):
                    return math.nan
                attempt, verdict, result = self._decide()
                while isinstance(verdict, Retry):
                    if runtime.journal is not None:
                        runtime.journal.discard_step()
                    if runtime.backlog is not None:
                        runtime.backlog.discard_step()
                    if not verdict.micro_batches:
                        self._state.position.rewind(self._state.config.step.accumulate)
                        self._state.clock.restart()
                        return math.nan
                    if not verdict.is_final:
                        self._engine.rewind_usual_weight()
                    with verdict.context():
                        for micro_batch in verdict.micro_batches:
                            self._engine.micro_batch(*micro_batch, is_retry=verdict.is_final)
                        attempt, verdict, result = self._decide()
                for guard in runtime.guards:
                    guard.after_step(attempt, verdict)
        finally:
            for head in self._chunked_heads:
                head.expire()
        self._after_step(attempt, verdict, result)
        return result.loss

    def finish_early(self) -> None:
        """End training, now that all ranks know of a `kit.request_stop`."""
        state = self._state
        if not (state.finished_early or state.all_done):
            state.finished_early = True
            self._events.notify("early_stop", state.finish_request or "Stopping at the request of another rank.")

    def report_interrupted(self) -> None:
        """Count a step whose update was applied before a lost rank interrupted it. Its metrics are this rank's."""
        attempt, self._engine.unreported = self._engine.unreported, None
        if attempt is None:
            return
        state = self._state
        state.step = attempt.step
        seconds, phases = state.clock.lap()
        lr = max((float(group["lr"]) for group in state.optimizer.param_groups), default=0.0)
        metrics = StepMetrics(state.step, attempt.loss, attempt.tokens, lr, attempt.grad_norm, seconds, phases)
        metrics.local_loss, metrics.local_tokens = attempt.loss, attempt.tokens
        self._events.step_end(metrics)

    def _decide(self) -> tuple[Attempt, Verdict, StepResult]:
        """Ask the guards about the accumulated gradient, then apply or discard it."""
        attempt = self._engine.reduce()
        verdict: Verdict = COMMIT
        for guard in self._runtime.guards:
            verdict = guard.check(attempt, verdict)
        return attempt, verdict, self._engine.conclude(attempt, verdict.reason)

    def _after_step(self, attempt: Attempt, verdict: Verdict, result: StepResult) -> None:
        state, runtime, events = self._state, self._runtime, self._events
        state.step += 1
        state.skipped_in_a_row = 0 if result.committed else state.skipped_in_a_row + 1
        self._accept_requests(attempt, verdict, result)
        metrics = self._measure(attempt, result)
        self._engine.unreported = None
        if runtime.backlog is not None:
            runtime.backlog.add(state.step, result)
        events.step_end(metrics)
        if result.reason is not None:
            events.notify("abort", f"Step {state.step} was aborted: {result.reason}.")
        for text in result.stats.events:
            events.notify("sync", text)
        self._adapt(attempt, result, metrics)
        if runtime.journal is not None:
            runtime.saving.journal_step(state.step, result)
        if state.all_done if state.stopped is None else state.restarting:
            runtime.settle()
        if state.stopped != ROLLBACK:
            if state.skipped_in_a_row:
                self._check_skips()
            self._snapshot_if_due(result, metrics.seconds)
        events.flush()

    def _accept_requests(self, attempt: Attempt, verdict: Verdict, result: StepResult) -> None:
        state, control = self._state, result.control
        if isinstance(verdict, Rollback):
            state.stopped = ROLLBACK  # a pending signal applies to the restarted loop
        elif control.stop:
            state.stopped = self._stop.requested or "a request to another rank"
        elif control.finish:
            self.finish_early()
        state.admitting = control.admit > 0
        # Local steps receive the sums one step late, so a request that was just served arrives a second time.
        self._saves_on_request = control.save > 0 and not (attempt.is_local and self._saves_on_request)
        if self._saves_on_request:
            state.save_request = False

    def _measure(self, attempt: Attempt, result: StepResult) -> StepMetrics:
        """End the step's timing and collect its metrics."""
        state, session, stats = self._state, self._runtime.session, result.stats
        if state.step == state.start_step + WARM_STEPS:
            with state.clock.excluded():
                freeze_gc()
        loss, tokens = result.loss, result.tokens
        if session.control_group is not None:
            control, every = result.control, state.config.run.log_every
            if attempt.is_local and (not control.weight or state.all_done or (every and state.step % every == 0)):
                control = self._engine.wait_for_control()  # a printed step must not show the previous step's loss
            loss, tokens = control.weighted_loss / control.weight if control.weight else loss, int(control.tokens)
        seconds, phases = state.clock.lap()
        return StepMetrics(
            step=state.step,
            loss=loss,
            tokens=tokens,
            lr=max(result.lrs, default=0.0),
            grad_norm=result.grad_norm,
            seconds=seconds,
            phases=phases,
            overlapped=stats.hidden,
            exchange_spans=stats.intervals,
            wire_bytes=stats.wire_bytes,
            local_loss=result.loss,
            local_tokens=result.tokens if session.counts_samples else 0,
            skip_reason=result.reason,
        )

    def _adapt(self, attempt: Attempt, result: StepResult, metrics: StepMetrics) -> None:
        """Adjust batch shares, learning rate, number formats and activation checkpointing for the next step."""
        state = self._state
        if self._balances:
            ran_out, speeds = attempt.out_of_memory and attempt.is_local, result.control.speeds
            move = state.balance.record_step(state.step, metrics.phases, speeds, left=state.steps_left, ran_out=ran_out)
            self._runtime.report_shares(move)
            if state.balance.begins_anew and state.stopped is None and not state.finished_early:
                state.stopped = REPARTITION
        if isinstance(state.rate, PlateauSchedule):
            state.rate.after_step(result.loss, in_epoch=state.position.in_epochs)
        moves = state.compute.after_step(result.loss, committed=result.committed)
        if moves:
            report_formats(moves, state.compute, self._events, state.step)
        for head in self._chunked_heads:
            if (notice := head.take_notice()) is not None:
                self._events.notify("memory", notice)
        if self._budget is not None and (notice := self._budget.after_step()) is not None:
            self._events.notify("memory", notice)

    def _check_skips(self) -> None:
        """Raise StepError after `step.max_aborts` consecutive skipped updates."""
        state = self._state
        if state.skipped_in_a_row < state.config.step.max_aborts:
            return
        fp32_untried = state.compute.runs_low and not self._engine.keeps_inputs
        raise StepError(
            f"{state.skipped_in_a_row} steps in a row were aborted because the gradient was not finite.",
            field="step.max_aborts",
            found=f"{state.skipped_in_a_row} aborted steps",
            expected="a finite gradient",
            next_step="Lower optimizer.lr, or lengthen the warm-up"
            + (", or set precision.compute = 'fp32'." if fp32_untried else "."),
        )

    def _snapshot_if_due(self, result: StepResult, step_s: float) -> None:
        """Take a due snapshot. If the one for repartitioning a pipeline fails, keep the current partition."""
        state = self._state
        try:
            self._runtime.saving.snapshot_if_due(
                state.step, result, step_s, stopped=state.stopped is not None, requested=self._saves_on_request
            )
        except NotWritten as error:
            if not state.restarting:
                raise
            state.stopped = state.balance.beginning_s = None
            self._events.notify("balance", f"{error.problem} The pipeline keeps its current partition.")
