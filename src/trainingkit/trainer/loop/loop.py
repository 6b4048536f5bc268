"""`Loop`: a run's state on its current runtime, and everything that happens around the steps.

After each step (`step.py`) come, in order: the guard's findings, the ranks' requests, the callbacks, adaptation (batch
shares, number formats and memory), the journal, and a due snapshot. At the end, the loop leaves the outcome from which
the launcher derives the exit code.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from trainingkit.cluster.garbage_collection import collect_garbage, unfreeze_gc
from trainingkit.cluster.membership.membership import LEAVES, describe_members
from trainingkit.cluster.peak_memory import peak_bytes
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.config.recipe import Recipe
from trainingkit.core import exitcodes
from trainingkit.core.errors import CheckpointError, PeerLost, StepError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import LOG
from trainingkit.core.outcome import Outcome, write_failure
from trainingkit.device import peak_allocated_bytes
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.trainer.balance.build import handle_straggler, record_split
from trainingkit.trainer.balance.replicas import BUBBLE
from trainingkit.trainer.balance.split_policy import SplitChange
from trainingkit.trainer.callbacks.base import StepMetrics
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.resume import StartPoint
from trainingkit.trainer.loop.build import agree_on_muon_form, agree_on_two_rank_exchange
from trainingkit.trainer.loop.epoch_length import follow_epoch_length
from trainingkit.trainer.loop.guards import (
    NOT_FINITE,
    OUT_OF_MEMORY,
    WRONG_DENOMINATOR,
    Rollback,
    Verdict,
    can_retry_in_fp32,
)
from trainingkit.trainer.loop.notices import report_formats, watch_compression
from trainingkit.trainer.loop.outcomes import write_outcomes
from trainingkit.trainer.loop.runtime import Handover, Runtime
from trainingkit.trainer.loop.step import FinishedStep
from trainingkit.trainer.loop.usage import UsageReporter
from trainingkit.trainer.memory.accounting import MemoryAccounting
from trainingkit.trainer.memory.budget import SNAPSHOT, MemoryBudget, Overrun, make_budget
from trainingkit.trainer.memory.fitting import make_fitter
from trainingkit.trainer.resume_advice import describe_how_to_resume
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.control import Collectives, StopRequest
from trainingkit.trainer.state.lr_schedule import PlateauSchedule
from trainingkit.trainer.state.rng import generator_states, random_state, set_generator_states, set_random_state
from trainingkit.trainer.state.skipped_batches import BatchSkipper, read_skips
from trainingkit.trainer.state.step_result import Attempt, StepResult
from trainingkit.trainer.state.train_state import FINISH_KEY, RestartReason, TrainState

UPLOAD_SHARE_OF_GRACE = 0.75
STEPS_BEFORE_GC_FREEZE = 10
"""Steps before the garbage collector is frozen. By then all long-lived objects exist, and shorter runs are spared a
full collection, which takes a few tenths of a second.
"""
OTHER_RANK = "a request to another rank"
"""The value of `kit.stopped` on the ranks that have not received the request themselves."""
MAX_TIMED_STEPS = 64


class TimedStep(NamedTuple):
    """This rank's part in a step. `busy_s` is the time in which it did not wait for others.

    `passes_s` is the part of that time that forward and backward took. `tokens` is its loss weight if it has none.
    """

    seconds: float
    busy_s: float
    tokens: float
    is_idle: bool
    passes_s: float


class _StepStart(NamedTuple):
    """The data position and the random state with which the step after `step` begins."""

    step: int
    position: dict[str, Any]
    generators: dict[str, Any]


class Loop:
    """Runs the training loop on a `TrainState`. Its `Runtime` is replaced when the process groups change.

    A loop gets its first runtime from `restore` or, on a worker that joins a running job, from `install`. `begin` then
    prepares the first step.

    Args:
        build_state: Builds the state, given collectives that follow the session when it is replaced.

    Attributes:
        session: The current process groups. It is replaced before the runtime that uses it.
        skipper: Drops the batches that a rollback has excluded.
        fitter: Fits the steps of a recipe's run into memory.
        budget: Enforces `memory.budget`, if that is set.
        is_running: Whether the callbacks have started, so that they must be told of a new runtime.
        is_leave_due: Whether the ranks have agreed to let a host leave before the next step (`membership/leaving.py`).
        is_spare: Whether this worker waits outside the run (`membership/spares.py`).
        timed_steps: The latest steps on the current runtime, if the run has several hosts or may get them.
    """

    runtime: Runtime
    skipper: BatchSkipper
    _memory: MemoryAccounting

    def __init__(
        self,
        session: Session,
        events: Dispatcher,
        stop: StopRequest,
        build_state: Callable[[Collectives, Dispatcher], TrainState],
    ) -> None:
        self.session = session
        self.events = events
        self.stop = stop
        self.collectives = Collectives(lambda: self.session.control_group)
        self.state = build_state(self.collectives, events)
        self.fitter = make_fitter(self.state, lambda: self.session, partial(events.notify, "memory"))
        self.budget: MemoryBudget | None = None
        self.is_running = False
        self.is_leave_due = False
        self.is_closed = False
        self.is_spare = False
        self.rebalanced_step = 0
        self.worker_limit: tuple[int, str] | None = None
        self.timed_steps: deque[TimedStep] = deque(maxlen=MAX_TIMED_STEPS)
        self._resumed_random_state: dict[str, Any] | None = None
        self._step_start: _StepStart | None = None
        self._chunked_heads = chunked_heads(self.state.model)
        self._requested_save_step = -math.inf
        # A script's loss function may use its own autocast or compiler, which the loop cannot see.
        self._usage = None if self.state.driver.runs_user_code else UsageReporter(self.state, session, events)

    def build_runtime(self, handover: Handover | None, backlog: Backlog | None) -> Runtime:
        """Build a runtime on the current session. All ranks call it."""
        return Runtime(self.state, self.session, self.events, self.stop, handover, backlog, self.fitter)

    def restore(self, backlog: Backlog | None) -> StartPoint:
        """Build the first runtime, and resume from the run folder if it has a snapshot. All ranks call it."""
        self.state.shard_two_ranks = agree_on_two_rank_exchange(self.session, self.state.config)
        self.runtime = self.build_runtime(None, backlog)
        start = self.runtime.restore()
        agree_on_muon_form(self.state.optimizer, self.session, self.events)
        return start

    def begin(self) -> None:
        """Set up what depends on the restored state."""
        state = self.state
        session = self.session
        follow_epoch_length(state, session)
        self._load_batch_skipper()
        self._memory = MemoryAccounting(
            state.model,
            state.optimizer,
            session.device,
            state.config,
            ranks=session.world_size,
            local_model=state.local_model,
        )
        self.budget = make_budget(
            state.config, state.model, session.device, self._memory, self.stop, self.fitter, session.mesh
        )
        self._track_snapshot_memory()
        self._choose_signal_action()

    def complete_restored_step(self, saved: Mapping[str, Any]) -> None:
        """After a resume, finish any work left over from the restored step, and apply pending stop requests."""
        state = self.state
        if state.all_done:  # a stop at the last step has prevented this
            self.runtime.settle()
        reason, step = saved.get(FINISH_KEY) or (None, state.step)
        if reason is not None and step < state.step:  # the other ranks had already heard of it
            state.finish_request = reason
            state.finish_request_step = step
        self.agree_on_finish()
        if reason is not None:
            state.finish_request = reason
            state.finish_request_step = step
        if state.step and state.driver.runs_user_code:
            self._resumed_random_state = random_state()

    def rewind_random_state(self, *, is_final: bool) -> None:
        """Reset the RNG to its restored state, undoing the draws that a resumed script made before its first step."""
        if self._resumed_random_state is not None and self.state.step == self.state.start_step:
            set_random_state(self._resumed_random_state)
        if is_final:
            self._resumed_random_state = None

    def install(self, runtime: Runtime) -> None:
        """Continue on a new runtime."""
        if hasattr(self, "runtime"):  # A worker that joins has none yet.
            runtime.checkpointer.uploads.inherit(self.runtime.checkpointer.uploads)
        self.runtime = runtime
        self.is_leave_due = False
        self.timed_steps.clear()
        self._load_batch_skipper()  # the position may precede a skip
        if self.is_running:
            self._requested_save_step = -math.inf
            self._track_snapshot_memory()
            watch_compression(runtime.sync, self.events, step=self.state.step, resumed=True)
            self.events.world_change()

    def save_due(self) -> None:
        """Take a deferred snapshot on the current runtime."""
        self.runtime.saving.save_due()

    def before_step(self) -> None:
        """Take any deferred snapshot. Raise if the script continues after the run stopped for exceeding its memory."""
        self.runtime.saving.save_due()
        if self.runtime.weights.has_guard:
            self.runtime.weights.reclaim()
            if self.runtime.engine.between_steps:
                self.runtime.weights.before_step()
        if self._usage is not None and self.runtime.engine.between_steps:
            self._usage.before_step()
        if self.state.stopped is not None and self.runtime.engine.between_steps:
            _raise_if_fatal(self._gather_overruns(), self.state.step)

    def after_step(self, step: FinishedStep) -> None:
        """Count and report a finished step, adjust the settings for the next one, and write the journal or snapshot."""
        attempt, verdict, result = step
        state = self.state
        runtime = self.runtime
        events = self.events
        runtime.weights.after_step(any_has_findings=result.control.findings > 0)
        state.step += 1
        follow_epoch_length(state, self.session)
        state.skipped_in_a_row = 0 if result.committed else state.skipped_in_a_row + 1
        if result.committed and not result.is_hidden:
            state.skipped_means_in_a_row = 0
        self._handle_control_requests(attempt, verdict, result)
        metrics = self._collect_step_metrics(attempt, result)
        if self.session.membership is not None:
            busy_s = metrics.seconds - metrics.phases.get("stall", 0.0) - metrics.phases.get("wire", 0.0)
            is_idle = state.balance.is_idle or (state.driver.deals_samples and not result.tokens)
            passes_s = metrics.phases.get("forward", 0.0) + metrics.phases.get("backward", 0.0)
            tokens = 0.0 if is_idle else result.tokens or float(runtime.sync.weight)
            self.timed_steps.append(TimedStep(metrics.seconds, busy_s, tokens, is_idle, passes_s))
        runtime.engine.unreported = None
        if runtime.backlog is not None and not result.is_hidden:  # a hidden step is added when it is applied
            runtime.backlog.add(state.step, result)
        if self._usage is not None:
            is_unusual = attempt.is_retry or state.compute.is_measuring or not result.committed
            self._usage.after_step(is_ordinary=not is_unusual)
        events.step_end(metrics)
        if result.reason is not None:
            events.notify("abort", f"Step {state.step} was aborted: {result.reason}.")
        for text in result.stats.events:
            events.notify("sync", text)
        if self.session.contention.notices:
            events.notify("device", self.session.contention.notices.pop())
        if runtime.host_summary is not None or runtime.speed is not None:
            runtime.record_hosts(metrics, result.control)
        self._adapt_for_next_step(attempt, result, metrics)
        state.is_updating = False
        if runtime.journal is not None:
            runtime.saving.journal_step(state.step, result)
        must_settle = state.all_done if state.stopped is None else state.restarting
        if must_settle:
            runtime.settle()
        if state.stopped is not RestartReason.ROLLBACK:
            if state.skipped_in_a_row or state.skipped_means_in_a_row:
                self._check_skips(result.reason or NOT_FINITE)
            self._snapshot_if_due(result, metrics.seconds)
        events.flush()

    def report_split(self, change: SplitChange | None) -> None:
        """Record and announce new batch shares, if there are any."""
        if change is not None:
            self.rebalanced_step = self.state.step
            self.events.notify("balance", record_split(self.session, change, self.state.step))

    def limit_workers(self, limit: tuple[int, str] | None) -> None:
        """Set how many workers a script's step has work for, and why. Further ones do not join an open run."""
        self.worker_limit = limit

    def drop_host(self, rank: int, reason: str) -> str | None:
        """Make the host of `rank` leave after the next step, as on SIGTERM. All ranks call it with equal arguments.

        Args:
            reason: A lowercase clause for the user, such as "it slows the run by 30%".

        Returns:
            None if the host leaves, and otherwise a lowercase clause that says why it must stay.
        """
        membership = self.session.membership
        agent = active_agent()
        if membership is None or membership.elastic is None:
            return "the hosts of this run are fixed"
        members = membership.roster.members
        leaving = membership.whole_replicas_of(each for each in members if each.host_id == members[rank].host_id)
        if shortage := membership.elastic.shortage([member for member in members if member not in leaving]):
            return f"only {shortage} would remain"
        if self.session.data_per_host:
            return "no other host has its data"
        with contextlib.suppress(OSError):  # without its agent, this worker is about to be dropped anyway
            if agent is not None and agent.state().hub_ip == members[rank].ip:
                return "the other hosts connect through it"
        self.events.notify("balance", f"Dropping {describe_members(leaving, membership.roster)}, because {reason}.")
        if membership.member in leaving:
            self.stop.request("load balancing", leave=True)
        return None

    def is_finished(self) -> bool:
        """Return whether all steps are done or the ranks have agreed to stop."""
        state = self.state
        ends = state.stopped is not None or state.finished_early or state.all_done
        return ends and self.runtime.engine.between_steps

    def agree_on_finish(self) -> None:
        """End training if any rank has called `kit.request_stop`. All ranks call it."""
        if self.runtime.collectives.any(self.state.finish_request is not None):
            self.finish_early()

    def finish_early(self) -> None:
        """End training, now that all ranks know of a `kit.request_stop`."""
        state = self.state
        if not (state.finished_early or state.all_done):
            state.finished_early = True
            self.events.notify("early_stop", state.finish_request or "Stopping at the request of another rank.")

    def report_interrupted(self) -> None:
        """Report a step that was applied before a peer failure interrupted it, using this rank's local metrics."""
        attempt = self.runtime.engine.unreported
        self.runtime.engine.unreported = None
        if attempt is None:
            return
        state = self.state
        state.step = attempt.step
        seconds, phases = state.clock.lap()
        lr = max(self.runtime.engine.lrs, default=0.0)
        metrics = StepMetrics(state.step, attempt.loss, attempt.tokens, lr, attempt.grad_norm, seconds, phases)
        metrics.local_loss = attempt.loss
        metrics.local_tokens = attempt.tokens
        self.events.step_end(metrics)

    def settle(self) -> bool:
        """Merge the replicas after local steps on the current runtime, and return whether the model changed."""
        return self.runtime.settle()

    def merge_new_steps(self) -> None:
        """Merge before an evaluation or a snapshot, if the latest steps taught something new. All ranks call it."""
        if self.runtime.engine.between_steps and self.runtime.weights.has_surged():
            with self.state.clock.excluded():
                self.runtime.settle(is_final=False)

    def drop_partial_step(self) -> None:
        """Discard and report a step whose gradient accumulation is incomplete.

        Raises:
            StepError: If the data ended before the first step of the run was complete.
        """
        state = self.state
        engine = self.runtime.engine
        if engine.between_steps:
            return
        engine.cancel()
        if state.position.ended and state.step == 0:
            raise StepError(
                "Nothing was trained: the data ended before the first step had all its batches.",
                field="step.accumulate",
                found="fewer batches than one step takes",
                expected="at least step.accumulate batches on each rank",
                next_step="Lower step.accumulate, or train for more epochs: `for epoch in kit.epochs(N)`.",
            )
        why = "The data ended" if state.position.ended else "The loop ended"
        self.events.notify("leftover", f"{why} in mid-step; the last micro-batches were not used.")

    def end(self, *, in_script: bool) -> None:
        """Take the last snapshot or roll back, close the runtime, and write the outcome. All ranks call it.

        Args:
            in_script: Whether to print how to resume after a stop. Otherwise the command line does that.

        Raises:
            CheckpointError: If the last snapshot could not be written.
            RunFolderError: If the outcome could not be written.
            StepError, OutOfMemory: If a rank stopped the run because of its memory budget or its device's memory.
        """
        state = self.state
        runtime = self.runtime
        events = self.events
        session = self.runtime.session
        stopped = state.stop_text
        rolls_back = state.stopped is RestartReason.ROLLBACK
        failpoint("end.begin")
        self.drop_partial_step()
        self._merge_at_end()
        if not rolls_back:
            runtime.saving.save_last(state.step)
        self.upload_last(must_succeed=stopped is None or state.all_done)
        overruns = self._gather_overruns()
        with contextlib.suppress(PeerLost):
            runtime.collectives.barrier()  # no rank closes its connections while another still receives
        runtime.close()
        if state.stopped is not None and not state.restarting:
            runtime.weights.leave_shared_weights()
        failpoint("end.saved")
        if rolls_back:
            # This job's records stay those from before the rollback, in case its target never reaches the bucket.
            runtime.checkpointer.uploads.close(has_ended=False)
            runtime.rollback.execute()
        events.flush()
        if state.all_done or state.finished_early:
            if not state.restarting and any(overrun.is_fatal for overrun in overruns.values()):
                # The budget's stop came with the last step, so the run is complete.
                stopped = None
                state.stopped = None
        elif stopped is not None and not rolls_back:
            _raise_if_fatal(overruns, state.step)
        for rank, overrun in overruns.items():
            limit = "its memory" if overrun.limit is None else f"memory.budget ({overrun.limit})"
            events.notify("memory", f"Warning: rank {rank} exceeded {limit} with {overrun.found}.")
        if stopped:
            saved = "the run rolls back" if rolls_back else "the state is saved"
            text = f"Stopped by {stopped} after step {state.step}; {saved}."
            if in_script and not session.run.script.is_file():  # Otherwise the launcher names the command.
                text += f" To resume, {describe_how_to_resume(session.run)}."
            events.event(state.step, "preempted", text, show=in_script)
            if session.disks.is_leader and not state.restarting:
                session.run.stop.unlink(missing_ok=True)
        status = "preempted" if stopped else "done"
        requester = self.stop.requester if stopped else ""
        outcome = Outcome(session.rank, status, script_exit_code(stopped), state.step, stop_requester=requester)
        write_outcomes(runtime, outcome, partial(events.event, state.step, "snapshot"), is_final=not state.restarting)
        runtime.checkpointer.uploads.close(has_ended=not state.restarting)
        failpoint("end.recorded")
        if state.restarting:
            events.end("restarting")
        else:
            events.end("stopped" if stopped else "done")

    def upload_last(self, *, must_succeed: bool) -> None:
        """Wait until the run's bucket has the last snapshot. After a signal, leave enough of the grace period to exit.

        Raises:
            StorageError: On all ranks, if the upload is incomplete and `must_succeed` is set.
        """
        if self.state.restarting:  # The next loop uploads the snapshot from which it starts.
            return

        def time_left_s() -> float:
            return self.stop.signaled_s + UPLOAD_SHARE_OF_GRACE * self.state.config.run.grace_s - time.monotonic()

        notify = partial(self.events.notify, "upload")
        if (error := self.runtime.checkpointer.upload_last(time_left_s, notify)) is None:
            return
        if must_succeed:
            raise error
        notify(f"Warning: {error.problem} {error.found}")

    def _merge_at_end(self) -> None:
        """Merge a finished run's local steps. After a stop, do so if a host may resume without the others' disks."""
        runtime = self.runtime
        has_separate_progress = runtime.sync.local_steps and not self.session.disks.shared
        section = self.state.config.sync
        resumes_exactly = not self.session.is_elastic and (not section.setting.is_auto or bool(section.replay))
        if self.state.stopped is None:
            runtime.settle()
            runtime.report_job_speed()
        elif has_separate_progress and not (resumes_exactly or self.state.restarting):
            runtime.settle()  # The stop has saved already, in case the process is killed meanwhile.
        elif not (self.state.restarting or runtime.saving.is_due):  # Here too, the stop has saved already.
            self.merge_new_steps()

    def mark_step_start(self) -> None:
        """Keep what `save_committed_step` needs, before a recipe's next batch is fetched."""
        state = self.state
        if self.session.world_size == 1 and not state.driver.runs_user_code and self.runtime.engine.between_steps:
            self._step_start = _StepStart(state.step, state.position.state_dict(), generator_states())

    def is_intact_after(self, error: BaseException) -> bool:
        """Return whether the last committed step is still in memory, and is a good state to resume from."""
        state = self.state
        if not isinstance(error, Exception) or self.is_closed or not state.step:
            return False
        if isinstance(error, StepError | CheckpointError) and not isinstance(error, PeerLost):
            return False  # The state or the disk is what has failed.
        if state.is_updating or state.restarting or state.skipped_in_a_row:
            return False
        if state.driver.has_own_loop:
            # The script's loop body may have updated only some of its objects.
            return self.session.is_elastic and not (state.kept.holds_tensors() or any(state.kept.plain().values()))
        return True

    def save_committed_step(self) -> None:
        """Discard the step in progress and take a snapshot, if this is the only worker and has unsaved steps."""
        state = self.state
        runtime = self.runtime
        is_saved = runtime.journal is not None or state.step <= max(state.start_step, runtime.checkpointer.saved_step)
        if self.session.world_size > 1 or is_saved:
            return
        runtime.engine.cancel()
        if self._step_start is not None and self._step_start.step == state.step:
            state.position.move_to(self._step_start.position)
            set_generator_states(self._step_start.generators)
        runtime.saving.save(state.step, wait=True)
        self.events.notify("snapshot", f"Step {state.step} is saved, because the error has left it intact.")
        self.upload_last(must_succeed=False)

    def end_after_error(self, error: BaseException) -> None:
        """Write the outcome and end the callbacks, without collectives and without a snapshot."""
        state = self.state
        events = self.events
        session = self.runtime.session
        membership = session.membership
        if self.is_spare or (membership is not None and membership.lost_siblings):
            events.end("stopped")  # This worker has no rank any more, and its launcher reports the end of the run.
            session.fail()
            return
        error = self._memory.explain_error(error)
        write_failure(session.run, session.rank, state.step, error)
        LOG.error("the loop failed after step %d", state.step, exc_info=error)
        self.runtime.abort()
        self.runtime.checkpointer.uploads.close(has_ended=True)
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(events.end, "failed")
                stack.callback(session.fail)  # before slow callbacks, so that the other ranks stop waiting
                events.flush()
                events.event(state.step, "error", str(error) or type(error).__name__, show=False)
        except Exception:  # it must not hide the first error
            LOG.exception("a callback failed while the loop was ending")

    def release(self) -> None:
        """Undo the changes to the model's modules and to the garbage collector."""
        self.is_closed = True
        unfreeze_gc()
        if self.budget is not None:
            self.budget.close()
        if self.fitter is not None:
            self.fitter.close()
        self.state.compute.close()

    def _choose_signal_action(self) -> None:
        """Set whether a signal stops the run or only this host (`membership.on_signal`), and tell the launcher."""
        action = self.state.config.membership.on_signal
        membership = self.session.membership
        if membership is not None and membership.elastic is not None:
            self.stop.leaves_on_signal = action == "leave" or (action == "auto" and active_agent() is not None)
            membership.elastic.report(LEAVES, self.stop.leaves_on_signal)
        elif action == "leave":
            text = "membership.on_signal = 'leave' has no effect, because the workers of this run are fixed."
            self.events.defer("compatibility", f"{text} A signal stops all of them.")

    def _load_batch_skipper(self) -> None:
        spans = read_skips(self.runtime.session.run)
        accumulate = self.state.config.step.accumulate
        self.skipper = BatchSkipper(spans, accumulate=accumulate, notify=self.events.notify)

    def _track_snapshot_memory(self) -> None:
        if self.budget is not None:
            self.runtime.saving.watch = partial(self.budget.phase, SNAPSHOT)

    def _handle_control_requests(self, attempt: Attempt, verdict: Verdict, result: StepResult) -> None:
        state = self.state
        control = result.control
        # Only `kit.batches` lets a host leave. The run stops instead if the script bypasses it, or if all ranks ask.
        was_bypassed = self.is_leave_due and not state.in_loop_body
        stops = control.stop or (control.leave and (was_bypassed or control.leave == self.session.world_size))
        if isinstance(verdict, Rollback):
            state.stopped = RestartReason.ROLLBACK  # a pending signal applies to the restarted loop
        elif stops:
            state.stopped = self.stop.requested or OTHER_RANK
        elif control.finish:
            self.finish_early()
        state.admitting = control.admit > 0
        self.is_leave_due = control.leave > 0
        # Local steps receive the sums late, so a request that was just served arrives again.
        is_served = attempt.is_local and state.step - self._requested_save_step <= self.runtime.lag
        if control.save and not is_served:
            self._requested_save_step = state.step
            state.save_request = False

    def _collect_step_metrics(self, attempt: Attempt, result: StepResult) -> StepMetrics:
        """End the step's timing and collect its metrics."""
        state = self.state
        session = self.runtime.session
        stats = result.stats
        if state.step == state.start_step + STEPS_BEFORE_GC_FREEZE:
            with state.clock.excluded():
                collect_garbage(freeze=not session.is_elastic)  # a frozen runtime could not be freed after a change
        loss = result.loss
        tokens = result.tokens
        if session.control_group is not None:
            control = result.control
            if attempt.is_local and (not control.weight or state.all_done or self._prints_current_loss(result)):
                control = self.runtime.engine.wait_for_control()
            if control.weight:
                loss = control.weighted_loss / control.weight
            tokens = int(control.tokens)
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
            stage_bytes=stats.stage_bytes,
            computed_tokens=stats.computed_tokens,
            real_tokens=stats.real_tokens,
            local_loss=result.loss,
            local_tokens=result.tokens if session.counts_samples else 0,
            skip_reason=result.reason,
            flops=None if state.flops is None or math.isnan(attempt.flops) else attempt.flops,
            peak_gpu_bytes=self._update_peak_gpu_bytes() if session.device.type == "cuda" else 0,
        )

    def _update_peak_gpu_bytes(self) -> int:
        """Return the highest peak so far. Fitting micro-batches into memory resets the allocator's own."""
        state = self.state
        state.peak_gpu_bytes = max(state.peak_gpu_bytes, peak_allocated_bytes(self.runtime.session.device))
        return state.peak_gpu_bytes

    def _prints_current_loss(self, result: StepResult) -> bool:
        """Return whether a local or hidden step waits for its mean loss, instead of reporting the previous step's."""
        config = self.state.config
        if self.state.driver.shows_progress or not config.run.log_every or self.state.step % config.run.log_every:
            return False
        if result.is_hidden:
            return True
        local_steps = config.sync.setting.local_steps
        if local_steps is None:
            return False  # "auto" has chosen local steps because waiting is expensive.
        every = local_steps.every
        is_streamed = self.runtime.lag > 1 or (every.lag > 0 and every.fragments >= every.steps)
        return not is_streamed

    def _adapt_for_next_step(self, attempt: Attempt, result: StepResult, metrics: StepMetrics) -> None:
        """Adjust batch shares, learning rate, number formats and activation checkpointing for the next step."""
        state = self.state
        if state.balance.adapts:
            hidden = self.runtime.sync.hidden if result.is_hidden else None
            if hidden is not None and hidden.prefix.steps == 1:
                state.balance.record_hidden_exchange(result.stats.intervals)
            phases = {**metrics.phases, BUBBLE: state.clock.bubble_s}
            change = state.balance.record_step(state.step, phases, result.control.speeds, left=state.steps_left)
            self.report_split(change)
            slow = state.balance.straggler
            if slow is not None and not state.all_done:
                name = state.balance.name(slow.rank)
                if text := handle_straggler(self.session, state.config, slow, name, self.drop_host):
                    self.events.notify("balance", text)
            if state.balance.wants_restart and state.stopped is None and not state.finished_early:
                state.stopped = RestartReason.REPARTITION
        if isinstance(state.rate, PlateauSchedule):
            state.rate.after_step(result.loss, in_epoch=state.position.in_epochs)
        # After a retry, the sampled operands include those of the attempt that overflowed.
        format_changes = state.compute.after_step(result.loss, committed=result.committed and not attempt.is_retry)
        if format_changes:
            report_formats(format_changes, state.compute, self.events, state.step)
            if self._usage is not None:
                self._usage.update_precision()
        for head in self._chunked_heads:
            if (notice := head.take_notice()) is not None:
                self.events.notify("memory", notice)
        notice = None if self.budget is None else self.budget.after_step()
        if notice is not None:
            self.events.notify("memory", notice)

    def _check_skips(self, reason: str) -> None:
        """Raise StepError after `step.max_aborts` consecutive skipped updates, the last of them for `reason`."""
        state = self.state
        skipped = max(state.skipped_in_a_row, state.skipped_means_in_a_row)
        if skipped < state.config.step.max_aborts:
            return
        fp32_untried = state.compute.uses_low_precision and not can_retry_in_fp32(state)
        fp32_advice = ", or set precision.compute = 'fp32'" if fp32_untried else ""
        advice = {
            NOT_FINITE: f"Lower optimizer.lr, or lengthen the warm-up{fp32_advice}.",
            OUT_OF_MEMORY: "Use smaller micro-batches or shorter samples.",
            WRONG_DENOMINATOR: "Raise step.max_aborts, because each rank corrects its count after one such step.",
        }
        reason = next(filter(reason.startswith, advice), reason)  # A local step appends that only this rank skipped.
        cause = " because the gradient was not finite" if reason == NOT_FINITE else f". The last reason: {reason}"
        raise StepError(
            f"{skipped} steps in a row were aborted{cause}.",
            field="step.max_aborts",
            found=f"{skipped} aborted steps",
            expected=f"fewer than {state.config.step.max_aborts}",
            next_step=advice.get(reason, "Raise step.max_aborts, or set step.spikes = 'keep' to train on such steps."),
        )

    def _snapshot_if_due(self, result: StepResult, step_s: float) -> None:
        """Take a snapshot if one is due. If it fails before a pipeline is repartitioned, keep the current partition."""
        state = self.state
        # The messages in flight arrive during an evaluation, whose result may need a snapshot anyway.
        every = state.config.eval.every if isinstance(state.config, Recipe) else 0
        follows_evaluation = every > 0 and state.step % every == 0 and self.runtime.lag > 1
        try:
            self.runtime.saving.snapshot_if_due(
                state.step,
                result,
                step_s,
                stopped=state.stopped is not None,
                requested=self._requested_save_step == state.step,
                deferred=follows_evaluation,
                merge=self.merge_new_steps,
            )
        except NotWritten as error:
            if not state.restarting:
                raise
            state.stopped = None
            state.balance.restart_s = None
            self.events.notify("balance", f"{error.problem} The pipeline keeps its current partition.")

    def _gather_overruns(self) -> dict[int, Overrun]:
        """Gather the memory overruns by rank. All ranks must call this, even those without a budget."""
        runtime = self.runtime
        own = None if self.budget is None else self.budget.finish()
        if self.fitter is not None and self.fitter.has_stopped_run:
            peak = peak_bytes(self.session.device)
            tokens = self.fitter.failed_length
            sample = f"a sample of {tokens:,} tokens, " if self.state.data and self.state.data.seq_len else ""
            found = sample + self._memory.format_breakdown(peak)
            own = Overrun(found, None, self._memory.advice(peak, tokens=tokens), is_fatal=True)
        with contextlib.suppress(PeerLost):
            if runtime.collectives.any(own is not None):
                gathered: list[Any] = runtime.collectives.gather(list(own or ()), doing="checking the memory budget")
                return {rank: Overrun(*fields) for rank, fields in enumerate(gathered) if fields}
        return {} if own is None else {runtime.session.rank: own}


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


def _raise_if_fatal(overruns: dict[int, Overrun], step: int) -> None:
    """Raise the error of the first rank that cannot stay within its memory."""
    for rank, overrun in overruns.items():
        if overrun.is_fatal:
            raise overrun.error(rank, step)
