"""Accumulate a step's gradient over micro-batches, for recipes and scripts alike.

A `GradientSource` runs forward and backward. There are two: `loss_source.py` calls a loss function, and
`integrations/unchanged/source.py` calls a Trainer's `training_step`. The `Accumulator` has the loop over their
micro-batches, and starts it again on request. It also keeps the totals by which this rank is weighted in the exchange.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch

from trainingkit.cluster.default_device import script_default_device
from trainingkit.core.errors import is_out_of_memory
from trainingkit.device import HostCopy
from trainingkit.sync.contract import NULL_CONTEXT, Sync
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.gradients.step_ddp import StepDDP
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.trainer.balance.balancer import free_memory
from trainingkit.trainer.batch import batch_bytes
from trainingkit.trainer.loop.faults import GradientNorm
from trainingkit.trainer.loop.step_kinds import SynchronousStep
from trainingkit.trainer.loss import StepWeights
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.control import Collectives
from trainingkit.trainer.state.phases import GradientClock
from trainingkit.trainer.state.statistics import StepStatistics
from trainingkit.trainer.state.step_result import MicroBatch
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.state.update import clear_gradients

MAX_RETRY_BYTES = 256 << 20
"""The limit on the micro-batches kept for a retry, not counting the last one, which the loop holds anyway."""


class StartOver(Exception):
    """Asks the `Accumulator` to discard this rank's gradient, none of which was sent, and to compute it again."""


class GradientSource[Part](Protocol):
    """Computes one rank's gradient. It neither judges the step nor updates the model."""

    def plan(self, accumulator: Accumulator) -> None:
        """Decide what this rank computes. All ranks call it, so it may run collectives."""
        ...

    def micro_batches(self) -> Iterable[Part]:
        """Return the planned work, in pieces that are expected to fit into memory."""
        ...

    def accumulate(self, part: Part, /) -> None:
        """Run forward and backward on one piece, or raise `StartOver`."""
        ...

    def finish(self) -> bool:
        """Return whether the step's gradient is complete, or raise `StartOver`."""
        ...

    def confirm(self, grad_norm: float, /) -> bool:
        """Return whether the clipped gradient is valid. If not, all ranks must say so, and the step is repeated."""
        ...

    def recover(self) -> None:
        """Remove the cause of a `StartOver`, for example by making the pieces smaller."""
        ...

    def release(self) -> None:
        """Drop what was held since `plan`, also after an error."""
        ...


@dataclass
class StepTotals:
    """What this rank has computed in the current step. The denominator of each mean loss is its weight in the step.

    Attributes:
        flops: The model FLOPs, or NaN if those of a micro-batch are unknown.
        is_exchanged: Whether the last backward pass has already exchanged the gradients.
        in_fp16: Whether the source has applied fp16 autocast of its own.
        inputs: The micro-batches, if they are kept for a retry.
        deferred_loss: A loss whose backward pass completes the gradient, and is left to the exchange.
        memory_error: The first line of the error if that pass has run out of memory. All ranks then get NaN.
    """

    losses: list[torch.Tensor] = field(default_factory=list)
    denominators: list[float] = field(default_factory=list)
    tokens: int | torch.Tensor = 0
    flops: float = 0.0
    has_gradient: bool = False
    is_exchanged: bool = False
    in_fp16: bool = False
    inputs: list[MicroBatch] = field(default_factory=list)
    input_bytes: int = 0
    deferred_loss: torch.Tensor | None = None
    memory_error: str = ""

    def keep_for_retry(self, micro_batch: MicroBatch) -> None:
        """Add a micro-batch to `inputs`, or drop them all once they exceed `MAX_RETRY_BYTES`."""
        if self.input_bytes > MAX_RETRY_BYTES:
            self.inputs.clear()
            return
        self.inputs.append(micro_batch)
        self.input_bytes += batch_bytes(micro_batch.batch)


class Accumulator:
    """Holds one rank's gradient from the start of a step until it is exchanged.

    Args:
        start_control: Starts the step's control all-reduce, given the losses of all micro-batches.
        measures_own_norm: Whether to measure this rank's gradient before the exchange overwrites it.

    Attributes:
        kind: Whether the current step is synchronous, local or hidden.
        is_retry: Whether a guard has asked to compute the current step a final time.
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
        start_control: Callable[[list[torch.Tensor]], None],
        measures_own_norm: bool,
    ) -> None:
        self.totals = StepTotals()
        self.weighting = StepWeights(sync, state.model, state.config.step.accumulate)
        self.kind = SynchronousStep(state, sync, buffers)
        self.is_retry = False
        self.buffers = buffers
        self.statistics = statistics
        self.clock = state.clock
        self.start_control = start_control
        self._state = state
        self._session = session
        self._sync = sync
        self._collectives = collectives
        self._own_norm = GradientNorm() if measures_own_norm else None
        self._in_backward = False
        self._is_last_backward = False
        self._backward_began: Any = None
        self._last_gradient: Any = None
        self._gradient_clock: GradientClock | None = None
        if sync.ranks > 1:
            on_gradient = self._on_gradient if session.is_elastic or measures_own_norm else None
            self._gradient_clock = GradientClock(state.model, state.clock, on_gradient, watches_all=measures_own_norm)

    def run(self, source: GradientSource[Any]) -> bool:
        """Accumulate the source's micro-batches, and return whether the step's gradient is complete."""
        while True:
            try:
                for part in source.micro_batches():
                    source.accumulate(part)
                return source.finish()
            except StartOver:
                part = None  # Its inputs must not stay on the device.
            # Recovery comes after the handler, whose traceback holds the activations.
            self.discard()
            source.recover()

    def exchange(self) -> None:
        """Average the accumulated gradient over the ranks, or in a local or hidden step over those of this replica."""
        if self.totals.deferred_loss is not None:
            self._exchange_in_backward()
        elif not self.totals.is_exchanged:
            self._exchange_accumulated()
        if self.kind.is_local and self._sync.has_neighbors:
            self._measure_own_norm()
            scaler = self._state.scaler
            with self.clock.phase("stall"):
                self._sync.average_in_host(1.0 if scaler is None else scaler.get_scale())

    @property
    def can_exchange_in_backward(self) -> bool:
        """Whether a source may set `StepTotals.deferred_loss` in this step."""
        return not self.kind.is_local and isinstance(self._sync.module, StepDDP)

    @property
    def backward_s(self) -> float:
        """The seconds from the start of the latest timed backward pass to its last gradient."""
        return self.clock.seconds_between(self._backward_began, self._last_gradient)

    @property
    def has_own_gradient(self) -> bool:
        """Whether `exchange` leaves this rank the gradient that it has computed."""
        return self.kind.is_local and not self._sync.has_neighbors

    def _measure_own_norm(self) -> None:
        if self._own_norm is not None:
            for parameter in self._state.model.parameters():
                self._own_norm.add(parameter)

    def _begin_exchange(self) -> None:
        self.set_rank_weight()
        self.start_control(self.totals.losses)
        self.weighting.scale_accumulated()

    def _exchange_in_backward(self) -> None:
        """Run the deferred backward pass, which sends each bucket as soon as it is complete."""
        module = self._sync.module
        loss = self.totals.deferred_loss
        assert isinstance(module, StepDDP) and loss is not None
        self.totals.deferred_loss = None
        with detect_lost_peers(), self._sync.micro_batch(last=True):
            self._begin_exchange()
            module.forget_earlier_passes()
            share = self.weighting.rank_share
            self.begin_backward(is_last=True)
            try:
                with script_default_device():
                    module.backward(loss if share == 1.0 else loss * share)
            except Exception as error:
                # After the last gradient, the other ranks would apply a step whose exchange this one has not awaited.
                if not (is_out_of_memory(error) and module.can_send_nan):
                    raise
                self.totals.memory_error = str(error).partition("\n")[0] or type(error).__name__
            finally:
                self.end_backward()
            # The other ranks wait for the remaining buckets. Those need the memory that the graph still holds.
            if self.totals.memory_error:
                del loss
                free_memory(self._session.device)
                module.send_nan()

    def _exchange_accumulated(self) -> None:
        with detect_lost_peers():
            self._begin_exchange()
            if self.kind.is_local:
                return
            self._measure_own_norm()
            if isinstance(self._sync.module, StepDDP):
                with self.clock.phase("stall"), self._sync.micro_batch(last=True):
                    self._sync.module.exchange()

    def begin_step(self, kind: SynchronousStep, *, is_retry: bool) -> None:
        """Start a step of this kind."""
        self.kind = kind
        self.is_retry = is_retry
        if self._sync.ranks > 1:  # Only then can the shares become unequal.
            self.statistics.check_batch_norm()
        if self._gradient_clock is not None:
            self._gradient_clock.update_hooks()

    def add_weight(self, weight: float, tokens: int | torch.Tensor) -> None:
        """Count the denominator and the tokens of one mean loss."""
        self.totals.tokens = self.totals.tokens + tokens
        self.totals.denominators.append(weight)
        check_weight(weight)
        self.weighting.add(weight)

    def add_mean(self, loss: float, weight: float, tokens: int, *, in_fp16: bool) -> None:
        """Record that `.grad` holds the gradient of this mean loss, which covers the rank's whole share."""
        self.add_weight(weight, tokens)
        self.totals.losses.append(torch.tensor(loss))
        self.totals.has_gradient = True
        self.totals.in_fp16 = in_fp16

    def set_rank_weight(self) -> None:
        """Set this rank's weight in the gradient average before the exchange starts."""
        self._sync.weight = self.weighting.total
        if self.weighting.lacks_previous_total:
            with self.clock.phase("stall"):
                self.weighting.set_total(self._collectives.sum(self.weighting.total)[0])

    def begin_backward(self, *, is_last: bool) -> None:
        """Start timing a backward pass, and watching its gradients."""
        self._backward_began = self.clock.mark()
        self._in_backward = True
        self._is_last_backward = is_last

    def end_backward(self) -> None:
        """End the timing. The time after the last gradient was spent waiting for other ranks."""
        self._in_backward = False
        begin = self._backward_began
        end = self.clock.mark()
        ready = end if self._gradient_clock is None else self._gradient_clock.take(begin)
        self._last_gradient = ready
        self.clock.add(("backward", "stall"), begin, ready, end)

    def begin_external_passes(self) -> None:
        """Start timing the computation of a source that calls the model itself. The codec "auto" needs that time."""
        self._sync.mark_forward()

    @contextlib.contextmanager
    def external_backward(self) -> Iterator[None]:
        """Wrap code that calls the model and `Tensor.backward` itself. Nothing is sent before `exchange`."""
        module = self._sync.module
        weights = self._sync.micro_batch(last=False) if self.kind.is_local else NULL_CONTEXT
        with weights, module.accumulating() if isinstance(module, StepDDP) else NULL_CONTEXT:
            yield

    def start_reading_norm(self, loss_scale: float) -> HostCopy | None:
        """Start copying the norm of this rank's mean gradient to the host, if the exchange has overwritten that."""
        if self._own_norm is None or self.has_own_gradient:
            return None
        return HostCopy(self._own_norm.take(self._session.device) / (loss_scale * self.weighting.rank_share))

    def discard(self) -> None:
        """Restore the buffers, and drop the gradient and its totals."""
        self.buffers.restore()
        self.statistics.discard()
        clear_gradients(self._state.optimizer)
        self.reset_totals()

    def reset_totals(self) -> None:
        """Forget the micro-batches that were counted."""
        self.totals = StepTotals()
        self.weighting.begin()

    def close(self) -> None:
        """Remove the gradient hooks."""
        if self._gradient_clock is not None:
            self._gradient_clock.close()

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """Measure a gradient before it is sent, and abort backward if a peer was lost. Local steps need neither."""
        if not self._in_backward or self._sync.local_steps:
            return
        if self._own_norm is not None and self._is_last_backward and not self.kind.is_hidden:
            self._own_norm.add(parameter)
        if self._session.is_elastic:
            self._session.raise_if_interrupted()
