"""A pipeline that is called like a model: `loss = pipeline(**batch); loss.backward()`.

A schedule interleaves forward and backward passes, so all work happens inside `backward`. The loss has its value on
every rank once that returns. With gradients disabled, the batch passes through the stages once. The last stage's rank
then gets the model's output, and the other ranks get None.

The gradients of the micro-batches must add up to the gradient of the whole batch. Each loss must therefore be weighted
by its own denominator, which is known only after its forward pass: a causal model ignores the first label of each row,
and class weights change the sum. But backward starts before the last micro-batch has run. So losses are divided by the
batch's label count, and `MeshSync` corrects for the true total at the end of the step.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.compat.parallel import ResizableBuffers, allow_schedule_in_backward
from trainingkit.models.forward_wrappers import Slot, is_wrapped
from trainingkit.parallel.boundary import UNCOMPRESSED, CompressedStage, StageLink
from trainingkit.parallel.context.split import slice_length
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.micro_batches import BatchDivider, MicroBatches, count_rows
from trainingkit.parallel.stage import Stage
from trainingkit.parallel.stage_planning import ScheduleSpec
from trainingkit.parallel.tied_rows import TiedRows

CountLabels = Callable[[Mapping[str, Any]], float]
Denominator = Callable[[torch.Tensor, Mapping[str, Any]], float]

SEED_RANGE = 1 << 40
Timer = Callable[[str, str], contextlib.AbstractContextManager[None]]


@dataclass(frozen=True)
class Weighting:
    """Describes how a micro-batch's loss is weighted within its batch.

    Args:
        count: Counts the labels or samples of a batch.
        denominator: Returns the number of terms that a computed loss averages. None uses `count`.
        reference: The count and denominator of one sample, equal on all ranks. Denominators are scaled by their ratio,
            so that batches without padding need no correction and are not rounded a second time.
    """

    count: CountLabels
    denominator: Denominator | None = None
    reference: tuple[float, float] = (1.0, 1.0)

    def weight(self, loss: torch.Tensor, batch: Mapping[str, Any]) -> float:
        """Return the micro-batch's weight: the denominator of its mean loss, in the units that `count` returns."""
        if self.denominator is None:
            return self.count(batch)
        return self.denominator(loss, batch) * self.reference[0] / self.reference[1]


class MicroBatchLosses:
    """Collects the weighted losses of one batch on the last stage.

    Args:
        scale: The factor for all gradients.
    """

    def __init__(
        self, weighting: Weighting, batch: Mapping[str, Any], micro_batches: int | MicroBatches, scale: torch.Tensor
    ) -> None:
        divided = MicroBatches.equal(batch, micro_batches) if isinstance(micro_batches, int) else micro_batches
        self._batches = divided.parts[: divided.real]
        self._batch = batch
        self._weighting = weighting
        self._scale = scale
        self._results: dict[int, tuple[torch.Tensor, float]] = {}

    @functools.cached_property
    def _count(self) -> float:
        """The batch's label count. Counting waits for the GPU, so only the last stage does it."""
        return max(1.0, self._weighting.count(self._batch))

    def add(self, index: int, loss: torch.Tensor) -> torch.Tensor:
        """Record a micro-batch's loss and return the value to call backward on.

        A second call with the same index replaces the first, which came from PyTorch's shape inference.
        """
        weight = self._weighting.weight(loss, self._batches[index]) if index < len(self._batches) else 0.0
        share = torch.full((), weight, dtype=torch.float32, device=loss.device) / self._count
        if not weight:
            loss = loss.nan_to_num()  # the mean over no labels is NaN
        self._results[index] = (loss.detach() * share, weight)
        return loss * (share * self._scale)

    def totals(self) -> list[float]:
        """Return the total weighted loss, and the total weight per label. Both are 0 except on the last stage."""
        if not self._results:
            return [0.0, 0.0]
        losses, weights = zip(*self._results.values(), strict=True)
        return [float(torch.stack(losses).sum()), sum(weights) / self._count]


class Pipeline(nn.Module):
    """Runs this rank's stages with a PyTorch pipeline schedule.

    Args:
        local_stages: This rank's stages by index.
        stages: The total number of stages.
        micro_batches: The number of micro-batches per batch.
        weighting: Determines how much each micro-batch counts.
        boundary: The format of activations between stages; see `StageLink`.
        hidden: Names of the full model's hidden matrices (see `optim.roles`) and hidden linear layers.
        tied_rows: This rank's end of the exchange of a tied embedding's rows, if it takes part in one.
        divider: Chooses the micro-batches of each batch. Without it, there are `micro_batches` equal ones.

    Attributes:
        timer: Times each pass. It takes "forward" or "backward", and a label such as "forward 3 in stage 0".
        weight_ratio: The last batch's true weight divided by its estimate, the count of its labels.
    """

    def __init__(
        self,
        local_stages: Mapping[int, Stage],
        stages: int,
        *,
        spec: ScheduleSpec,
        mesh: Mesh,
        micro_batches: int,
        weighting: Weighting,
        boundary: str = UNCOMPRESSED,
        hidden: Collection[str] = (),
        tied_rows: TiedRows | None = None,
        divider: BatchDivider | None = None,
    ) -> None:
        super().__init__()
        self.stages = nn.ModuleDict({str(number): stage for number, stage in local_stages.items()})
        self._local_stages = dict(local_stages)
        self._stage_count = stages
        self._spec = spec
        self._mesh = mesh
        self._micro_batches = micro_batches
        self._weighting = weighting
        self._hidden = frozenset(hidden)
        self._tied_rows = tied_rows
        self._divider = divider
        self._usual_samples = 0
        self._share_divider: BatchDivider | None = None
        self._tokens = 0, 0
        self.link = StageLink(boundary, mesh)
        self.codec = self.link.format.codec
        self.timer: Timer = lambda _phase, _name: contextlib.nullcontext()
        self._schedules: dict[Any, tuple[Any, list[TimedStage]]] = {}
        self._losses: MicroBatchLosses | None = None
        self.weight_ratio = 1.0

    def forward(self, **batch: Any) -> Any:
        """Return a loss whose value is set by its backward pass, or the model's output under `no_grad`."""
        if not torch.is_grad_enabled():
            with self._with_tied_rows(batch):
                return self._evaluate(batch)
        device = next(self.parameters()).device
        anchor = torch.zeros((), device=device, requires_grad=True)
        # The schedule runs during backward, after the caller has left its autocast context.
        dtype = torch.get_autocast_dtype(device.type) if torch.is_autocast_enabled(device.type) else None
        return _Loss.apply(anchor, lambda scale: self._train(batch, scale, dtype))

    def expect_batches(self, samples: int) -> int:
        """Give batches of any size the same micro-batch size as one of `samples`, and return that size.

        The size of each batch must be a multiple of the result.
        """
        if self._divider is not None and self._divider.by_length:
            return 1
        size = samples // self._micro_batches if self._divider is None else self._divider.equal_size(samples)
        self._usual_samples = samples
        self._share_divider = BatchDivider(self._mesh.degrees.pipeline, fewest=1, max_samples=size, by_length=False)
        return size

    def hidden_layers_of_full_model(self) -> list[nn.Module]:
        """Return the full model's hidden linear layers that are on this rank."""
        named = (each for stage in self._local_stages.values() for each in stage.model.named_modules())
        return [module for name, module in named if name in self._hidden]

    def hidden_matrices(self) -> list[nn.Parameter]:
        """Return the full model's hidden matrices that are on this rank."""
        named = (each for stage in self._local_stages.values() for each in stage.model.named_parameters())
        return [parameter for name, parameter in named if name in self._hidden]

    def forget_schedules(self) -> None:
        """Discard PyTorch's schedules and stages, which keep a process group. All ranks of a replica must call this."""
        self._schedules.clear()
        self._losses = None
        self._tokens = 0, 0

    def take_token_counts(self) -> tuple[int, int]:
        """Return the tokens that training has computed since the last call, and the real tokens of its samples."""
        tokens, self._tokens = self._tokens, (0, 0)
        return tokens

    def local_loss(self, batch: Mapping[str, Any], autocast: Callable[[], Any]) -> Callable[[], torch.Tensor]:
        """Run a batch forward and backward in eval mode. All ranks must call this, and each must have one stage.

        Returns:
            A function that repeats this rank's forward pass alone. Its result has the gradients of the model's loss.
        """
        ((own, stage),) = self._local_stages.items()
        device, inputs, outputs, upstream, gradients = next(self.parameters()).device, (), (), (), ()

        def loss_of(output: Any) -> torch.Tensor:
            if stage.is_last:
                return output.loss
            return torch.stack(
                [(x * gradient).float().sum() for x, gradient in zip(output, upstream, strict=True)]
            ).sum()

        with torch.no_grad(), self._with_tied_rows(batch):
            for number in range(self._stage_count):
                if number == own:
                    with torch.set_grad_enabled(own > 0), autocast():
                        outputs = stage(*(each.requires_grad_() for each in inputs), **batch)
                if number + 1 < self._stage_count:
                    inputs = self.link.pass_on(outputs, number, number + 1, device) or inputs
        for number in range(self._stage_count - 1, 0, -1):
            if number == own:
                gradients = torch.autograd.grad(loss_of(outputs), inputs, materialize_grads=True)
            upstream = self.link.pass_on(gradients, number, number - 1, device) or upstream
        return lambda: loss_of(stage(*inputs, **batch))

    def _train(self, batch: Mapping[str, Any], scale: torch.Tensor, dtype: torch.dtype | None) -> float:
        """Run forward and backward for all micro-batches, and return the mean loss, or 0 without any labels."""
        device = next(self.parameters()).device
        divider = self._divider
        if self._share_divider is not None and count_rows(batch) != self._usual_samples:
            divider = self._share_divider
        if divider is None:
            divided = MicroBatches.equal(batch, self._micro_batches)
        else:
            divided = divider.divide(batch, next(iter(self._local_stages.values())).model, self._schedulable)
        losses = self._losses = MicroBatchLosses(self._weighting, batch, divided, scale)
        seed = torch.randint(SEED_RANGE, (), device="cpu")
        dist.broadcast(seed, group_src=0, group=self._mesh.host_group("pipeline"))
        for stage in self._local_stages.values():
            stage.begin(int(seed), device.type, dtype, divided.real)
        schedule, stages = self._schedule(divided, dtype)
        with self._with_tied_rows(batch), contextlib.ExitStack() as running:
            for each in stages if divided.shapes else ():
                running.enter_context(each.with_varying_shapes(divided))
            self.link.run(schedule, target=torch.arange(len(divided.parts)), return_outputs=False, **divided.scheduled)
        computed, real = divided.count_tokens()
        self._tokens = self._tokens[0] + computed, self._tokens[1] + real
        totals = torch.tensor(losses.totals(), dtype=torch.float64, device="cpu")
        last_rank = self._rank_of(self._stage_count - 1)
        dist.broadcast(totals, group_src=last_rank, group=self._mesh.host_group("pipeline"))
        loss, self.weight_ratio = totals.tolist()
        return loss / self.weight_ratio if self.weight_ratio else 0.0

    def _schedulable(self, count: int) -> int:
        """Round a number of micro-batches up to one that the schedule supports and that all shard ranks share."""
        if self._mesh.size("shard") > 1:
            largest = torch.tensor(count, device="cpu")
            dist.all_reduce(largest, dist.ReduceOp.MAX, self._mesh.host_group("shard"))
            count = int(largest)
        ranks = self._mesh.degrees.pipeline
        return max(ranks, count) if self._spec.chunks == 1 else count + -count % ranks

    def _schedule(self, divided: MicroBatches, dtype: torch.dtype | None) -> tuple[Any, list[TimedStage]]:
        """Return the cached PyTorch schedule for these micro-batches and this autocast dtype, and its stages."""
        batch, count = divided.scheduled, len(divided.parts)
        shapes = tuple((name, tuple(value.shape)) for name, value in batch.items() if isinstance(value, torch.Tensor))
        # A new schedule infers shapes in an extra pass, whose FSDP collectives all shard ranks must join.
        if self._mesh.sum_number((shapes, count, dtype) not in self._schedules, "shard"):
            device = next(self.parameters()).device
            slices = self._mesh.degrees.context
            stages = [
                TimedStage(stage, number, self._stage_count, device, link=self.link, timer=self._timed, slices=slices)
                for number, stage in self._local_stages.items()
            ]
            stage_or_stages: Any = stages if self._spec.chunks > 1 else stages[0]
            # Each schedule holds buffers for its own shape. A replica's share is divided into batches of two sizes.
            if self._share_divider is not None:
                self._schedules = dict(list(self._schedules.items())[-1:])
            elif self._divider is not None and not divided.shapes:
                self._schedules.clear()
            schedule = self._spec.schedule(stage_or_stages, count, loss_fn=self._weight_loss, scale_grads=False)
            self._schedules[shapes, count, dtype] = schedule, stages
        return self._schedules[shapes, count, dtype]

    def _with_tied_rows(self, batch: Mapping[str, Any]) -> contextlib.AbstractContextManager[None]:
        rows = self._tied_rows
        return rows.exchange(batch["input_ids"], self.link.count) if rows else contextlib.nullcontext()

    def _timed(self, phase: str, name: str) -> contextlib.AbstractContextManager[None]:
        return self.timer(phase, name)  # looked up on each call, because the timer is set later

    def _weight_loss(self, loss: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
        """Weight a micro-batch's loss. The schedule passes the micro-batch's index as its target."""
        assert self._losses is not None
        return self._losses.add(int(index), loss)

    def _evaluate(self, batch: Mapping[str, Any]) -> Any:
        received: Any = ()
        output: Any = None
        for number in range(self._stage_count):
            rank, next_rank = self._rank_of(number), self._rank_of(min(number + 1, self._stage_count - 1))
            if number in self._local_stages:
                output = self._local_stages[number](*received, **batch)
            if number + 1 < self._stage_count and rank != next_rank:
                received = self.link.pass_on(output, rank, next_rank, next(self.parameters()).device)
            elif number in self._local_stages:
                received = output
        return output if self._stage_count - 1 in self._local_stages else None

    def _rank_of(self, stage: int) -> int:
        ranks = self._mesh.degrees.pipeline
        return next(rank for rank in range(ranks) if stage in self._spec.stages_of(rank, ranks))


class TimedStage(ResizableBuffers, CompressedStage):
    """A pipeline stage that times its computation, excluding waits for other stages.

    Args:
        slices: The number of context ranks, each of which passes on its slice of the hidden states.
    """

    def __init__(self, stage: Stage, *args: Any, timer: Timer, slices: int = 1, **kwargs: Any) -> None:
        super().__init__(stage, *args, **kwargs)
        allow_schedule_in_backward(stage)
        self._timer = timer
        self._slices = slices
        self._divided: MicroBatches | None = None
        # A compiled block computes all its gradients at once, so a split backward pass would do that twice.
        self._splits_backward = not any(is_wrapped(module, Slot.COMPILE) for module in stage.modules())
        # PyTorch infers shapes with an extra pass before the first micro-batch. If that pass left a trace, the first
        # step after a resume would differ from the same step of an uninterrupted run.
        self._inference_context = contextlib.ExitStack()
        self._inference_context.enter_context(stage.preserve_state())

    @contextlib.contextmanager
    def with_varying_shapes(self, divided: MicroBatches) -> Iterator[None]:
        """Run these micro-batches in place of the schedule's equal ones, and free their buffers afterwards."""
        self._divided = divided
        try:
            yield
        finally:
            self._divided = None
            for direction in ("forward", "backward"):
                self.resize_buffers(direction, lambda _, buffer: (0, *buffer.shape[1:]))

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> list[dist.P2POp]:
        """Return the operations that receive a micro-batch's activations."""
        if self._divided is not None and fwd_chunk_id == 0:
            self.resize_buffers("forward", self._buffer_shape)
        return super().get_fwd_recv_ops(fwd_chunk_id)

    def _buffer_shape(self, index: int, like: torch.Tensor) -> tuple[int, ...]:
        """Return the shape of hidden states [rows, tokens, ...], or of router logits [rows * tokens, experts]."""
        assert self._divided is not None and self._divided.shapes is not None
        rows, tokens = self._divided.shapes[index]
        if like.dim() == 2:
            return rows * tokens, like.shape[1]
        if self._slices > 1:
            return 1, slice_length(rows * tokens, self._slices), *like.shape[2:]
        return rows, tokens, *like.shape[2:]

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Run and time the forward pass of a micro-batch."""
        self._inference_context.close()
        if self._divided is not None:
            args = (), self._divided.parts[fwd_chunk_id], *args[2:]
            if fwd_chunk_id == 0:
                self.resize_buffers("backward", self._buffer_shape)
        self.wait_for("forward", fwd_chunk_id)
        with self._timer("forward", f"forward {fwd_chunk_id + 1} in stage {self.stage_index}"):
            return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Run and time a backward pass, or only its input gradients if the schedule splits it."""
        if not self._splits_backward:
            kwargs["full_backward"] = True
        self.wait_for("backward", bwd_chunk_id)
        with self._timer("backward", f"backward {bwd_chunk_id + 1} in stage {self.stage_index}"):
            return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Compute and time the weight gradients of a split backward pass."""
        if not self._splits_backward:
            return None
        with self._timer("backward", f"weights {bwd_chunk_id + 1} in stage {self.stage_index}"):
            return super().backward_weight_one_chunk(bwd_chunk_id, *args, **kwargs)


class _Loss(torch.autograd.Function):
    """A placeholder loss whose backward pass runs the pipeline schedule."""

    @staticmethod
    def forward(ctx: Any, anchor: torch.Tensor, train: Callable[[torch.Tensor], float]) -> torch.Tensor:
        """Return a scalar that `backward` fills in."""
        ctx.train = train
        ctx.value = torch.zeros_like(anchor)
        return ctx.value.view(())

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[None, None]:
        """Run the schedule, scaling all gradients by the incoming gradient."""
        with torch.enable_grad():
            ctx.value.fill_(ctx.train(gradients[0]))
        return None, None
