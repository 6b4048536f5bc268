"""Recompute a failed mixed-precision step in fp32, so that its batch is not lost, and adapt to the cause.

    fp32 succeeds, the first loss was finite   a gradient overflowed fp16: the loss scale may decrease
    fp32 succeeds, the first loss was not      a module's output overflowed: it runs in fp32 from now on
    fp32 fails too                             the batch or the model is at fault: skip, and keep the loss scale

There is no retry in a local step, because the other ranks do not wait, nor with model parallelism. There the step is
skipped, and the loss scale decreases without a measurement.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from dataclasses import dataclass

from torch import nn

from trainingkit.precision.compute import ComputePrecision
from trainingkit.precision.overflow import OverflowSearch
from trainingkit.precision.scaler import LossScaler
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.loop.control import Collectives
from trainingkit.trainer.loop.guards.base import Commit, Retry, Skip, StepGuard, Verdict
from trainingkit.trainer.loop.step_result import Attempt

EVENT = "precision"


@dataclass(frozen=True)
class Overflows:
    """The modules whose fp32 outputs or gradients exceed the low-precision range, each with its largest magnitude."""

    outputs: dict[str, float]
    gradients: dict[str, float]
    largest_gradient: float


class Fp32Retry(StepGuard):
    """Retries skipped steps in fp32, and adjusts the loss scale after every step."""

    def __init__(
        self,
        model: nn.Module,
        compute: ComputePrecision,
        scaler: LossScaler | None,
        collectives: Collectives,
        events: Dispatcher,
    ) -> None:
        self._model = model
        self._compute = compute
        self._scaler = scaler
        self._collectives = collectives
        self._events = events
        self._loss_was_finite = True
        self._spike: str | None = None
        self._overflows = Overflows({}, {}, 0.0)

    def check(self, attempt: Attempt, verdict: Verdict) -> Verdict:
        """Turn a first skip into a retry if every rank still has the step's micro-batches."""
        if not isinstance(verdict, Skip) or attempt.is_retry:
            return verdict
        self._loss_was_finite = math.isfinite(attempt.loss)
        if attempt.is_local:
            return verdict
        without_inputs, bad_losses = self._collectives.sum(not attempt.micro_batches, not self._loss_was_finite)
        self._loss_was_finite = not bad_losses
        self._spike = verdict.reason if math.isfinite(attempt.grad_norm) else None
        return verdict if without_inputs else Retry(verdict.reason, attempt.micro_batches, self._in_fp32)

    def after_step(self, attempt: Attempt, verdict: Verdict) -> None:
        """Adjust the loss scale, or act on what the retry has shown."""
        committed = isinstance(verdict, Commit)
        if attempt.is_retry:
            self._after_retry(attempt, committed=committed)
        elif self._scaler is not None and committed:
            self._scaler.record_finite_step()
        elif self._scaler is not None and self._loss_was_finite and not math.isfinite(attempt.grad_norm):
            self._scaler.record_overflow()

    @contextlib.contextmanager
    def _in_fp32(self) -> Iterator[None]:
        """Run in fp32, then gather the overflows of all ranks."""
        with OverflowSearch(self._model, self._compute.largest) as search, self._compute.force_fp32():
            yield
        own = (search.innermost(search.values), search.innermost(search.gradients), search.largest)
        outputs, gradients, largest = zip(*self._collectives.gather(own, doing="comparing overflows"), strict=True)
        self._overflows = Overflows(
            dict(pair for rank in outputs for pair in rank),
            dict(pair for rank in gradients for pair in rank),
            max(largest),
        )

    def _after_retry(self, attempt: Attempt, *, committed: bool) -> None:
        step = attempt.step
        if committed and self._spike is not None:
            text = f"Step {step} was recomputed in fp32, where it is not a spike. First attempt: {self._spike}."
        elif committed:
            text = f"Step {step} was recomputed in fp32: {self._adapt(step)}"
        elif math.isfinite(attempt.grad_norm):
            return
        elif self._collectives.any(attempt.out_of_memory):
            text = f"Step {step} ran out of memory in fp32, so it is skipped."
        else:
            outputs = self._overflows.outputs
            where = f", first in {_format_module_name(next(iter(outputs)))}" if outputs else ""
            text = f"Step {step} also produces NaN or Inf in fp32{where}."
        self._events.notify(EVENT, text)

    def _adapt(self, step: int) -> str:
        """Lower the loss scale or keep the overflowing modules in fp32, and return a description of the change."""
        found, scaler = self._overflows, self._scaler
        in_backward = self._loss_was_finite and (found.gradients or not found.outputs)
        if in_backward and scaler is not None and not scaler.at_minimum:
            where = f" in {_format_module_name(next(iter(found.gradients)))}" if found.gradients else ""
            before = scaler.get_scale()
            fell = scaler.record_overflow(found.largest_gradient if found.gradients else None)
            scale = f"falls from {before:g} to {scaler.get_scale():g}" if fell else f"stays at {before:g}"
            return f"a gradient was too large for fp16{where}. The loss scale {scale}."
        modules = found.gradients if in_backward else found.outputs
        if not modules:
            return "a value was NaN or Inf, but no module's output shows where."
        names = list(dict.fromkeys(map(self._nearest_low_precision, modules)))
        what = "gradient" if in_backward else "output"
        reason = (
            f"the {what} of {_format_module_name(names[0])} reached {next(iter(modules.values())):.3g} in step {step}"
        )
        self._compute.pin_to_fp32(names)
        self._events.record_decision(step, EVENT, dict.fromkeys(names, "fp32"), reason)
        return f"{reason}. From now on, {' and '.join(map(_format_module_name, names))} will run in fp32."

    def _nearest_low_precision(self, name: str) -> str:
        """Return the module, or its nearest ancestor, that is not yet kept in fp32."""
        kept = self._compute.state_dict().get("high", ())
        while name and name in kept:
            name = name.rpartition(".")[0]
        return name


def _format_module_name(name: str) -> str:
    return f"`{name}`" if name else "the whole model"
