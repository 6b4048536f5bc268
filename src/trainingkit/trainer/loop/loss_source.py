"""The `GradientSource` of recipes and of `attach`, which calls a loss function and runs backward on its result.

DDP's communication hook exchanges the gradients inside the step's last backward pass. If a pass runs out of memory
before that, this rank repeats its micro-batches alone, with less memory (`trainer/memory/fitting.py`). Later it can
only send NaN, and the guards decide.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.cluster.default_device import script_default_device
from trainingkit.compat.distributed import count_collectives
from trainingkit.data.batch import RankBatch
from trainingkit.device import is_gpu, keep_host_values
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.models.packing import is_token_batch
from trainingkit.sync.contract import NULL_CONTEXT, Sync
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.gradients.step_ddp import StepDDP, backward
from trainingkit.trainer.batch import count_tokens_on_device, to_device
from trainingkit.trainer.loop.accumulation import Accumulator, StartOver
from trainingkit.trainer.loop.denominators import DenominatorPredictor
from trainingkit.trainer.loop.guards import OutOfMemoryCatcher, can_retry_in_fp32, poison_gradients
from trainingkit.trainer.loss import LossFn, detached_loss_error, find_loss, loss_weight
from trainingkit.trainer.memory.fitting import MemoryFitter
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.step_result import MicroBatch
from trainingkit.trainer.state.train_state import TrainState

UNEQUAL_BATCH = (
    "TrainingKit has changed this rank's batch size to balance the ranks' speeds. "
    'If the loss function needs a fixed size, pass {"balance": "off"} in the settings of attach.'
)


class LossSource:
    """Computes the batches that `Kit.step` submits. A step has `step.accumulate` micro-batches, or one `RankBatch`.

    Args:
        fitter: Fits the micro-batches into memory. It is None for a script and with model parallelism.
        reduces_loss: Whether the loss is averaged over ranks, which needs its denominator.
        is_audited: Whether `FaultGuard` may need a step's inputs.
        notify: Receives notices for the user.

    Attributes:
        keeps_inputs: Whether micro-batches are kept for a retry.
        loader_batches: The number of batches that the current step takes from the loader.
        has_loss_in_backward: Whether the loss is known only after backward, as in a pipeline.
    """

    def __init__(
        self,
        state: TrainState,
        session: Session,
        sync: Sync,
        accumulator: Accumulator,
        *,
        fitter: MemoryFitter | None,
        reduces_loss: bool,
        is_audited: bool,
        notify: Callable[[str], object],
    ) -> None:
        self._state = state
        self._session = session
        self._sync = sync
        self._accumulator = accumulator
        self._fitter = fitter
        self._reduces_loss = reduces_loss
        self._on_gpu = is_gpu(session.device)
        self._has_peers = session.world_size > 1
        self._has_split_replicas = state.parallel is not None and state.parallel.mesh.degrees.replicate > 1
        self._chunked_heads = chunked_heads(state.model)
        self._micro_batch_count = state.config.step.accumulate
        self._infers_weights = reduces_loss or self._micro_batch_count > 1
        self._submitted: Sequence[MicroBatch] = ()
        self._earlier: Sequence[MicroBatch] = ()
        self._is_padding = False
        self._can_repeat = False
        self._has_sent_control = False
        # A GPU repeats a step whose loss denominator was mispredicted.
        self.keeps_inputs = self._on_gpu or can_retry_in_fp32(state) or is_audited
        self.loader_batches = self._micro_batch_count
        self.has_loss_in_backward = state.parallel is not None and state.parallel.stages is not None
        self.predictor = DenominatorPredictor(notify)
        self.out_of_memory = OutOfMemoryCatcher(session.device, self._survives_out_of_memory)

    def submit(self, loss_fn: LossFn, batch: Any, weight: float | None) -> None:
        """Set the next micro-batch or `RankBatch`. A `weight` of None is inferred from the loss and the batch."""
        self._submitted = [MicroBatch(loss_fn, batch, 0.0 if self._is_padding else weight)]
        self._can_repeat = self._fitter is not None

    def resubmit(self, micro_batches: Sequence[MicroBatch]) -> None:
        """Set the micro-batches of a step that a guard has asked to compute again."""
        self._submitted = micro_batches
        self._can_repeat = False

    def expect_micro_batches(self, count: int, *, are_padding: bool = False) -> None:
        """Make the next step consist of `count` micro-batches from one loader batch. Padding gets a weight of zero."""
        self._micro_batch_count = count
        self._infers_weights = self._reduces_loss or count > 1
        self.loader_batches = 1
        self._accumulator.weighting.resize(count)
        self._is_padding = are_padding

    def load_batch(self, batch: Any) -> Any:
        """Return the next micro-batch on the device, without waiting for the copy."""
        if isinstance(batch, RankBatch):  # Its micro-batches are loaded one at a time.
            return batch
        on_device = to_device(batch, self._session.device)
        if self._on_gpu and isinstance(batch, dict) and is_token_batch(batch):  # Packing reads it on the host.
            for name, tensor in batch.items():
                keep_host_values(on_device[name], tensor)
        if self._on_gpu and self._infers_weights:
            self.predictor.count_on_host(batch, on_device)
        return on_device

    def plan(self, accumulator: Accumulator) -> None:
        """Note the step's earlier micro-batches, which a repetition needs. The loader has dealt the samples."""
        totals = accumulator.totals
        completed = len(totals.losses)
        if not completed:
            self.out_of_memory.reset()
        if totals.denominators[completed:]:  # The script has caught an earlier error.
            del totals.denominators[completed:]
            accumulator.weighting.begin(totals.denominators)
        self._earlier = list(totals.inputs)
        self._can_repeat = self._can_repeat and len(self._earlier) == completed
        self._has_sent_control = False

    def micro_batches(self) -> Iterator[MicroBatch]:
        """Yield the submitted micro-batches. A `RankBatch` is grouped into ones that fit."""
        for submitted in self._submitted:
            share = submitted.batch
            if not isinstance(share, RankBatch):
                yield submitted
                continue
            batches = share.micro_batches if self._fitter is None else self._fitter.micro_batches(share)
            self.expect_micro_batches(len(batches))
            for number, batch in enumerate(batches, start=1):
                self._expire_logits()
                with self._state.clock.phase("input"):
                    on_device = self.load_batch(batch)
                is_filler = share.has_filler and number == len(batches)
                yield submitted._replace(batch=on_device, weight=0.0 if is_filler else submitted.weight)

    def accumulate(self, micro_batch: MicroBatch) -> None:
        """Run forward and backward. The step's last backward pass also exchanges the gradients.

        Raises:
            StartOver: If a pass ran out of memory before the exchange began, and can be repeated.
        """
        accumulator = self._accumulator
        is_last = len(accumulator.totals.losses) == self._micro_batch_count - 1
        is_idle = self._has_peers and self._state.balance.is_idle
        fitted = NULL_CONTEXT
        if self._fitter is not None and not (is_idle or self.out_of_memory.caught):
            fitted = self._fitter.plan(micro_batch.batch, in_fp32=accumulator.is_retry)
        if accumulator.statistics.is_active:
            fitted = self._collecting_statistics(micro_batch, fitted)
        with fitted, detect_lost_peers(), self._sync.micro_batch(last=is_last), self._state.compute.weights():
            loss = self._compute_loss(micro_batch, is_idle=is_idle)
            scaled_loss = self._prepare_backward(loss, is_last=is_last)
            if self._needs_backward(scaled_loss):
                accumulator.begin_backward(is_last=is_last)
                try:
                    with self.out_of_memory, script_default_device():
                        backward(self._sync.module, scaled_loss)
                finally:
                    accumulator.end_backward()
            loss = self._end_backward(loss, is_last=is_last)
            computed = accumulator.clock.mark() if is_last and self._has_split_replicas else None
        if computed is not None:  # Split replicas wait for each other when they leave `micro_batch`.
            accumulator.clock.add(("stall",), computed, accumulator.clock.mark())
        accumulator.totals.losses.append(loss.detach())
        accumulator.totals.is_exchanged = is_last
        if self.keeps_inputs:
            accumulator.totals.keep_for_retry(micro_batch)

    def finish(self) -> bool:
        """Return whether the step's last micro-batch has run."""
        return self._accumulator.totals.is_exchanged

    def confirm(self, _grad_norm: float) -> bool:
        """Return True, because only the guards judge such a gradient."""
        return True

    def recover(self) -> None:
        """Reduce the memory of the next attempt, which starts at the step's first micro-batch."""
        self._expire_logits()
        self._submitted = [*self._earlier, self._submitted[-1]]
        self._can_repeat = self._fitter is not None and self._fitter.recover()
        if self._can_repeat:  # Otherwise, the repetition only sends NaN, and the guards decide.
            self.out_of_memory.reset()

    def release(self) -> None:
        """Drop the inputs and the logits."""
        self._submitted = ()
        self._earlier = ()
        if self._chunked_heads:
            self._expire_logits()

    @contextlib.contextmanager
    def _collecting_statistics(self, micro_batch: MicroBatch, fitted: AbstractContextManager[Any]) -> Iterator[None]:
        """Collect the model's statistics of one micro-batch, within the context that fits it into memory."""
        is_whole_batch = self._micro_batch_count == 1 and not self._has_peers
        statistics = self._accumulator.statistics
        with fitted, statistics.collecting(counts=micro_batch.weight != 0, is_whole_batch=is_whole_batch):
            yield

    def _compute_loss(self, micro_batch: MicroBatch, *, is_idle: bool) -> torch.Tensor:
        """Return the loss, and count its weight. A rank without a loss returns NaN, and still joins the exchange."""
        totals = self._accumulator.totals
        if is_idle:
            totals.denominators.append(0.0)
            return self._nan_loss()
        forward = self._forward_watched if self._state.balance.is_unrequested else self._forward
        loss = self.out_of_memory.run(forward, micro_batch)
        if loss is None:
            if self._can_repeat:
                raise StartOver
            loss = self._nan_loss()
        tokens = 0 if micro_batch.weight == 0 else count_tokens_on_device(micro_batch.batch)
        self._accumulator.add_weight(self._find_weight(loss, micro_batch), tokens)
        if self._state.flops is not None:
            totals.flops += self._state.flops.count(micro_batch.batch)
        totals.has_gradient = totals.has_gradient or loss.requires_grad
        return loss

    def _forward(self, micro_batch: MicroBatch) -> torch.Tensor:
        clock = self._state.clock
        begin = clock.mark()
        with script_default_device(), self._state.compute.forward():
            loss = find_loss(micro_batch.loss_fn(self._sync.module, micro_batch.batch))
        clock.add(("forward",), begin, clock.mark())
        return loss

    def _forward_watched(self, micro_batch: MicroBatch) -> torch.Tensor:
        """Run a script's loss function, and notice if it communicates or fails on another batch size."""
        balance = self._state.balance
        collectives = count_collectives(dist.group.WORLD)
        try:
            loss = self._forward(micro_batch)
        except Exception as error:
            if balance.splits_unequally:
                error.add_note(UNEQUAL_BATCH)
            raise
        balance.note_loss_call(has_communicated=count_collectives(dist.group.WORLD) != collectives)
        return loss

    def _find_weight(self, loss: torch.Tensor, micro_batch: MicroBatch) -> float:
        if micro_batch.weight is not None:
            return float(micro_batch.weight)
        if not self._infers_weights:
            return 1.0
        if self._on_gpu:
            return self.predictor.weigh(loss, micro_batch.batch)
        return float(loss_weight(loss, micro_batch.batch))

    def _prepare_backward(self, loss: torch.Tensor, *, is_last: bool) -> torch.Tensor:
        """Return the weighted and scaled loss. The control all-reduce starts now, to overlap with the last backward."""
        accumulator = self._accumulator
        if is_last:
            accumulator.set_rank_weight()
            if not (self.has_loss_in_backward or self._has_sent_control):
                self._start_control(loss)
        scaled_loss = accumulator.weighting.scale_loss(loss, accumulator.totals.denominators[-1], last=is_last)
        if self._state.scaler is None:
            return scaled_loss
        return scaled_loss.float() * self._state.scaler.get_scale()

    def _needs_backward(self, loss: torch.Tensor) -> bool:
        if self.out_of_memory.caught:
            return False
        if loss.requires_grad or isinstance(self._sync.module, StepDDP):
            return True
        if not self._accumulator.kind.is_local:
            raise detached_loss_error("this rank")
        return False  # In a local step, a missing gradient counts as zero.

    def _end_backward(self, loss: torch.Tensor, *, is_last: bool) -> torch.Tensor:
        """Return the loss to report. After running out of memory, start over or make all ranks skip the step."""
        if is_last and self.has_loss_in_backward:
            self._start_control(loss)
        if not self.out_of_memory.caught:
            return loss
        self.out_of_memory.free_if_caught()
        is_local = self._accumulator.kind.is_local
        has_begun_exchange = is_last and self._has_peers and not is_local
        if self._can_repeat and not has_begun_exchange:
            raise StartOver
        if is_last:
            poison_gradients(self._sync, self._state.model, is_local=is_local)
        return self._nan_loss()

    def _start_control(self, last_loss: torch.Tensor) -> None:
        self._accumulator.start_control([*self._accumulator.totals.losses, last_loss.detach()])
        self._has_sent_control = True

    def _survives_out_of_memory(self) -> bool:
        """Return whether the step can be repeated with less memory, or is a skippable fp32 retry."""
        can_skip = self._sync.ranks == 1 or isinstance(self._sync.module, StepDDP)
        can_fit = self._fitter is not None and self._state.position.rewindable_loader is not None
        return can_fit or self._state.balance.can_shrink_batch or (self._accumulator.is_retry and can_skip)

    def _expire_logits(self) -> None:
        for head in self._chunked_heads:
            head.expire()

    def _nan_loss(self) -> torch.Tensor:
        return torch.full((), math.nan, device=self._session.device, requires_grad=True)
