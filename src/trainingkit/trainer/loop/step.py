"""One optimizer step, from a micro-batch to the update. `Kit.step` calls `StepEngine.run`, which reads top to bottom:

1. `_run_micro_batch` runs forward and backward. No call here starts the gradient exchange: DDP's communication hook
   does, inside the step's last backward, while the control all-reduce (`trainer/state/control.py`) is in flight.
2. `weight_and_clip` turns the exchanged gradients into the mean over all samples, and clips them.
3. The guards (`guards.py`) turn the reduced values into one verdict for all ranks: commit, skip, retry or rollback.
4. `_commit_or_abort` steps the optimizer (`trainer/state/update.py`), or restores the state from before the step.

Local and hidden steps exchange nothing in backward. `step_kinds.py` has what differs for them.

If a pass runs out of memory before the exchange has begun, this rank repeats its micro-batches alone, with less memory
(`trainer/memory/fitting.py`).

On a GPU, the training thread waits once per step, for the gradient norm. Everything else that the host needs is copied
ahead of the norm (`StepReadback`) or counted before the batch leaves the host (`denominators.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from trainingkit.cluster.default_device import script_default_device
from trainingkit.data.batch import RankBatch
from trainingkit.device import HostCopy, is_gpu, keep_host_values
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.models.packing import is_token_batch
from trainingkit.precision.int8 import int8_matmuls
from trainingkit.sync.contract import NULL_CONTEXT, Sync
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.gradients.step_ddp import StepDDP, backward
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.trainer.batch import batch_bytes, count_tokens_on_device, to_device
from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.journal import JournalRecorder
from trainingkit.trainer.checkpoint.optimizer_settings import get_hyperparameters, start_probe
from trainingkit.trainer.loop.denominators import DenominatorPredictor
from trainingkit.trainer.loop.faults import FaultGuard, GradientNorm
from trainingkit.trainer.loop.guards import COMMIT, OutOfMemoryCatcher, Retry, StepGuard, Verdict, poison_gradients
from trainingkit.trainer.loop.late_update import LateUpdate
from trainingkit.trainer.loop.step_kinds import HiddenStep, LocalStep, SynchronousStep
from trainingkit.trainer.loss import LossFn, StepWeights, detached_loss_error, find_loss, loss_weight, mean_loss
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.control import Collectives, Control, ControlChannel, StepReadback, StopRequest
from trainingkit.trainer.state.phases import GradientClock
from trainingkit.trainer.state.step_result import Attempt, MicroBatch, StepResult
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.state.update import clear_gradients

MAX_RETRY_BYTES = 256 << 20
"""The limit on the micro-batches kept for a retry, not counting the last one, which the loop holds anyway."""


class FinishedStep(NamedTuple):
    """A training step's last attempt, the verdict on it (such as commit or skip), and the result of the step."""

    attempt: Attempt
    verdict: Verdict
    result: StepResult


@dataclass
class _Accumulation:
    """The micro-batches that the current step has run. The denominator of each mean loss is its weight in the step."""

    losses: list[torch.Tensor] = field(default_factory=list)
    denominators: list[float] = field(default_factory=list)
    tokens: int | torch.Tensor = 0
    has_gradient: bool = False
    inputs: list[MicroBatch] = field(default_factory=list)
    input_bytes: int = 0

    def keep_for_retry(self, micro_batch: MicroBatch) -> None:
        """Add a micro-batch to `inputs`, or drop them all once they exceed `MAX_RETRY_BYTES`."""
        if self.input_bytes > MAX_RETRY_BYTES:
            self.inputs.clear()
            return
        self.inputs.append(micro_batch)
        self.input_bytes += batch_bytes(micro_batch.batch)


class _LocalRetry(Exception):
    """Signals that a pass ran out of memory before any of the step's gradients were sent."""


class StepEngine:
    """Accumulates `step.accumulate` micro-batches, or those of a `RankBatch`, then applies or discards their gradient.

    Args:
        faults: The last guard of a run on several hosts, which needs each rank's own gradient norm.
        stop, checkpointer: Their requests to stop and to save are sent with the control all-reduce.
        journal, backlog: They collect the step's messages, and need checksums of the state before the update.
        late_update: Applies the mean gradients of hidden steps.
        fitter: Fits the micro-batches into memory. It is None for a script and with model parallelism.
        notify: Receives notices for the user.

    Attributes:
        keeps_inputs: Whether micro-batches are kept for a retry.
        unreported: The attempt whose update has been applied, until the caller has reported its step.
    """

    def __init__(
        self,
        state: TrainState,
        session: Session,
        sync: Sync,
        buffers: ModelBuffers,
        collectives: Collectives,
        *,
        guards: Sequence[StepGuard],
        faults: FaultGuard | None,
        stop: StopRequest,
        checkpointer: Checkpointer,
        journal: JournalRecorder | None,
        backlog: Backlog | None,
        late_update: LateUpdate,
        fitter: MemoryFitter | None,
        notify: Callable[[str], object],
    ) -> None:
        self._kind = self._synchronous = SynchronousStep(state, sync, buffers)
        self._local = LocalStep(state, sync, buffers)
        self._hidden = None if sync.hidden is None else HiddenStep(state, sync, buffers, late_update)
        self._fitter = fitter
        self.unreported: Attempt | None = None
        # A retry may run out of memory, which one shard or stage of a model cannot survive alone.
        self.keeps_inputs = (state.compute.uses_low_precision or is_gpu(session.device)) and state.parallel is None
        self.keeps_inputs = self.keeps_inputs or (faults is not None and faults.repeats_samples)
        self._faults = faults
        self._own_norm = GradientNorm() if faults is not None and faults.has_other_hosts else None
        self._loss_in_backward = state.parallel is not None and state.parallel.stages is not None
        self._state = state
        self._session = session
        self._sync = sync
        self._buffers = buffers
        self._collectives = collectives
        self._guards = guards if faults is None else [*guards, faults]
        self._stop = stop
        self._checkpointer = checkpointer
        self._journal = journal
        self._backlog = backlog
        self._backlog_probes = backlog is not None and backlog.listen(sync, state, session.world_size)
        self._chunked_heads = chunked_heads(state.model)
        self._int8_matmuls = int8_matmuls(state.model)
        self._probed = (), dict[str, int]
        self._clock = state.clock
        self._accumulate = state.config.step.accumulate  # micro-batches in the current step
        self._loader_batches = self._accumulate  # batches that the current step takes from the loader
        self._channel = ControlChannel(session.control_group, speeds=state.balance.width, loss_group=session.loss_group)
        self._control = self._channel.wait()
        self._reduces_loss = not self._channel.single_process or state.spikes is not None
        self._infers_weights = self._reduces_loss or self._accumulate > 1
        self._on_gpu = is_gpu(session.device)
        self._has_peers = session.world_size > 1
        self._predictor = DenominatorPredictor(notify)
        self._in_backward = self._is_last_micro_batch = False
        on_gradient = self._on_gradient if session.is_elastic or self._own_norm is not None else None
        self._gradient_clock = GradientClock(state.model, state.clock, on_gradient) if sync.ranks > 1 else None
        self._out_of_memory = OutOfMemoryCatcher(session.device, self._survives_out_of_memory)
        self._weighting = StepWeights(sync, state.model, self._accumulate)
        self._is_retry = self._has_sent_control = self._is_padding = False
        self._weight_at_start = 0.0
        self._update_began: Any = None
        self._reset_step()

    def run(self, loss_fn: LossFn, batch: Any, weight: float | None) -> FinishedStep | None:
        """Process a micro-batch or a `RankBatch`. Return the step that it completes, or None if that needs more.

        Args:
            weight: The denominator of the mean loss. If None, it is inferred from the loss and the batch.

        Raises:
            StepError: If forward returned no loss, or the loss has no gradient.
            PeerLost: If another rank has failed.
        """
        try:
            with self._session.watched():
                if not self._done.losses:
                    self._begin_step(is_retry=False)
                if not self._run_until_it_fits(loss_fn, batch, 0.0 if self._is_padding else weight):
                    return None
                step = self._check_and_update()
                while step is not None and isinstance(step.verdict, Retry):
                    step = self._retry(step.verdict)
                if step is not None:
                    for guard in self._guards:
                        guard.after_step(step.attempt, step.verdict)
                return step
        finally:
            if self._chunked_heads:
                self._expire_logits()

    def _run_until_it_fits(self, loss_fn: LossFn, batch: Any, weight: float | None) -> bool:
        """Run forward and backward, retrying after out-of-memory errors. Return whether accumulation is complete."""
        done = self._done
        if done.denominators and len(done.denominators) > len(done.losses):  # the script caught an earlier error
            del done.denominators[len(done.losses) :]
            self._weighting.begin(done.denominators)
        earlier, repeated, self._has_sent_control = list(done.inputs), [], False
        can_repeat = self._fitter is not None and len(earlier) == len(done.losses)
        del done  # A repetition must not keep the failed attempt's inputs on the device.
        while True:
            try:
                if isinstance(batch, RankBatch):
                    self._run_rank_batch(loss_fn, batch, weight, can_repeat=can_repeat)
                    return True
                for micro_batch in repeated:
                    self._run_micro_batch(*micro_batch, can_repeat=can_repeat)
                return self._run_micro_batch(loss_fn, batch, weight, can_repeat=can_repeat)
            except _LocalRetry:  # Recovery comes after this handler, whose traceback holds the activations.
                self._buffers.restore()
            clear_gradients(self._state.optimizer)
            self._reset_micro_batches()
            self._expire_logits()
            repeated, can_repeat = earlier, self._fitter is not None and self._fitter.recover()
            if can_repeat:  # Otherwise, the repetition only sends NaN, and the guards decide.
                self._out_of_memory.reset()

    def expect_micro_batches(self, count: int, *, are_padding: bool = False) -> None:
        """Make the next step consist of `count` micro-batches from one loader batch. Padding gets a weight of zero."""
        self._accumulate, self._loader_batches = count, 1
        self._infers_weights = self._reduces_loss or self._accumulate > 1
        self._weighting.resize(self._accumulate)
        self._is_padding = are_padding

    def _run_rank_batch(self, loss_fn: LossFn, batch: RankBatch, weight: float | None, *, can_repeat: bool) -> None:
        """Run all micro-batches of this rank's share of a global batch."""
        micro_batches = batch.micro_batches if self._fitter is None else self._fitter.micro_batches(batch)
        self.expect_micro_batches(len(micro_batches))
        for micro_batch in micro_batches:
            self._expire_logits()
            with self._clock.phase("input"):
                on_device = self.load_batch(micro_batch)
            self._run_micro_batch(loss_fn, on_device, weight, can_repeat=can_repeat)

    def _run_micro_batch(self, loss_fn: LossFn, batch: Any, weight: float | None, *, can_repeat: bool = False) -> bool:
        """Run forward and backward, and return whether this was the step's last micro-batch.

        Raises:
            _LocalRetry: If `can_repeat`, and a pass ran out of memory before the exchange began.
        """
        state, done = self._state, self._done
        last = len(done.losses) == self._accumulate - 1  # only the last micro-batch exchanges gradients
        self._is_last_micro_batch = last
        is_idle = self._has_peers and state.balance.is_idle  # load balancing gave this rank no samples
        fitter = None if is_idle or self._out_of_memory.caught else self._fitter
        fitted = NULL_CONTEXT if fitter is None else fitter.plan(batch, in_fp32=self._is_retry)
        with fitted, detect_lost_peers(), self._sync.micro_batch(last=last), state.compute.weights():
            loss = None if is_idle else self._out_of_memory.run(self._forward, loss_fn, batch)
            if can_repeat and self._out_of_memory.caught:
                raise _LocalRetry
            if loss is None:  # idle or out of memory: use a placeholder, since the other ranks expect the exchange
                loss = self._nan_loss()
            if is_idle:
                done.denominators.append(0.0)
            else:
                self._record_denominator(loss, batch, weight)
            if last:
                self._set_rank_weight()
            if last and not (self._loss_in_backward or self._has_sent_control):
                self._start_control_all_reduce(loss)
            scaled_loss = self._weighting.scale_loss(loss, done.denominators[-1], last=last)
            if state.scaler is not None:
                scaled_loss = scaled_loss.float() * state.scaler.get_scale()
            self._out_of_memory.run(self._backward, scaled_loss)  # if `last`, DDP's hook exchanges the gradients here
            if last and self._loss_in_backward:  # a pipeline knows its loss only after backward
                self._start_control_all_reduce(loss)
            if self._out_of_memory.caught:
                if can_repeat and (self._kind.is_local or not (last and self._has_peers)):
                    raise _LocalRetry
                loss = self._nan_loss()
                if last:
                    poison_gradients(self._sync, state.model, is_local=self._kind.is_local)
        done.losses.append(loss.detach())
        if self.keeps_inputs:
            done.keep_for_retry(MicroBatch(loss_fn, batch, weight))
        return last

    def _forward(self, loss_fn: LossFn, batch: Any) -> torch.Tensor:
        begin = self._clock.mark()
        with script_default_device(), self._state.compute.forward():
            loss = find_loss(loss_fn(self._sync.module, batch))
        self._clock.add(("forward",), begin, self._clock.mark())
        return loss

    def _backward(self, loss: torch.Tensor) -> None:
        if self._own_norm is not None and self._session.has_trainer:  # its loss function has computed the gradients
            for parameter in self._state.model.parameters():
                self._own_norm.add(parameter)
        if not (loss.requires_grad or isinstance(self._sync.module, StepDDP)):
            if not self._kind.is_local:
                raise detached_loss_error("this rank")
            return  # in a local step, a missing gradient counts as zero
        with script_default_device():
            begin = self._clock.mark()
            self._in_backward = True
            try:
                backward(self._sync.module, loss)
            finally:
                self._in_backward = False
            end = self._clock.mark()
        ready = end if self._gradient_clock is None else self._gradient_clock.take(begin)
        self._clock.add(("backward", "stall"), begin, ready, end)

    def _check_and_update(self) -> FinishedStep:
        """Ask the guards about the accumulated gradient, then apply or discard it."""
        attempt = self.weight_and_clip()
        verdict: Verdict = COMMIT
        for guard in self._guards:
            verdict = guard.check(attempt, verdict)
        return FinishedStep(attempt, verdict, self._commit_or_abort(attempt, verdict.reason))

    def weight_and_clip(self) -> Attempt:
        """Turn the gradients that backward has exchanged into the clipped, unscaled mean over all samples.

        Raises:
            PeerLost: If a rank has failed, so that the gradients are incomplete.
        """
        state, done = self._state, self._done
        scale = state.scaler.get_scale() if state.scaler is not None else 1.0
        own_norm = None if self._own_norm is None else self._start_reading_norm(self._own_norm, scale)
        if self._weighting.weights_ranks:
            with self._clock.phase("stall"):
                total = self._channel.wait(with_loss=False).weight
            self._weighting.set_total(total)
        self._update_began = self._kind.end_backward()
        if (self._journal is not None or self._backlog_probes) and not self._kind.is_hidden:
            self._record_optimizer_state()
        readback = StepReadback(done.losses, done.denominators, done.tokens) if self._on_gpu else None
        norm = state.clipper.clip(self._sync, scale)
        if readback is None:
            loss = mean_loss(done.losses, done.denominators)
        else:
            loss, done.tokens = readback.wait()
        self._session.check_peers(exchanged=not self._kind.is_local)
        attempt = Attempt(
            step=state.step + 1,
            loss=loss,
            grad_norm=norm,
            is_local=self._kind.is_local,
            is_retry=self._is_retry,
            out_of_memory=self._out_of_memory.caught,
            micro_batches=done.inputs,
            tokens=int(done.tokens),
            mispredicted=self._on_gpu and not self._predictor.verify(),
            own_norm=norm if own_norm is None else float(own_norm.wait()),
            denominators=done.denominators,
        )
        if state.spikes is not None and math.isfinite(norm) and not self._kind.is_local:
            control = self.wait_for_control()
            if control.weight and not self._loss_in_backward:
                attempt.global_loss = control.weighted_loss / control.weight
        return attempt

    def _start_reading_norm(self, own_norm: GradientNorm, loss_scale: float) -> HostCopy | None:
        """Start copying the norm of this rank's mean gradient to the host, if the exchange has overwritten that."""
        if self._kind.is_local:
            return None
        weighting = self._weighting
        share = weighting.total / weighting.previous_total if weighting.weights_ranks and weighting.total else 1.0
        return HostCopy(own_norm.take(self._session.device) / (loss_scale * share))

    def _commit_or_abort(self, attempt: Attempt, skip_reason: str | None) -> StepResult:
        """Apply the update or, given a `skip_reason`, restore the buffers and the error-feedback residuals.

        Raises:
            StepError: If no rank's loss has a gradient.
        """
        state, clock, tokens = self._state, self._clock, int(self._done.tokens)
        lrs = [float(group["lr"]) for group in state.optimizer.param_groups]
        groups, read_probe = self._probed
        if self._kind.update(is_skipped=skip_reason is not None):
            self.unreported = attempt
        stats = self._sync.commit() if skip_reason is None else self._kind.abort()
        clock.add(("update",), self._update_began, clock.mark())
        if stats.waited_s:
            clock.move("update", "stall", stats.waited_s)
        for phase, seconds in stats.exposed.items():
            clock.move("stall", phase, seconds)
        self._done = _Accumulation()
        self._weighting.begin()
        if skip_reason is not None:
            self._buffers.discard_backup()
        if not (self._kind.is_local and self.next_is_local):
            self._control = self.wait_for_control()
            if not self._control.has_gradient:
                raise detached_loss_error("every rank")
        elif self._kind.is_hidden and self._control.weight and not self._control.has_gradient:
            raise detached_loss_error("every rank")
        if self._faults is not None and self._control.suspect:
            self._faults.watch()
        if skip_reason is not None and stats.alone:
            skip_reason += " on this rank; the others continue"
        return StepResult(
            loss=attempt.loss,
            tokens=tokens,
            grad_norm=attempt.grad_norm,
            committed=skip_reason is None,
            reason=skip_reason,
            stats=stats,
            lrs=lrs,
            groups=groups,
            probe=read_probe(),
            control=self._control,
            factors=state.clipper.factors,
            is_hidden=self._kind.is_hidden,
        )

    def _retry(self, retry: Retry) -> FinishedStep | None:
        """Compute a discarded step again. Return None if the loader has to deliver its samples again first."""
        if self._journal is not None:
            self._journal.discard_step()
        if self._backlog is not None:
            self._backlog.discard_step()
        if not retry.micro_batches:
            self._state.position.rewind(self._loader_batches)
            self._clock.restart()
            return None
        if not retry.is_final:  # the repetition must be rounded like a first attempt
            self.restore_previous_weight(self._weight_at_start)
        with retry.context():
            self._begin_step(is_retry=retry.is_final)
            for micro_batch in retry.micro_batches:
                self._run_micro_batch(*micro_batch)
            return self._check_and_update()

    @property
    def is_local_step(self) -> bool:
        """Whether the current or latest step has no exchange during backward, so each rank can skip it on its own."""
        return self._kind.is_local

    @property
    def next_is_local(self) -> bool:
        """Whether the next step has no gradient exchange during backward. All ranks must read this together."""
        return self._sync.local_steps or (self._hidden is not None and self._hidden.is_next)

    @property
    def between_steps(self) -> bool:
        """Whether no gradient accumulation is in progress."""
        return not self._done.losses

    @property
    def previous_weight(self) -> float:
        """The per-rank loss weight of the previous step, which affects how the next gradient is rounded."""
        return self._weighting.previous_total

    def restore_previous_weight(self, weight: float) -> None:
        """Resume with a saved `previous_weight`, which must be the same on all ranks."""
        self._weighting = StepWeights(self._sync, self._state.model, self._accumulate, previous_total=weight)

    def load_batch(self, batch: Any) -> Any:
        """Return the next micro-batch on the device, without waiting for the copy."""
        if isinstance(batch, RankBatch):  # `run` loads its micro-batches one at a time
            return batch
        on_device = to_device(batch, self._session.device)
        if self._on_gpu and isinstance(batch, dict) and is_token_batch(batch):  # Packing reads it on the host.
            for name, tensor in batch.items():
                keep_host_values(on_device[name], tensor)
        if self._on_gpu and self._infers_weights and self.keeps_inputs:  # a mesh could not repeat a mispredicted step
            self._predictor.count_on_host(batch, on_device)
        return on_device

    def cancel(self) -> None:
        """Discard a partly accumulated step, restoring everything except the RNG state."""
        self._buffers.restore()
        clear_gradients(self._state.optimizer)
        self._reset_step()

    def wait_for_control(self) -> Control:
        """Return the sums of the latest control all-reduce, timing the wait as a stall."""
        if self._channel.single_process:
            return self._channel.wait()
        with self._clock.phase("stall"):
            return self._channel.wait()

    def close(self) -> None:
        """Remove the gradient hooks and end the helper thread."""
        self._channel.close()
        if self._gradient_clock is not None:
            self._gradient_clock.close()

    def _expire_logits(self) -> None:
        for head in self._chunked_heads:
            head.expire()

    def _reset_step(self) -> None:
        self._reset_micro_batches()
        self._buffers.discard_backup()

    def _reset_micro_batches(self) -> None:
        self._done = _Accumulation()
        self._weighting.begin()

    def _begin_step(self, *, is_retry: bool) -> None:
        self._is_retry, self._weight_at_start = is_retry, self._weighting.previous_total
        if self._gradient_clock is not None:
            self._gradient_clock.hook_new_parameters()
        clear_gradients(self._state.optimizer)
        for matmul in self._int8_matmuls:
            matmul.begin_step(self._state.step)
        if self._fitter is not None:
            self._fitter.begin_step()
        self._buffers.back_up()
        previous, hidden = self._kind, self._hidden if self._hidden is not None and self._hidden.is_next else None
        if self._buffers.shared and hidden is None:  # the broadcast would queue behind the messages in flight
            with self._clock.phase("stall"):
                self._buffers.align()
        self._out_of_memory.reset()
        self._has_sent_control = False
        if previous.is_hidden:  # if this step is not hidden too, `begin` waits for the exchange in flight
            with self._clock.phase("stall"):
                self._sync.begin()
        else:
            self._sync.begin()
        self._kind = hidden or (self._local if self._sync.local_steps else self._synchronous)
        if previous.is_local and not self._kind.is_local:
            self._state.history.broadcast(self._collectives)

    def _record_denominator(self, loss: torch.Tensor, batch: Any, weight: float | None) -> None:
        """Add a micro-batch's tokens and loss weight to the step's totals."""
        if weight is None and self._infers_weights and self._on_gpu:
            weight = self._predictor.weigh(loss, batch)
        elif weight is None:
            weight = loss_weight(loss, batch) if self._infers_weights else 1.0
        weight = float(weight)
        self._done.tokens = self._done.tokens + count_tokens_on_device(batch)
        self._done.denominators.append(weight)
        check_weight(weight)
        self._weighting.add(weight)
        self._done.has_gradient = self._done.has_gradient or loss.requires_grad

    def _set_rank_weight(self) -> None:
        """Set this rank's weight in the gradient average before the exchange starts."""
        self._sync.weight = self._weighting.total
        if self._weighting.lacks_previous_total:
            with self._clock.phase("stall"):
                self._weighting.set_total(self._collectives.sum(self._weighting.total)[0])

    def _start_control_all_reduce(self, last_loss: torch.Tensor) -> None:
        """Start the asynchronous all-reduce of the loss and the control flags, such as requests to stop or save."""
        state, done = self._state, self._done
        if self._kind.is_local:
            self._control = self.wait_for_control()
        weight, loss, readback = self._weighting.total, 0.0, None
        tokens = done.tokens if self._session.counts_samples else 0
        if self._on_gpu:
            readback, tokens = StepReadback([*done.losses, last_loss.detach()], done.denominators, tokens), 0
        elif self._reduces_loss and weight:
            loss = mean_loss([*done.losses, last_loss.detach()], done.denominators)
        values = Control(
            stop=self._stop.poll() and not self._stop.leaves,
            leave=self._stop.leaves,
            finish=state.finish_request is not None,
            save=state.save_request,
            snapshot_due=self._checkpointer.requests_snapshot(),
            defer_snapshot=state.kept.holds_tensors(),
            admit=self._backlog is not None and self._session.has_joiner(),
            suspect=self._faults is not None and self._faults.take_flag(),
            has_gradient=done.has_gradient,
            weight=weight,
            weighted_loss=loss * weight,
            tokens=int(tokens),
            speeds=state.balance.control_values(),
        )
        self._channel.start(values, readback)
        self._has_sent_control = True

    def _record_optimizer_state(self) -> None:
        """Record the optimizer's hyperparameters and start checksumming its state, so that a replay can verify both."""
        optimizer = self._state.optimizer
        needs_checksums = self._backlog_probes or (self._journal is not None and self._journal.probes)
        self._probed = get_hyperparameters(optimizer), start_probe(optimizer) if needs_checksums else dict

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Measure a gradient before it is sent, and abort backward if a peer was lost. Local steps need neither."""
        if not self._in_backward or self._sync.local_steps:
            return
        if self._own_norm is not None and self._is_last_micro_batch and not self._kind.is_hidden:
            self._own_norm.add(parameter)
        if self._session.is_elastic:
            self._session.raise_if_interrupted()

    def _survives_out_of_memory(self) -> bool:
        """Return whether the step can be repeated with less memory, or is a skippable fp32 retry."""
        can_skip = self._sync.ranks == 1 or isinstance(self._sync.module, StepDDP)
        can_fit = self._fitter is not None and self._state.position.rewindable_loader is not None
        return can_fit or self._state.balance.can_repeat or (self._is_retry and can_skip)

    def _nan_loss(self) -> torch.Tensor:
        return torch.full((), math.nan, device=self._session.device, requires_grad=True)
