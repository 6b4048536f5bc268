"""The values that pass through a step: its micro-batches, the attempt that guards check, and the final result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from trainingkit.sync.contract import SyncStats
from trainingkit.trainer.loss import LossFn
from trainingkit.trainer.state.control import Control


class MicroBatch(NamedTuple):
    """The arguments of one call of `Kit.step`."""

    loss_fn: LossFn
    batch: Any
    weight: float | None


@dataclass(slots=True)
class Attempt:
    """A step whose gradients are reduced and clipped, but not yet applied.

    Attributes:
        step: The step number, starting at 1.
        loss: The mean loss on this rank.
        grad_norm: The unscaled norm before clipping. It is bitwise equal on all ranks, except in a local step.
        is_local: Whether this is a local or hidden step, on which each replica decides independently.
        is_retry: Whether a guard asked to recompute these micro-batches a final time.
        out_of_memory: Whether this rank ran out of memory. If so, `grad_norm` is NaN.
        micro_batches: The inputs, or nothing if the engine did not keep them for a retry.
        mispredicted: Whether this rank predicted a loss denominator wrongly. If so, `grad_norm` is NaN.
        tokens: The number of tokens on this rank.
        global_loss: The mean loss over all ranks, if a spike detector will compare it. It is 0 for a pipeline, whose
            spikes are detected by the norm alone.
        own_norm: The unscaled norm of this rank's gradient before the exchange, if `FaultGuard` needs it.
        denominators: The denominator of each micro-batch's mean loss.
        in_fp16: Whether a script has computed the gradient under its own fp16 autocast.
        flops: As in `StepTotals`.
    """

    step: int
    loss: float
    grad_norm: float
    is_local: bool
    is_retry: bool
    out_of_memory: bool
    micro_batches: Sequence[MicroBatch]
    mispredicted: bool = False
    tokens: int = 0
    global_loss: float = 0.0
    own_norm: float = 0.0
    denominators: Sequence[float] = ()
    in_fp16: bool = False
    flops: float = 0.0


@dataclass(slots=True)
class StepResult:
    """A finished step on this rank, as callbacks, the journal and snapshots need it.

    Attributes:
        loss: The mean loss on this rank.
        tokens: The number of tokens on this rank.
        grad_norm: The unscaled norm before clipping.
        committed: Whether the update was applied.
        reason: Why the update was skipped, or None.
        stats: The cost of the gradient exchange.
        lrs: The learning rate of each parameter group.
        groups: The other settings of each parameter group, if a journal records them.
        probe: Checksums of the parameters and the optimizer state before the update, if a journal records them.
        control: The sums of the control all-reduce. After a local step they are those of the previous step, so that
            no rank has to wait.
        factors: The clipping factor of each tensor, with adaptive clipping.
        is_hidden: Whether the exchange is still in flight. The norm and the verdict are then this rank's own.
    """

    loss: float
    tokens: int
    grad_norm: float
    committed: bool
    reason: str | None
    stats: SyncStats
    lrs: list[float]
    groups: tuple[Mapping[str, Any], ...]
    probe: dict[str, int]
    control: Control
    factors: Mapping[str, float]
    is_hidden: bool = False
