"""One optimizer step, for recipes and scripts alike. `StepEngine.run` reads from top to bottom:

1. Plan. A `GradientSource` decides what this rank computes.
2. Accumulate. The source runs forward and backward on each micro-batch (`accumulation.py`).
3. Exchange. The ranks average their gradients, while the control all-reduce (`trainer/state/control.py`) is in flight.
   This overlaps with the last backward pass, unless a Trainer script's own code takes part in that.
4. Guard. The guards (`guards.py`) reach one verdict for all ranks: commit, skip, retry or rollback.
5. Commit. The optimizer steps (`trainer/state/update.py`), or the state from before the step is restored.

Local and hidden steps exchange nothing in backward. `step_kinds.py` has what differs for them.

On a GPU, the training thread waits once per step, for the gradient norm. Everything else that the host needs is copied
ahead of the norm (`StepReadback`) or counted before the batch leaves the host (`denominators.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from trainingkit.cluster.deadline import Deadline
from trainingkit.core.failpoints import failpoint
from trainingkit.device import is_gpu
from trainingkit.precision.int8 import int8_matmuls
from trainingkit.sync.contract import NULL_CONTEXT, Sync
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.journal import JournalRecorder
from trainingkit.trainer.checkpoint.optimizer_settings import get_hyperparameters, start_probe
from trainingkit.trainer.loop.accumulation import Accumulator, GradientSource
from trainingkit.trainer.loop.faults import FaultGuard
from trainingkit.trainer.loop.guards import COMMIT, NeighborGuard, Retry, StepGuard, Verdict
from trainingkit.trainer.loop.late_update import LateUpdate
from trainingkit.trainer.loop.loss_source import LossSource
from trainingkit.trainer.loop.step_kinds import HiddenStep, LocalStep, SynchronousStep
from trainingkit.trainer.loss import detached_loss_error, mean_loss
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.control import (
    Collectives,
    Control,
    ControlChannel,
    StepReadback,
    StopRequest,
)
from trainingkit.trainer.state.guard_driver import GuardDriver
from trainingkit.trainer.state.statistics import StepStatistics
from trainingkit.trainer.state.step_result import Attempt, StepResult
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.state.update import clear_gradients


class FinishedStep(NamedTuple):
    """A training step's last attempt, the verdict on it (such as commit or skip), and the result of the step."""

    attempt: Attempt
    verdict: Verdict
    result: StepResult


class StepEngine:
    """Obtains a gradient from a source, then applies or discards it.

    Args:
        faults: The last guard of a run on several hosts, which needs each rank's own gradient norm.
        stop, checkpointer, weights: Their requests to stop, to save and to agree are sent with the control all-reduce.
        journal, backlog: They collect the step's messages, and need checksums of the state before the update.
        late_update: Applies the mean gradients of hidden steps.
        fitter: Fits the micro-batches into memory. It is None for a script and with model parallelism.
        notify: Receives notices for the user.
        deadline: The control all-reduce of a streamed step does not wait for a host that misses it.

    Attributes:
        loss_source: The source for loss functions.
        unreported: The attempt whose update has been applied, until the caller has reported its step.
        lrs: The parameter groups' learning rates in the latest step, from before the schedule advanced.
    """

    def __init__(
        self,
        state: TrainState,
        session: Session,
        sync: Sync,
        buffers: ModelBuffers,
        collectives: Collectives,
        *,
        statistics: StepStatistics,
        guards: Sequence[StepGuard],
        faults: FaultGuard | None,
        stop: StopRequest,
        checkpointer: Checkpointer,
        weights: GuardDriver,
        journal: JournalRecorder | None,
        backlog: Backlog | None,
        late_update: LateUpdate,
        fitter: MemoryFitter | None,
        notify: Callable[[str], object],
        solo_speeds: Callable[[], list[float]],
        deadline: Deadline | None = None,
    ) -> None:
        self.unreported: Attempt | None = None
        self.lrs: list[float] = []
        self._synchronous = SynchronousStep(state, sync, buffers)
        self._local = LocalStep(state, sync, buffers)
        self._hidden = None if sync.hidden is None else HiddenStep(state, sync, buffers, late_update)
        self._fitter = fitter
        self._faults = faults
        self._state = state
        self._session = session
        self._is_elastic = session.is_elastic
        self._sync = sync
        self._buffers = buffers
        self._statistics = statistics
        self._collectives = collectives
        self._guards = guards if faults is None else [*guards, faults]
        if sync.has_neighbors:
            self._guards = [*self._guards, NeighborGuard(sync)]
        self._stop = stop
        self._checkpointer = checkpointer
        self._weights = weights
        self._journal = journal
        self._backlog = backlog
        self._backlog_has_gradients = backlog is not None and backlog.listen(sync, state, session.world_size)
        self._int8_matmuls = int8_matmuls(state.model)
        # The hyperparameters before the update, and a function that returns the optimizer's checksums (none so far).
        self._probed = (), dict[str, int]
        self._clock = state.clock
        self._channel = ControlChannel(
            session.control_group,
            speeds=state.balance.width,
            loss_group=session.loss_group,
            solo_speeds=solo_speeds,
            deadline=deadline,
        )
        self._control = self._channel.wait()
        self._reduces_loss = not self._channel.single_process or state.spikes is not None
        self._on_gpu = is_gpu(session.device)
        self._votes_on_update = session.is_elastic and session.mesh is not None
        self._weight_at_start = 0.0
        self._update_began: Any = None
        self._accumulator = Accumulator(
            state,
            session,
            sync,
            buffers,
            collectives,
            statistics=statistics,
            start_control=self._start_control_all_reduce,
            measures_own_norm=faults is not None and faults.has_other_hosts,
        )
        self.loss_source = LossSource(
            state,
            session,
            sync,
            self._accumulator,
            fitter=fitter,
            reduces_loss=self._reduces_loss,
            is_audited=faults is not None and faults.repeats_samples,
            notify=notify,
        )

    def run(self, source: GradientSource[Any]) -> FinishedStep | None:
        """Compute and commit a step. Return None if it needs more micro-batches, or needs its samples again.

        Raises:
            StepError: If forward returned no loss, or the loss has no gradient.
            PeerLost: If another rank has failed.
        """
        retry: Retry | None = None
        while True:
            timing = self._session.timed_step() if self._is_elastic else NULL_CONTEXT
            with NULL_CONTEXT if retry is None else retry.context(), timing:
                if retry is not None and retry.is_alone:
                    self._accumulator.begin_step(self._local, is_retry=True)
                elif self.between_steps:
                    self._begin_step(is_retry=retry is not None and retry.is_final)
                source.plan(self._accumulator)
                if not self._accumulator.run(source):
                    return None
                self._accumulator.exchange()
                failpoint("step.exchanged", self._state.step)
                attempt = self.weight_and_clip()
                is_valid = source.confirm(attempt.grad_norm)
                verdict = self._ask_guards(attempt) if is_valid else Retry("its plan was not valid")
                if isinstance(verdict, Retry) and verdict.is_alone:  # The other ranks see a single, longer step.
                    retry = verdict
                    self._accumulator.discard()
                    self.loss_source.resubmit(retry.micro_batches)
                    continue
                result = self._commit_or_abort(attempt, verdict.reason)
            if not isinstance(verdict, Retry):
                break
            retry = verdict
            if not self._prepare_retry(retry):
                return None
        for guard in self._guards:
            guard.after_step(attempt, verdict)
        return FinishedStep(attempt, verdict, result)

    def weight_and_clip(self) -> Attempt:
        """Turn the gradients that backward has exchanged into the clipped, unscaled mean over all samples.

        Raises:
            PeerLost: If a rank has failed, so that the gradients are incomplete.
        """
        state = self._state
        totals = self._accumulator.totals
        scale = state.scaler.get_scale() if state.scaler is not None else 1.0
        own_norm = self._accumulator.start_reading_norm(scale)
        if self._accumulator.weighting.weights_ranks:
            with self._clock.phase("stall"):
                total = self._channel.wait(with_loss=False).weight
            self._accumulator.weighting.set_total(total)
        self._update_began = self._accumulator.kind.end_backward()
        if (self._journal is not None or self._backlog_has_gradients) and not self._accumulator.kind.is_hidden:
            self._record_optimizer_state()
        readback = StepReadback(totals.losses, totals.denominators, totals.tokens) if self._on_gpu else None
        norm = state.clipper.clip(self._sync, scale)
        if readback is None:
            loss = mean_loss(totals.losses, totals.denominators)
        else:
            loss, totals.tokens = readback.wait()
        if self._statistics.is_active and not self._accumulator.kind.is_local:
            self._sum_statistics()
        self._session.check_peers(exchanged=not self._accumulator.has_own_gradient)
        # In a local step, `NeighborGuard` asks the ranks that NCCL connects.
        if self._is_elastic and not self._accumulator.kind.is_local:
            self._session.vote_on_collectives()
        attempt = Attempt(
            step=state.step + 1,
            loss=loss,
            grad_norm=norm,
            is_local=self._accumulator.kind.is_local,
            is_retry=self._accumulator.is_retry,
            out_of_memory=self.loss_source.out_of_memory.caught,
            micro_batches=totals.inputs,
            tokens=int(totals.tokens),
            mispredicted=self._on_gpu and not self.loss_source.predictor.verify(),
            own_norm=norm if own_norm is None else float(own_norm.wait()),
            denominators=totals.denominators,
            in_fp16=totals.in_fp16,
            flops=totals.flops,
        )
        if state.spikes is not None and math.isfinite(norm) and not self._accumulator.kind.is_local:
            control = self.wait_for_control()
            if control.weight and not self.loss_source.has_loss_in_backward:
                attempt.global_loss = control.weighted_loss / control.weight
        return attempt

    def _sum_statistics(self) -> None:
        began = self._clock.mark()
        self._clock.add(("update",), self._update_began, began)  # Clipping has been part of the update.
        with self._clock.phase("stall"):
            self._statistics.sum_step()
        self._update_began = self._clock.mark()

    def _ask_guards(self, attempt: Attempt) -> Verdict:
        verdict: Verdict = COMMIT
        for guard in self._guards:
            verdict = guard.check(attempt, verdict)
        return verdict

    def _commit_or_abort(self, attempt: Attempt, skip_reason: str | None) -> StepResult:
        """Apply the update or, given a `skip_reason`, restore the buffers and the error-feedback residuals.

        Raises:
            StepError: If no rank's loss has a gradient.
        """
        state = self._state
        clock = self._clock
        self.lrs = [float(group["lr"]) for group in state.optimizer.param_groups]
        groups, read_probe = self._probed
        is_skipped = skip_reason is not None
        if self._votes_on_update:
            is_final = self._update_together(is_skipped=is_skipped)
        else:
            state.is_updating = not is_skipped
            is_final = self._accumulator.kind.update(is_skipped=is_skipped)
        if is_final:
            self.unreported = attempt
            failpoint("step.applied", state.step)
        stats = self._sync.commit() if skip_reason is None else self._accumulator.kind.abort()
        clock.add(("update",), self._update_began, clock.mark())
        if stats.waited_s:
            clock.move("update", "stall", stats.waited_s)
        for phase, seconds in stats.exposed.items():
            clock.move("stall", phase, seconds)
        if self._statistics.is_active:
            self._end_statistics(is_committed=not is_skipped)
        self._accumulator.reset_totals()
        if skip_reason is not None:
            skip_reason = self._end_skipped_step(skip_reason, is_alone=stats.alone)
        if not (self._accumulator.kind.is_local and self.next_is_local):
            earlier_suspects = self._control.suspect if self._accumulator.kind.is_local else 0.0
            self._control = self._take_control()
            if earlier_suspects:
                self._control = self._control._replace(suspect=earlier_suspects + self._control.suspect)
            if not self._control.has_gradient:
                raise detached_loss_error("every rank")
        elif self._accumulator.kind.is_hidden and self._control.weight and not self._control.has_gradient:
            raise detached_loss_error("every rank")
        if self._faults is not None and self._control.suspect:
            self._faults.watch()
        return StepResult(
            loss=attempt.loss,
            tokens=attempt.tokens,
            grad_norm=attempt.grad_norm,
            committed=skip_reason is None,
            reason=skip_reason,
            stats=stats,
            lrs=self.lrs,
            groups=groups,
            probe=read_probe(),
            control=self._control,
            factors=state.clipper.factors,
            is_hidden=self._accumulator.kind.is_hidden,
        )

    def _end_skipped_step(self, reason: str, *, is_alone: bool) -> str:
        """Release the backup of the buffers, and return the reason as the user is told it."""
        self._buffers.discard_backup()
        return f"{reason} on this rank; the others continue" if is_alone else reason

    def _end_statistics(self, *, is_committed: bool) -> None:
        if not self._accumulator.kind.is_local:
            self._statistics.end_step(is_committed=is_committed, lag=None)
            return
        with self._clock.phase("stall"):
            self._statistics.end_step(is_committed=is_committed, lag=self._sync.message_lag)

    def _update_together(self, *, is_skipped: bool) -> bool:
        """Update after the ranks of this split replica have voted. Until then, the state is still intact."""
        with self._session.updating_together():
            self._state.is_updating = not is_skipped
            return self._accumulator.kind.update(is_skipped=is_skipped)

    def _prepare_retry(self, retry: Retry) -> bool:
        """Prepare to compute a discarded step again. Return False if the caller has to deliver its samples first."""
        if self._journal is not None:
            self._journal.discard_step()
        if self._backlog is not None:
            self._backlog.discard_step()
        if not retry.micro_batches:
            self._state.position.rewind(self.loss_source.loader_batches)
            self._clock.restart()
            return False
        if not retry.is_final:  # the repetition must be rounded like a first attempt
            self.restore_previous_weight(self._weight_at_start)
        self.loss_source.resubmit(retry.micro_batches)
        return True

    @property
    def next_is_local(self) -> bool:
        """Whether the next step has no gradient exchange during backward. All ranks must read this together."""
        return self._sync.local_steps or (self._hidden is not None and self._hidden.is_next)

    @property
    def between_steps(self) -> bool:
        """Whether no gradient accumulation is in progress."""
        return not self._accumulator.totals.losses

    @property
    def previous_weight(self) -> float:
        """The per-rank loss weight of the previous step, which affects how the next gradient is rounded."""
        return self._accumulator.weighting.previous_total

    def restore_previous_weight(self, weight: float) -> None:
        """Resume with a saved `previous_weight`, which must be the same on all ranks."""
        self._accumulator.weighting.previous_total = weight

    def cancel(self) -> None:
        """Discard a partly accumulated step, restoring everything except the RNG state."""
        self._accumulator.discard()
        self._buffers.discard_backup()

    def wait_for_control(self) -> Control:
        """Return the sums of the latest control all-reduce, timing the wait as a stall."""
        if self._channel.single_process:
            return self._channel.wait()
        with self._clock.phase("stall"):
            self._statistics.wait()  # These sums use the same group.
            return self._channel.wait()

    def close(self) -> None:
        """Remove the gradient hooks and end the helper thread."""
        self._channel.close()
        self._accumulator.close()

    def _begin_step(self, *, is_retry: bool) -> None:
        failpoint("step.begin", self._state.step)
        self._weight_at_start = self._accumulator.weighting.previous_total
        clear_gradients(self._state.optimizer)
        if self._int8_matmuls:
            with self._clock.phase("update"):  # Like the optimizer's step, it would also delay one host alone.
                for matmul in self._int8_matmuls:
                    matmul.begin_step(self._state.step)
        if self._fitter is not None:
            self._fitter.begin_step()
        if self._faults is not None:
            self._faults.begin_step()
        self._buffers.back_up()
        previous = self._accumulator.kind
        hidden = self._hidden if self._hidden is not None and self._hidden.is_next else None
        # In a hidden step, the broadcast would queue behind the messages in flight.
        may_align = hidden is None and not self._channel.single_process
        if may_align and self._buffers.must_align(is_local=self._sync.local_steps):
            with self._clock.phase("stall"):
                self._buffers.align()
        if previous.is_hidden:  # if this step is not hidden too, `begin` waits for the exchange in flight
            with self._clock.phase("stall"):
                self._sync.begin()
        else:
            self._sync.begin()
        if hidden is not None:
            kind = hidden
        elif self._sync.local_steps:
            kind = self._local
        else:
            kind = self._synchronous
        self._accumulator.begin_step(kind, is_retry=is_retry)
        if previous.is_local and not self._accumulator.kind.is_local:
            self._state.history.broadcast(self._collectives)

    def _start_control_all_reduce(self, losses: list[torch.Tensor]) -> None:
        """Start the asynchronous all-reduce of the loss and the control flags, such as requests to stop or save."""
        state = self._state
        totals = self._accumulator.totals
        lag = 1
        if self._accumulator.kind.is_local:
            if self._accumulator.is_retry:  # Only this rank repeats the step, and it has sent its values already.
                return
            lag = self._sync.message_lag
            self._control = self._take_control(lag)
        weight = self._accumulator.weighting.total
        loss = 0.0
        readback = None
        tokens = totals.tokens if self._session.counts_samples else 0
        if self._on_gpu:
            readback = StepReadback(losses, totals.denominators, tokens)
            tokens = 0  # The readback adds them.
        elif self._reduces_loss and weight:
            loss = mean_loss(losses, totals.denominators)
        values = Control(
            stop=self._stop.poll() and not self._stop.leaves,
            leave=self._stop.leaves,
            finish=state.finish_request is not None,
            save=state.save_request,
            snapshot_due=self._checkpointer.requests_snapshot(),
            defer_snapshot=state.kept.holds_tensors(),
            admit=self._backlog is not None and self._session.has_joiner(),
            suspect=self._faults is not None and self._faults.take_flag(),
            findings=self._weights.has_guard and self._weights.has_findings,
            has_gradient=totals.has_gradient,
            weight=weight,
            weighted_loss=loss * weight,
            tokens=int(tokens),
            speeds=state.balance.control_values(),
        )
        self._channel.start(values, readback, lag=lag)

    def _take_control(self, lag: int = 1) -> Control:
        """Return the sums on which a step acts, without a request that a snapshot has served since."""
        if self._channel.single_process:
            control = self._channel.take(lag)
        else:
            with self._clock.phase("stall"):
                control = self._channel.take(lag)
        is_served = lag > 1 and self._state.step - lag < self._checkpointer.saved_step
        return control._replace(snapshot_due=0.0) if is_served else control

    def _record_optimizer_state(self) -> None:
        """Record the optimizer's hyperparameters and start checksumming its state, so that a replay can verify both."""
        optimizer = self._state.optimizer
        needs_checksums = any(each is not None and each.probes for each in (self._backlog, self._journal))
        groups = get_hyperparameters(optimizer)
        read_probe = start_probe(optimizer) if needs_checksums else dict
        self._probed = groups, read_probe
