"""The path of a compressed gradient bucket from backward to the optimizer.

    1  CompressedBuckets.send       autograd thread    queues the bucket and returns a future to DDP
    2  Round.stages[0]              queue thread 0     adds the residuals, encodes and sends
    3  Round.stages[1]              queue thread 1     sums the messages of all ranks, then encodes and sends the mean
    4  CompressedBuckets._decode    queue thread 2     decodes the same bytes on all ranks into the bucket
    5  CompressedBuckets._finish    queue thread 2     records and frees the messages, and resolves the future
    6  Sync.clip                    training thread    clips the averaged gradients, once all buckets have arrived

Afterwards `CompressedSync.commit`, on the training thread, keeps the compression error as a residual for the next step.
Two ranks skip stage 3, and a hierarchical exchange has more stages (`exchange.kinds`). `sync.compressed` decides
whether a bucket comes here or goes to `sync.plain_buckets`.

On a GPU the queue's threads run the codec in a side stream, and only they wait for it (`exchange.queue`).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch.futures import Future

from trainingkit.device import Event
from trainingkit.exchange.clock import StageClock
from trainingkit.exchange.queue import OrderedQueue, first_stage
from trainingkit.exchange.registry import Repeatable, Round
from trainingkit.sync.auto.bucket_formats import NO_MATRICES, BucketFormats, BucketId, part_stats
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.buckets import Bucket, Buckets, BucketShape
from trainingkit.sync.drift import rank_and_host
from trainingkit.sync.gradient_messages import BucketMessages, Tap
from trainingkit.sync.step_timer import SAMPLE_EVERY, StepTimer


@dataclass(frozen=True)
class _InFlight:
    """A bucket in flight, with DDP's buffer and the future that DDP waits for."""

    shape: BucketShape
    codec: str
    bucket: Bucket
    round: Round
    buffer: torch.Tensor
    scale: Callable[[], float]
    future: Future[torch.Tensor]


class CompressedBuckets:
    """Exchanges the compressed buckets of one step. Their new residuals take effect at `commit`.

    Args:
        queue: Runs the stages of each exchange, in the same order on all ranks.
        formats: Chooses the codec for each bucket's matrices.
        samples: Whether to measure the compression error of some messages for the policy.

    Attributes:
        open: The buckets sent so far in this step.
        finite: False if a result contained NaN or Inf.
        tap: Optional callback that records each bucket's messages (see `sync.gradient_messages`).
    """

    def __init__(
        self,
        buckets: Buckets,
        queue: OrderedQueue,
        timer: StepTimer,
        clock: StageClock,
        formats: BucketFormats,
        *,
        samples: bool,
    ) -> None:
        self.open: list[Bucket] = []
        self.finite = True
        self.tap: Tap | None = None
        self._buckets = buckets
        self._queue = queue
        self._timer = timer
        self._clock = clock
        self._formats = formats
        self._samples = samples
        self._level = Level(PLAIN)
        self._step = 0
        self._rank_and_host = rank_and_host()

    def begin(self, step: int, level: Level) -> None:
        """Start the exchange of the zero-based `step` at the given compression level."""
        self._step, self._level = step, level
        if level.codec != PLAIN:
            self._buckets.use(level)

    def send(self, buffer: torch.Tensor, shape: BucketShape, *, scale: Callable[[], float]) -> Future[torch.Tensor]:
        """Start averaging a bucket in place. `scale` returns the loss scale of its gradients, and may block."""
        ready = self._buckets.get_or_create(shape)
        codec = self._formats.codec(ready.place, self._level)
        round_ = ready.round(self._level, self._buckets.owner, codec)
        sent = _InFlight(shape, codec, ready, round_, buffer, scale, _future(buffer))
        self.open.append(ready)
        first = first_stage(round_, partial(self._read, sent), partial(self._after_encode, sent), buffer.device)
        self._queue.put((first, *round_.stages[1:-1], partial(self._decode, sent)), partial(self._finish, sent))
        # DDP would try to cast an exception from `set_exception` to a tensor. One raised in a callback fails properly.
        return sent.future.then(lambda done: done.wait())

    def commit(self, kept: Container[str] = ()) -> None:
        """Keep the step's new residuals. Parameters named in `kept` retain their old ones."""
        for bucket in self.open:
            bucket.commit(self._buckets.owner, kept)

    def forget(self) -> None:
        """Reset the per-step state."""
        self.open = []
        self.finite = True

    def costs(self) -> dict[BucketId, dict[str, int]]:
        """Return each bucket's message size by codec, if adaptive formats are enabled."""
        buckets: Sequence[Bucket] = self.open if self._formats.active else ()
        return {bucket.place: bucket.costs for bucket in buckets if bucket.place != NO_MATRICES}

    def _read(self, sent: _InFlight) -> None:
        with self._clock.stage("encode"):
            for part in sent.bucket.parts:
                part.take(sent.buffer, 1.0 / sent.scale())

    def _after_encode(self, sent: _InFlight) -> None:
        if self._samples and self._step % SAMPLE_EVERY == 0 and sent.bucket is self.open[0]:
            part = sent.bucket.matrices()
            if part is not None:
                self._timer.sample(part)
        for part in sent.bucket.parts:
            part.release()

    def _decode(self, sent: _InFlight) -> None:
        for part in sent.bucket.parts:
            part.stage(sent.buffer, sent.scale())
        sent.round.stages[-1]()
        # Writing back at once frees the staging. Normalization keeps that anyway, so its slower write-back can overlap.
        if not self._level.normalise:
            self._write_back(sent)

    def _finish(self, sent: _InFlight, error: BaseException | None) -> None:
        try:
            if error is None:
                if self._level.normalise:
                    self._write_back(sent)
                self._record(sent)
                sent.round.release()
        except Exception as failure:
            error = failure
        self._timer.bucket_done()
        if error is None:
            sent.future.set_result(sent.buffer)
            return
        message = f"The gradient exchange failed on {self._rank_and_host}: {type(error).__name__}: {error}"
        sent.future.set_exception(RuntimeError(message))  # pyright: ignore[reportArgumentType]

    def _write_back(self, sent: _InFlight) -> None:
        with self._clock.stage("decode"):
            part = sent.bucket.matrices() if self._formats.samples(self._step) else None
            if part is not None:
                self._formats.add_sample(sent.bucket.place, part_stats(part))
            for part in sent.bucket.parts:
                part.put(sent.buffer, sent.scale())
            may_overflow = sent.scale() != 1.0 or sent.buffer.dtype == torch.float16
            if not sent.round.finite or (may_overflow and not bool(sent.buffer.isfinite().all())):
                self.finite = False
                sent.buffer.fill_(float("nan"))
            Event(sent.buffer.device).synchronize()  # `commit` may use or free the buffers in any stream

    def _record(self, sent: _InFlight) -> None:
        if self.tap is not None and isinstance(sent.round, Repeatable):
            self.tap(BucketMessages(sent.shape.key, self._level, sent.codec, sent.scale(), sent.round.result_messages))


def _future(buffer: torch.Tensor) -> Future[torch.Tensor]:
    """Create the future that DDP waits for. On a GPU it also waits for the kernels that write the result."""
    return Future(devices=[buffer.device]) if buffer.is_cuda else Future()
