"""Guards decide whether a step is committed, skipped, retried or rolled back.

Each guard sees the verdict of those before it (`make_guards` has the order) and may replace it. They decide on reduced
values, so this is where all ranks agree to skip a step. `step.py` then carries out the last verdict.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from trainingkit.core.errors import StepError, is_out_of_memory
from trainingkit.device import is_gpu
from trainingkit.precision.overflow import OverflowSearch
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.step_ddp import StepDDP, send_nan_gradients
from trainingkit.trainer.balance.balancer import free_memory
from trainingkit.trainer.balance.build import record_split
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.checkpoint.resume import RollbackPlanner
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.control import Collectives, StopRequest
from trainingkit.trainer.state.spikes import MAX_CONSECUTIVE_SPIKES, SpikeDetector
from trainingkit.trainer.state.step_result import Attempt, MicroBatch
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.tuning.compute_dtype import needs_fp32_retries

if TYPE_CHECKING:
    from trainingkit.parallel.mesh import Mesh

NOT_FINITE = "the gradient is not finite"
OUT_OF_MEMORY = "out of memory"
WRONG_DENOMINATOR = "the loss has a different number of targets than its batch indicated"
LACK_OF_MEMORY = "a lack of memory"
"""The value of `kit.stopped` if a sample fits on no rank."""
MAX_UNLOCATED_OVERFLOWS = 3
"""Consecutive steps that overflow in no identifiable module, after which the whole model runs in fp32."""


@dataclass(frozen=True)
class Commit:
    """Apply the update."""

    reason: None = None


@dataclass(frozen=True)
class Skip:
    """Discard the gradients and continue with the next batch."""

    reason: str


@dataclass(frozen=True)
class Retry:
    """Discard the gradients and compute the same step again.

    Attributes:
        micro_batches: The inputs to recompute at once. If empty, the loader delivers the samples again.
        context: Returns the context in which the recomputation and its update run.
        is_final: If false, the guards treat the recomputed micro-batches as a first attempt.
        is_alone: Whether only this replica repeats its local step.
    """

    reason: str
    micro_batches: Sequence[MicroBatch] = ()
    context: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
    is_final: bool = True
    is_alone: bool = False


@dataclass(frozen=True)
class Rollback:
    """Discard the gradients and end the loop, so that the run resumes from an earlier step."""

    reason: str


Verdict = Commit | Skip | Retry | Rollback
COMMIT = Commit()


class StepGuard:
    """Checks a step before its update.

    All ranks must reach the same verdict, so a guard decides on reduced values only. It may run collectives, except
    in a local step, where the verdict applies to this rank alone and must not be `Rollback`. Only `FaultGuard`
    communicates between hosts in local steps, and only in those that all ranks have agreed on.
    """

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Return `verdict`, which is that of the preceding guards, or a replacement."""
        raise NotImplementedError

    def after_step(self, attempt: Attempt, verdict: Verdict) -> None:
        """React to a step's last attempt, after its verdict was carried out."""


def make_guards(
    state: TrainState,
    session: Session,
    collectives: Collectives,
    events: Dispatcher,
    rollback: RollbackPlanner,
    fitter: MemoryFitter | None,
    stop: StopRequest,
    sync: Sync,
) -> list[StepGuard]:
    """Return the guards in order: those that detect a bad step, then those that try to recover from it."""
    guards: list[StepGuard] = [NonFiniteGuard()]
    if state.spikes is not None:
        guards.append(SpikeGuard(state.spikes, collectives, state.parallel.mesh if state.parallel else None))
    if is_gpu(session.device):
        guards.append(DenominatorGuard(collectives))
    if fitter is not None or state.balance.adapts:
        guards.append(FittingGuard(state, fitter, session, collectives, events, stop))
    if state.compute.uses_low_precision:
        retries_alone = needs_fp32_retries(state.config, session, has_loss_scale=state.scaler is not None)
        replica = Collectives(lambda: sync.host_group) if retries_alone else None
        guards.append(Fp32Retry(state, collectives, events, replica))
    if state.spikes is not None:
        guards.append(RepeatedSpikeGuard(state.spikes, events, rollback))
    return guards


class NonFiniteGuard(StepGuard):
    """Skips a step whose gradient is NaN or Inf. The reduced norm is equal on all ranks, so no message is needed."""

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Skip the step unless its gradient norm is finite."""
        if math.isfinite(attempt.grad_norm):
            return verdict
        return Skip(OUT_OF_MEMORY if attempt.out_of_memory else NOT_FINITE)


class SpikeGuard(StepGuard):
    """Skips a step whose loss or gradient norm is far above that of recent steps."""

    def __init__(self, detector: SpikeDetector, collectives: Collectives, mesh: Mesh | None = None) -> None:
        self._detector = detector
        self._mesh = mesh
        self._collectives = collectives

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a commit into a skip if the loss or the gradient norm is a spike."""
        if not isinstance(verdict, Commit):
            return verdict
        if attempt.is_local:
            loss = attempt.loss
            if self._mesh is not None:  # The shards of a replica have different samples, but must decide alike.
                loss = self._mesh.sum_number(loss, "shard") / self._mesh.size("shard")
            spike = self._detector.observe(loss, attempt.grad_norm)
        else:  # the norm is averaged because different CPUs may round it differently
            spike = self._detector.observe(attempt.global_loss, self._collectives.mean(attempt.grad_norm))
        return verdict if spike is None else Skip(spike)


class DenominatorGuard(StepGuard):
    """Retries a step whose loss denominator some rank predicted wrongly (`denominators.py`).

    The step stays skipped if it is a local one, or if its inputs were not kept.
    """

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Check on all ranks whether a mispredicted loss denominator made the gradient NaN."""
        if not isinstance(verdict, Skip) or attempt.is_retry:
            return verdict
        if attempt.is_local:
            return Skip(WRONG_DENOMINATOR) if attempt.mispredicted else verdict
        mispredicted, without_inputs = self._collectives.sum(attempt.mispredicted, not attempt.micro_batches)
        if not mispredicted:
            return verdict
        if without_inputs:
            return Skip(WRONG_DENOMINATOR)
        return Retry(WRONG_DENOMINATOR, attempt.micro_batches, is_final=False)


class FittingGuard(StepGuard):
    """Handles an out-of-memory error after the affected rank's own retries have failed.

    All ranks repeat the step if that rank has another means to reduce its memory, or if others can take its samples.
    Otherwise the run is saved and ends before this step. The others do not wait for a local step, so they complete it
    without this rank's samples.

    Args:
        fitter: It is None for a script, which can only pass samples on, and gets a `StepError` if that fails.
    """

    def __init__(
        self,
        state: TrainState,
        fitter: MemoryFitter | None,
        session: Session,
        collectives: Collectives,
        events: Dispatcher,
        stop: StopRequest,
    ) -> None:
        self._session = session
        self._events = events
        self._state = state
        self._fitter = fitter
        self._collectives = collectives
        self._stop = stop

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a skip into a retry if any rank ran out of memory, and stop the run if the retry cannot succeed."""
        loader = self._state.position.rewindable_loader
        balance = self._state.balance
        fitter = self._fitter
        if not isinstance(verdict, Skip) or attempt.is_retry or loader is None:
            return verdict
        if fitter is None and not balance.can_shrink_batch:
            return verdict
        needs_others = attempt.out_of_memory and not (fitter is not None and fitter.recover())
        is_stuck = needs_others and not self._pass_on()
        if attempt.is_local:
            if is_stuck and fitter is not None:
                fitter.give_up()
                self._stop.request(LACK_OF_MEMORY)
            return verdict
        ran_out, stuck = self._collectives.sum(attempt.out_of_memory, is_stuck)
        if not ran_out:
            return verdict
        if not stuck and not self._agree_on_limits(attempt.step - 1):
            stuck = True
            is_stuck = needs_others
        if is_stuck and fitter is not None:
            fitter.give_up()
        if stuck:
            self._state.stopped = LACK_OF_MEMORY
        has_whole_steps = balance.limit is not None
        loader.again(1 if has_whole_steps else self._state.config.step.accumulate)
        return Retry(verdict.reason)

    def _pass_on(self) -> bool:
        """Return whether other ranks may take what did not fit. Raise if this rank must leave the run first."""
        balance = self._state.balance
        tokens = 0 if self._fitter is None else self._fitter.failed_length
        if balance.pass_on(tokens):
            return True
        if self._session.is_elastic and balance.fits_elsewhere(tokens):
            raise torch.OutOfMemoryError(f"A sample of {tokens:,} tokens does not fit, so the other workers take over.")
        return False

    def _agree_on_limits(self, step: int) -> bool:
        """Apply the ranks' new limits, and return whether the batch fits into them. All ranks get the same result."""
        try:
            change = self._state.balance.agree_on_limits(self._session.control_group)
        except StepError:
            if self._fitter is None:
                raise
            return False  # A recipe's run saves its last step before it fails.
        if change is not None:
            self._events.notify("balance", record_split(self._session, change, step))
        return True


@dataclass(frozen=True)
class Overflows:
    """The modules whose fp32 outputs or gradients exceed the low-precision range, each with its largest magnitude.

    Args:
        inputs: The modules in `outputs` whose input already exceeds it.
    """

    outputs: dict[str, float]
    gradients: dict[str, float]
    largest_gradient: float
    inputs: frozenset[str] = frozenset()


def can_retry_in_fp32(state: TrainState) -> bool:
    """Return whether `Fp32Retry` may repeat a step. That can run out of memory, which a split model cannot survive."""
    return state.compute.uses_low_precision and state.parallel is None


class Fp32Retry(StepGuard):
    """Recomputes a failed mixed-precision step in fp32, so that its batch is not lost, and adapts to the cause.

        fp32 succeeds, the first loss was finite   a gradient overflowed fp16: the loss scale may decrease
        fp32 succeeds, the first loss was not      a module's output overflowed: it runs in fp32 from now on
        fp32 fails too                             the batch or the model is at fault: skip, and keep the loss scale

    The ranks of `replica` repeat a local step by themselves, and adapt only their precision. Other local steps,
    and those with model parallelism, are skipped, and the loss scale decreases without a measurement.
    """

    def __init__(
        self, state: TrainState, collectives: Collectives, events: Dispatcher, replica: Collectives | None
    ) -> None:
        self._replica = replica
        self._can_retry = can_retry_in_fp32(state)
        self._model = state.model
        self._compute = state.compute
        self._scaler = state.scaler
        self._collectives = collectives
        self._events = events
        self._loss_was_finite = True
        self._spike: str | None = None
        self._unlocated = 0
        self._overflows = Overflows({}, {}, 0.0)

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Retry a failed step once instead of skipping it, if every rank still has the step's micro-batches."""
        if not isinstance(verdict, Skip) or attempt.is_retry:
            return verdict
        self._loss_was_finite = math.isfinite(attempt.loss) or not any(attempt.denominators)  # An idle rank has none.
        if attempt.is_local and (self._replica is None or math.isfinite(attempt.grad_norm)):
            return verdict
        collectives = self._peers_in(attempt)
        can_repeat = attempt.micro_batches and (verdict.reason == NOT_FINITE or not attempt.is_local)
        without_inputs, bad_losses = collectives.sum(not can_repeat, not self._loss_was_finite)
        self._loss_was_finite = not bad_losses
        self._spike = verdict.reason if math.isfinite(attempt.grad_norm) else None
        if without_inputs or not self._can_retry:
            return verdict
        in_fp32 = partial(self._in_fp32, collectives)
        return Retry(verdict.reason, attempt.micro_batches, in_fp32, is_alone=attempt.is_local)

    def after_step(self, attempt: Attempt, verdict: Verdict) -> None:
        """Adjust the loss scale or, after an fp32 retry, respond to the overflows that the retry found."""
        committed = isinstance(verdict, Commit)
        if attempt.is_retry:
            self._after_retry(attempt, committed=committed)
            return
        self._unlocated = 0
        if self._scaler is not None and committed:
            self._scaler.record_finite_step()
        elif self._scaler is not None and self._loss_was_finite and not math.isfinite(attempt.grad_norm):
            self._scaler.record_overflow()

    def _peers_in(self, attempt: Attempt) -> Collectives:
        """Return the collectives of the ranks that repeat an attempt together."""
        return self._replica if attempt.is_local and self._replica is not None else self._collectives

    @contextlib.contextmanager
    def _in_fp32(self, collectives: Collectives) -> Iterator[None]:
        """Run in fp32, then gather the overflows of all ranks."""
        with OverflowSearch(self._model, self._compute.largest) as search, self._compute.force_fp32():
            yield
        own = (search.innermost(search.values), search.innermost(search.gradients), search.largest, list(search.inputs))
        gathered = collectives.gather(own, doing="comparing overflows")
        outputs, gradients, largest, inputs = zip(*gathered, strict=True)
        self._overflows = Overflows(
            dict(pair for rank in outputs for pair in rank),
            dict(pair for rank in gradients for pair in rank),
            max(largest),
            frozenset().union(*inputs),
        )

    def _after_retry(self, attempt: Attempt, *, committed: bool) -> None:
        step = attempt.step
        if committed and self._spike is not None:
            text = f"Step {step} was recomputed in fp32, where it is not a spike. First attempt: {self._spike}."
        elif committed:
            text = f"Step {step} was recomputed in fp32: {self._adapt_precision(step)}"
        elif math.isfinite(attempt.grad_norm):
            return
        elif self._peers_in(attempt).any(attempt.out_of_memory):
            text = f"Step {step} ran out of memory in fp32, so it is skipped."
            if self._scaler is not None and self._loss_was_finite and self._spike is None:
                self._scaler.record_overflow()
        else:
            outputs = self._overflows.outputs
            where = f", first in {_format_module_name(next(iter(outputs)))}" if outputs else ""
            text = f"Step {step} also produces NaN or Inf in fp32{where}."
        self._events.notify("precision", text)

    def _adapt_precision(self, step: int) -> str:
        """Lower the loss scale or keep the overflowing modules in fp32, and return a description of the change."""
        overflows = self._overflows
        scaler = self._scaler
        in_backward = self._loss_was_finite and (overflows.gradients or not overflows.outputs)
        if in_backward and scaler is not None and not scaler.at_minimum:
            where = f" in {_format_module_name(next(iter(overflows.gradients)))}" if overflows.gradients else ""
            before = scaler.get_scale()
            has_decreased = scaler.record_overflow(overflows.largest_gradient if overflows.gradients else None)
            scale = f"falls from {before:g} to {scaler.get_scale():g}" if has_decreased else f"stays at {before:g}"
            return f"a gradient was too large for fp16{where}. The loss scale {scale}."
        modules = overflows.gradients if in_backward else overflows.outputs
        if modules:
            suspects, names = self._modules_to_pin(list(modules))
            first = suspects[0]
            what = "gradient" if in_backward else "output"
            reason = f"the {what} of {_format_module_name(first)} reached {modules[first]:.3g} in step {step}"
        else:
            self._unlocated += 1
            names = [""]
            reason = "a value was NaN or Inf, but no module's output shows where"
            if self._unlocated < MAX_UNLOCATED_OVERFLOWS:
                return f"{reason}."
        self._compute.pin_to_fp32(names)
        self._events.record_decision(step, "precision", dict.fromkeys(names, "fp32"), reason)
        subject = " and ".join(map(_format_module_name, names)) if len(names) < 3 else f"{len(names)} modules"
        return f"{reason}. From now on, {subject} will run in fp32."

    def _modules_to_pin(self, overflowing: list[str]) -> tuple[list[str], list[str]]:
        """Return the modules that can explain an overflow, and those that must run in fp32 to prevent it.

        If all of them already run in fp32, an enclosing module has computed their input in 16 bits. Layers with a
        matrix are suspected first, since norms read the residual stream, which may be large without any harm.
        """
        in_fp32 = self._compute.state_dict().get("high", ())

        def outermost_pin(name: str) -> str | None:
            return min((each for each in in_fp32 if f"{name}.".startswith(f"{each}.")), key=len, default=None)

        if unpinned := [name for name in overflowing if outermost_pin(name) is None]:
            return unpinned, unpinned
        matrices = {name.rpartition(".")[0] for name, each in self._model.named_parameters() if each.dim() > 1}
        suspects = [name for name in overflowing if name in matrices & self._overflows.inputs] or overflowing
        return suspects, list(dict.fromkeys((outermost_pin(name) or "").rpartition(".")[0] for name in suspects))


class RepeatedSpikeGuard(StepGuard):
    """Rolls the run back after `MAX_CONSECUTIVE_SPIKES` spikes. It runs last, so it counts only final skips."""

    def __init__(self, detector: SpikeDetector, events: Dispatcher, rollback: RollbackPlanner) -> None:
        self._detector = detector
        self._events = events
        self._rollback = rollback

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Count a step skipped for a loss spike. After too many in a row, request a rollback if one is possible."""
        if not isinstance(verdict, Skip) or not math.isfinite(attempt.grad_norm):
            return verdict
        self._events.record_decision(attempt.step, "spike", "left out", verdict.reason)
        is_last = self._detector.count_skip() == MAX_CONSECUTIVE_SPIKES
        if is_last and self._rollback.plan(is_local_step=attempt.is_local):
            return Rollback(verdict.reason)
        return verdict


class NeighborGuard(StepGuard):
    """Makes the ranks of a host that is one replica skip the same local steps. It follows all other guards."""

    def __init__(self, sync: Sync) -> None:
        self._sync = sync

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a commit into a skip if a neighbor does not commit."""
        commits = isinstance(verdict, Commit)
        if attempt.is_local and self._sync.any_in_host(not commits) and commits:
            return Skip("another worker of this host has rejected the step")
        return verdict


class OutOfMemoryCatcher:
    """A context for forward and backward, which suppresses an out-of-memory error and remembers it.

    Args:
        recoverable: Returns whether the step can be retried or skipped. If not, the error propagates.
    """

    def __init__(self, device: torch.device, recoverable: Callable[[], bool]) -> None:
        self.caught = False
        self._device = device
        self._recoverable = recoverable

    def reset(self) -> None:
        """Start a new step."""
        self.caught = False

    def run[T](self, function: Callable[..., T], *args: Any) -> T | None:
        """Return `function(*args)`, or None if this or an earlier call in the step ran out of memory."""
        if self.caught:
            return None
        with self:
            return function(*args)
        self.free_if_caught()
        return None

    def free_if_caught(self) -> None:
        """Free the memory of a failed pass. Call it after the context, because the traceback holds the activations."""
        if self.caught:
            free_memory(self._device)

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if error is None:
            return False
        if not (isinstance(error, Exception) and is_out_of_memory(error) and self._recoverable()):
            return False
        self.caught = True
        return True


def poison_gradients(sync: Sync, model: nn.Module, *, is_local: bool) -> None:
    """Put NaN into the step's gradient, so that all ranks skip it (in a local step, only this rank)."""
    if isinstance(sync.module, StepDDP) and not is_local:
        send_nan_gradients(sync.module)
        return
    parameter = min((each for each in model.parameters() if each.requires_grad), key=torch.numel)
    parameter.grad = torch.full_like(parameter, math.nan)


def _format_module_name(name: str) -> str:
    return f"`{name}`" if name else "the whole model"
