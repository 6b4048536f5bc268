"""The path of a gradient bucket from backward to the optimizer. A compressed bucket takes these steps:

    1  CompressedBuckets.send       autograd thread    queues the bucket and returns a future to DDP
    2  Round.stages[0]              queue thread 0     adds the residuals, encodes and sends
    3  Round.stages[1]              queue thread 1     sums the messages of all ranks, then encodes and sends the mean
    4  CompressedBuckets._decode    queue thread 2     decodes the same bytes on all ranks into the bucket
    5  CompressedBuckets._finish    queue thread 2     records and frees the messages, and resolves the future
    6  Sync.clip                    training thread    clips the averaged gradients, once all buckets have arrived

Afterwards `SynchronousMode.end_step`, on the training thread, keeps the compression error as a residual.
Two ranks skip stage 3, and a hierarchical exchange has more stages (`exchange.kinds`). On a GPU the queue's threads run
the codec in a side stream, and only they wait for it (`exchange.queue`). On a cluster's fabric, step 1 also launches
the NCCL collectives that stages 2 and 3 have requested for earlier buckets (`exchange.fabric`).

`SynchronousMode` sends a bucket to `PlainBuckets` instead during the first steps, at the level "none", and after
`detach`. DDP cannot remove a hook, so the hook reproduces DDP's result bitwise: it multiplies by 1/N and all-reduces.
Residuals left by compressed steps are added to the bucket, so that they are not lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial

import torch
import torch.distributed as dist
from torch.futures import Future

from trainingkit.cluster.groups import interruptible
from trainingkit.cluster.point_to_point import is_gloo_pair
from trainingkit.core.ring import ring_bytes
from trainingkit.device import Event, HostCopy
from trainingkit.exchange.messages import mean_factors
from trainingkit.exchange.queue import OrderedQueue, first_stage
from trainingkit.exchange.registry import Replayable, Round
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.auto.bucket_formats import NO_MATRICES, BucketFormats, BucketId, part_stats
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.measurement import StepTimer
from trainingkit.sync.auto.quality_floor import ErrorMeter
from trainingkit.sync.gradients.bucket_parts import BucketPart
from trainingkit.sync.gradients.buckets import Bucket, Buckets, BucketShape
from trainingkit.sync.gradients.spikes import SpikeDetector
from trainingkit.sync.host_replica import HostReplica, PendingMean
from trainingkit.sync.protocols import BucketMessages, BucketTap
from trainingkit.sync.script.drift import rank_and_host


@dataclass(frozen=True)
class _InFlightBucket:
    """A bucket that is being exchanged, with its DDP buffer and the future that DDP waits for."""

    shape: BucketShape
    codec: str
    bucket: Bucket
    round: Round
    buffer: torch.Tensor
    scale: Callable[[], float]
    future: Future[torch.Tensor]
    host_mean: PendingMean | None


class CompressedBuckets:
    """Exchanges the compressed buckets of one step. Their new residuals take effect at `commit`.

    Args:
        queue: Runs the stages of each exchange, in the same order on all ranks.
        formats: Chooses the codec for each bucket's matrices.
        replica: The ranks of this host, if they average each bucket before it is encoded.

    Attributes:
        encoded_weight: This rank's weight for the bucket that is being encoded, or the mean weight of `replica`.
        open: The buckets sent so far in this step.
        finite: False if a result contained NaN or Inf.
        error_meter: Measures the residuals of factorized matrices, if the policy watches them.
        spikes: Recognizes the steps that must leave no residual.
        tap: Optional callback that records each bucket's messages (see `sync.protocols.GradientMessages`).
    """

    def __init__(
        self,
        buckets: Buckets,
        queue: OrderedQueue,
        timer: StepTimer,
        clock: StageClock,
        formats: BucketFormats,
        replica: HostReplica | None = None,
    ) -> None:
        self.encoded_weight = 1.0
        self._weight = 1.0
        self._replica = replica if replica is not None and replica.ranks > 1 else None
        self.open: list[Bucket] = []
        self.finite = True
        self.spikes = SpikeDetector()
        self._norms: list[float] = []
        self.tap: BucketTap | None = None
        self.error_meter: ErrorMeter | None = None
        self._buckets = buckets
        self._queue = queue
        self._timer = timer
        self._clock = clock
        self._formats = formats
        self._level = Level(PLAIN)
        self._step = 0
        self._rank_and_host = rank_and_host()

    def begin(self, step: int, level: Level, weight: float) -> None:
        """Start the exchange of the zero-based `step`, with a compression level and this rank's weight."""
        self._weight = weight
        self._step, self._level = step, level
        if level.codec != PLAIN:
            self._buckets.use(level)

    def send(
        self,
        buffer: torch.Tensor,
        shape: BucketShape,
        *,
        scale: Callable[[], float],
        may_resend: bool = False,
        on_fabric: bool = False,
        is_last: bool = True,
    ) -> Future[torch.Tensor]:
        """Start averaging a bucket in place.

        Args:
            scale: Returns the loss scale of its gradients, and may block.
            may_resend: See `HostReplica.start_mean`.
            on_fabric, is_last: See `OrderedQueue.put_on_fabric`.
        """
        bucket = self._buckets.get_or_create(shape)
        codec = self._formats.codec(bucket.id, self._level)
        round_ = bucket.round(self._level, self._buckets.owner, codec)
        host_mean = self._replica and self._replica.start_mean(buffer, self._weight, may_resend=may_resend)
        sent = _InFlightBucket(shape, codec, bucket, round_, buffer, scale, create_bucket_future(buffer), host_mean)
        self.open.append(bucket)
        self._wait_for_other_gpu(buffer)
        first = first_stage(round_, partial(self._read_bucket, sent), partial(self._after_encode, sent), buffer.device)
        stages = (first, *round_.stages[1:-1], partial(self._decode, sent))
        if on_fabric:
            self._queue.put_on_fabric(stages, partial(self._finish, sent), is_last=is_last)
        else:
            self._queue.put(stages, partial(self._finish, sent))
        # DDP would try to cast an exception from `set_exception` to a tensor. One raised in a callback fails properly.
        return sent.future.then(_unwrap_result)

    def commit(self, unapplied: Container[str] = ()) -> None:
        """Keep the step's new residuals, unless it was a spike. Parameters in `unapplied` retain their old ones."""
        is_spike = self.spikes.observe(math.hypot(*self._norms))
        for bucket in self.open:
            bucket.commit(self._buckets.owner, unapplied, is_spike=is_spike)

    def reset(self) -> None:
        """Reset the per-step state."""
        self.open = []
        self._norms = []
        self.finite = True

    def costs(self) -> dict[BucketId, dict[str, int]]:
        """Return each bucket's message size by codec, if adaptive formats are enabled."""
        buckets: Sequence[Bucket] = self.open if self._formats.active else ()
        return {bucket.id: bucket.costs for bucket in buckets if bucket.id != NO_MATRICES}

    def _wait_for_other_gpu(self, buffer: torch.Tensor) -> None:
        """Wait for the residuals' GPU if the bucket is on another one, as with a script's `device_map`."""
        if self._buckets.device != buffer.device:
            Event(self._buckets.device).synchronize()

    def _read_bucket(self, in_flight: _InFlightBucket) -> None:
        host_mean = in_flight.host_mean
        self.encoded_weight = self._weight if host_mean is None else host_mean.finish(in_flight.buffer)
        with self._clock.stage("encode"):
            for part in in_flight.bucket.parts:
                part.take(in_flight.buffer, 1.0 / in_flight.scale())
                if part.matrix is not None and (meter := self.error_meter) is not None:
                    error = part.workspace.load(part.residuals.own)
                    meter.add(error, in_flight.buffer[part.segments[0].bucket_slice], in_flight.scale())

    def _after_encode(self, in_flight: _InFlightBucket) -> None:
        for part in in_flight.bucket.parts:
            part.release()

    def _decode(self, in_flight: _InFlightBucket) -> None:
        for part in in_flight.bucket.parts:
            part.stage(in_flight.buffer, in_flight.scale())
        in_flight.round.stages[-1]()
        # Writing back at once frees the staging. Normalization keeps that anyway, so its slower write-back can overlap.
        if not self._level.normalise:
            self._write_mean_to_bucket(in_flight)

    def _finish(self, sent: _InFlightBucket, error: BaseException | None) -> None:
        try:
            if error is None:
                if self._level.normalise:
                    self._write_mean_to_bucket(sent)
                self._record_messages(sent)
                sent.round.release()
        except Exception as failure:
            error = failure
        self._timer.bucket_done()
        if error is None:
            sent.future.set_result(sent.buffer)
            return
        message = f"The gradient exchange failed on {self._rank_and_host}: {type(error).__name__}: {error}"
        sent.future.set_exception(RuntimeError(message))  # pyright: ignore[reportArgumentType]

    def _write_mean_to_bucket(self, sent: _InFlightBucket) -> None:
        with self._clock.stage("decode"):
            part = sent.bucket.matrices() if self._formats.samples(self._step) else None
            if part is not None:
                self._formats.add_sample(sent.bucket.id, part_stats(part))
            for part in sent.bucket.parts:
                part.put(sent.buffer, sent.scale())
            may_overflow = sent.scale() != 1.0 or sent.buffer.dtype == torch.float16
            if not sent.round.finite or (may_overflow and not bool(sent.buffer.isfinite().all())):
                self.finite = False
                sent.buffer.fill_(float("nan"))
            norm = HostCopy(torch.linalg.vector_norm(sent.buffer, dtype=torch.float32))
            # This also waits for the bucket's kernels, so `commit` may use or free the buffers in any stream.
            self._norms.append(float(norm.wait()) / sent.scale())
            self._wait_for_other_gpu(sent.buffer)

    def _record_messages(self, sent: _InFlightBucket) -> None:
        if self.tap is not None and isinstance(sent.round, Replayable):
            self.tap(BucketMessages(sent.shape.key, self._level, sent.codec, sent.scale(), sent.round.result_messages))


def _unwrap_result(done: Future[torch.Tensor]) -> torch.Tensor:
    """Return a future's result, or raise a copy of its exception.

    The original's traceback would refer to the future. The garbage collector cannot see such a cycle through C++, and
    the traceback's frames hold the buckets of the failed step.
    """
    try:
        return done.wait()
    except RuntimeError as error:
        raise RuntimeError(*error.with_traceback(None).args) from None


def create_bucket_future(buffer: torch.Tensor) -> Future[torch.Tensor]:
    """Create the future that DDP waits for. On a GPU it also waits for the kernels that write the result."""
    return Future(devices=[buffer.device]) if buffer.is_cuda else Future()


class PlainBuckets:
    """Exchanges the uncompressed buckets of one step, and flushes leftover residuals with them.

    Args:
        group: DDP's process group. Like DDP, this class uses it on the hook's thread.
        timer: Times every all-reduce.

    Attributes:
        finite: False if a bucket that included residuals came back with NaN or Inf.
        sent_bytes: Bytes that this rank has sent so far, assuming a ring all-reduce.
        reference_weight: The weight w in `begin`, which affects how gradients are rounded.
    """

    def __init__(self, group: dist.ProcessGroup, buckets: Buckets, timer: StepTimer) -> None:
        self.finite = True
        self.sent_bytes = 0
        self._group = group
        self._buckets = buckets
        self._timer = timer
        self._ranks = dist.get_world_size(group)
        self._rank = buckets.owner
        self._factor = 1.0
        self.reference_weight = 1.0
        self._correction: Future[torch.Tensor] | None = None
        self._correction_work: dist.Work | None = None
        self._added: list[BucketShape] = []
        self._adds_residuals = False

    def begin(self, weight: float | None, device: torch.device, *, gather_weights: bool, saved: float = 0.0) -> None:
        """Start the exchange of a step.

        Rank r's gradients need the factor N w_r / W, where W is the total weight. To avoid waiting for W, they are sent
        multiplied by w_r / w, with a reference weight w from an earlier step, and the result is multiplied by N /
        sum(w_r / w). Both factors are 1 if all weights equal w.

        Args:
            weight: This rank's weight, or None for DDP's unweighted mean.
            gather_weights: Gather the weights before sending any gradients.
            saved: The `reference_weight` from a checkpoint, or 0. If all ranks have the same one, the step uses it, and
                is rounded as in an uninterrupted run.
        """
        self._factor, self._correction = 1.0, None
        if weight is None:
            return
        if gather_weights:
            weights, references = self._gather_weights(weight, saved, device)
            if not saved or len(set(references)) > 1:
                self._factor = mean_factors(weights)[dist.get_rank(self._group)]
                self.reference_weight = weights[0] if weights[0] > 0.0 else 1.0
                return
            self.reference_weight = references[0]
        self._factor = weight / self.reference_weight
        self._correction = self._start_correction(device)

    def send(
        self, buffer: torch.Tensor, shape: BucketShape, *, scale: Callable[[], float], add_residuals: bool
    ) -> Future[torch.Tensor]:
        """Start averaging a bucket in place.

        Args:
            scale: Returns the loss scale of the gradients.
            add_residuals: Add the residuals left by compressed steps. A rank with weight zero keeps its residuals.
        """
        self._adds_residuals = add_residuals
        bucket = self._buckets.with_residuals(shape) if add_residuals and self._factor != 0.0 else None
        if bucket is not None:
            for part in bucket.parts:
                _add_residuals(part, buffer, scale=scale(), factor=self._factor, ranks=self._ranks, rank=self._rank)
            self._added.append(shape)
        return self._all_reduce(buffer).then(partial(self._finish, check_finite=bucket is not None))

    def commit(self, unapplied: Container[str] = ()) -> bool:
        """Drop the residuals that were sent, and reset normalization on all ranks.

        Args:
            unapplied: Names of parameters that keep their residuals, because their gradients were not applied.

        Returns:
            Whether any residuals remain.
        """
        remaining = [self._buckets.drop(shape, unapplied) for shape in self._added]
        if self._adds_residuals:
            self._buckets.denormalize()
        return any(remaining)

    def reset(self) -> None:
        """Reset the per-step state."""
        self._added = []
        self._adds_residuals = False
        self.finite = True

    def _all_reduce(self, buffer: torch.Tensor) -> Future[torch.Tensor]:
        """Start reducing a bucket in place. A factor of 1.0 matches DDP, and 0.0 excludes this rank."""
        buffer.mul_(1.0 / self._ranks)
        if self._factor == 0.0:
            buffer.zero_()
        elif self._factor != 1.0:
            buffer.mul_(self._factor)
        sent_bytes = round(ring_bytes(buffer.numel() * buffer.element_size(), self._ranks))
        self.sent_bytes += sent_bytes
        return self._timer.all_reduce(buffer, self._group, sent_bytes)

    def _gather_weights(self, weight: float, saved: float, device: torch.device) -> tuple[list[float], list[float]]:
        """Gather the weights and saved reference weights in rank order. This blocks until the slowest rank arrives."""
        mine = torch.tensor([weight, saved], dtype=torch.float32, device=device)
        rows = [torch.zeros_like(mine) for _ in range(self._ranks)]
        work = dist.all_gather(rows, mine, group=self._group, async_op=True)
        interruptible(work, self._group, mine).wait()
        weights, references = torch.stack(rows).T.tolist()
        return weights, references

    def _start_correction(self, device: torch.device) -> Future[torch.Tensor]:
        """Start computing the weighted mean's correction: world size / sum of rank factors (1 if that sum is 0)."""
        factors = torch.full((1,), self._factor, dtype=torch.float32, device=device)
        if is_gloo_pair(self._group):  # An all-reduce would occupy a Gloo thread for a second round trip.
            own = factors
            factors = own.new_empty(2, 1)
            work = dist.all_gather(list(factors.unbind()), own, group=self._group, async_op=True)
        else:
            work = dist.all_reduce(factors, group=self._group, async_op=True)
        assert work is not None
        self._correction_work = interruptible(work, self._group, factors) if factors.is_cpu else None

        def divide(done: Future[list[torch.Tensor]]) -> torch.Tensor:
            done.value()  # It raises if the collective has failed.
            total = factors.sum(0).view(1)
            return torch.full_like(total, self._ranks).div_(total).masked_fill_(total == 0.0, 1.0)

        return work.get_future().then(divide)

    def _finish(self, done: Future[torch.Tensor], *, check_finite: bool) -> torch.Tensor:
        buffer = done.value()
        if self._correction is not None:
            if self._correction_work is not None:
                self._correction_work.wait()  # Unlike the future, it raises if the connection is cut.
            correction = self._correction.wait()
            if not correction.is_cpu or float(correction) != 1.0:  # reading it would wait for the GPU
                buffer.mul_(correction.to(buffer.device))
        if check_finite and not bool(buffer.isfinite().all()):
            self.finite = False
        self._timer.bucket_done()
        return buffer


def _add_residuals(
    part: BucketPart, bucket: torch.Tensor, *, scale: float, factor: float, ranks: int, rank: int
) -> None:
    """Add this rank's residuals to its gradients, so that the mean makes up for earlier compression errors.

    The mean multiplies a rank's gradients by `factor` / N. A shard owner's reply residual must enter the mean unscaled,
    so it is multiplied by N / `factor` first.

    Args:
        bucket: Flat gradients, modified in place.
        scale: The loss scale of the gradients. Residuals are stored unscaled.
        factor: This rank's weight divided by the mean weight. Must not be zero.
    """
    part.finish_commit()
    _add(bucket, part, part.residuals.own, first=0, times=scale)
    if part.residuals.reply is not None:
        first = rank * part.layout.shard
        _add(bucket, part, part.residuals.reply, first=first, times=scale * ranks / factor)


def _add(bucket: torch.Tensor, part: BucketPart, residuals: torch.Tensor, *, first: int, times: float) -> None:
    """Add the denormalized `residuals`, scaled by `times`, to the bucket. `first` is their offset in `part`."""
    for segment in part.joined:
        begin = max(segment.in_part, first)
        end = min(segment.in_part + segment.elements, first + residuals.numel())
        if begin >= end:
            continue
        gradients = bucket.narrow(0, segment.in_bucket + begin - segment.in_part, end - begin)
        for window in part.workspace.windows(end - begin):
            values = part.workspace.load(residuals[begin - first : end - first][window])
            if part.moment is not None:
                values = values * part.workspace.load(part.moment.unit[begin:end][window])
            gradients[window].add_(values.to(bucket.device), alpha=times)
