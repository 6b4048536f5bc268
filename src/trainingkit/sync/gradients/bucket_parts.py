"""Split a bucket between codecs, normalize its elements for them, and reassemble it.

    bucket     DDP's flat tensor with the gradients of several parameters
    part       the concatenated elements of a bucket that share a codec: the matrices, or everything else;
               a matrix that is sent as low-rank factors is a part of its own
    segment    a run of elements that is contiguous in both the bucket and the part

Elements are taken in storage order, so strides such as channels_last do not matter. State is keyed by parameter name,
because DDP rebuilds its buckets.

Normalized codecs use the running second moment of the mean gradient:

    v = 0.95 v + 0.05 m^2                     per element, where m is the mean gradient; initially v = m^2
    u = max(sqrt(v), 0.05 mean(sqrt(v)))      with the mean over the parameter; u = 1 before the first step

Gradients are divided by the unit u before encoding and multiplied by it after decoding. Adam (Kingma and Ba, ICLR 2015)
divides by a similar quantity, so quantization errors are spread evenly over its updates.

Every rank must compute the same u whatever its CPU and thread count. The kernels therefore use only operations that
IEEE 754 rounds uniquely (no fused multiply-add), and sum in a fixed order (`kernels.moments`).
"""

from __future__ import annotations

import bisect
import contextlib
import itertools
import math
import threading
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch

from trainingkit.codec import Codec
from trainingkit.codec.low_rank import matrix_codec
from trainingkit.compat.tensors import copy_all, multiply
from trainingkit.device import Workspace
from trainingkit.device.offload import MAX_WINDOW_ELEMENTS, clip_spans
from trainingkit.exchange.parts import HOST, Layout, Part, Piece, Residuals, Values
from trainingkit.kernels.moments import fastest
from trainingkit.kernels.reference.bits import TILE, exact_sqrt, sum_of_roots, sum_of_roots_in_windows

MOMENT_DECAY = 0.95
UNIT_FLOOR = 0.05
"""The lower bound of the unit, as a fraction of the parameter's mean root."""
DIRECT_ELEMENTS = 1 << 14
"""Segments of at least this length are encoded in place, because a copy costs more than an extra codec call."""


@dataclass(frozen=True)
class Segment:
    """A contiguous run of elements, with its offsets in the bucket and in the part.

    Args:
        name: Name of the first parameter in the run.
    """

    name: str
    in_bucket: int
    in_part: int
    elements: int

    @property
    def bucket_slice(self) -> slice:
        """The segment's position in the bucket."""
        return slice(self.in_bucket, self.in_bucket + self.elements)

    @property
    def part_slice(self) -> slice:
        """The segment's position in the part."""
        return slice(self.in_part, self.in_part + self.elements)


class BucketPart:
    """The parameters of a bucket that share a codec, concatenated, with their residuals.

    Long segments are encoded in place. Short segments and partial granules go through a staging buffer, as does the
    whole part if the bucket is scaled, normalized, not fp32 or on another device. Staging exists only while the part
    is encoded or decoded, except with normalization, where it holds the proposed second moment until the commit.
    With `offload`, a large staging buffer is on the host too, and the GPU takes one window of it at a time.

    Args:
        segments: One segment per parameter, in order.
        direct_elements: Minimum length for encoding a segment in place.
        owners_reply: See `Layout`.
        normalise: Divide elements and residuals by the root of their second moment (`SecondMoment`).
        device: Where the residuals are kept and the codec runs.
        offload: Keep the residuals and the second moment on the host, and copy them to `device` while they are used.
        window_elements: See `Workspace`.
        matrix: The shape of the part's only parameter, if a codec needs it (`codec.low_rank`).

    Attributes:
        joined: The segments, with neighbors in the bucket merged.
        values: Views of the elements, valid from `take` or `stage` until `release`.
        moment: The second moment, or None without normalization.
        workspace: Where the part computes, and where it stores its state.
    """

    def __init__(
        self,
        segments: Sequence[Segment],
        *,
        owners: int,
        granule: int,
        direct_elements: int = DIRECT_ELEMENTS,
        owners_reply: bool | None = None,
        normalise: bool = False,
        device: torch.device = HOST,
        offload: bool = False,
        window_elements: int = MAX_WINDOW_ELEMENTS,
        matrix: tuple[int, int] | None = None,
    ) -> None:
        self.matrix = matrix
        self.segments = tuple(segments)
        self.layout = Layout(sum(each.elements for each in segments), owners, granule, owners_reply)
        self.residuals = Residuals.zeros(self.layout, device, offload=offload)
        self.values = Values()
        self.joined = _merge_adjacent(self.segments)
        whole = [_whole_granules(each, granule) for each in self.joined]
        self._direct = [each for each in whole if each.elements >= direct_elements]
        self.moment: SecondMoment | None = None
        self.workspace = Workspace(device if offload else self.residuals.own.device, offload, window_elements)
        self._proposed: torch.Tensor | None = None
        self._staging: list[Piece] = []
        self._staged: list[Segment] = []
        if normalise:
            self.set_normalise(on=True, rank=0)

    def set_normalise(self, *, on: bool, rank: int) -> None:
        """Turn normalization on or off from the next step.

        A new second moment has the unit 1, so turning it on leaves the residuals unchanged. Turning it off converts
        them back to gradient units.

        Args:
            rank: Index of the shard that this rank owns.
        """
        if on == (self.moment is not None):
            return
        if on:
            spans = [each.part_slice for each in self.segments]
            self.moment = SecondMoment(spans, self.layout.padded, self.workspace)
            self._proposed = self.workspace.new_state(self.layout.padded).zero_()
            return
        assert self.moment is not None
        self.moment.finish_commit()
        self.residuals.own.mul_(self.moment.unit)
        if self.residuals.reply is not None:
            first = rank * self.layout.shard
            self.residuals.reply.mul_(self.moment.unit[first : first + self.layout.shard])
        self.moment = self._proposed = None

    def with_codec(self, codec: Codec) -> Part:
        """Return this part as the input of an exchange that uses `codec`."""
        return Part(matrix_codec(codec, self.matrix), self.layout, self.values, self.residuals, self.workspace)

    def stage(self, bucket: torch.Tensor, scale: float) -> None:
        """Point `values` at the bucket where possible, and at uninitialized staging buffers elsewhere."""
        self.finish_commit()
        is_reachable = bucket.device in (self.workspace.device, self.workspace.storage)
        in_place = bucket.dtype == torch.float32 and is_reachable and scale == 1.0
        direct = self._direct if in_place and self.moment is None else []
        self._staged = _remainder(self.joined, direct)
        self._staging = [Piece(gap.start, self._get_staging_buffer(gap.stop - gap.start)) for gap in self._gaps(direct)]
        views = [Piece(each.in_part, bucket[each.bucket_slice]) for each in direct]
        self.values.pieces = tuple(sorted([*self._staging, *views], key=lambda piece: piece.start))

    def take(self, bucket: torch.Tensor, scale: float) -> None:
        """Read this part's elements from a bucket, scale and normalize them, and zero the padding."""
        self.stage(bucket, scale)
        for pieces in self._visit_staging(self.workspace.writing):
            gradients, copies = self._pair_with_bucket(pieces, bucket)
            copy_all(gradients, copies)
            start, last = pieces[-1]  # With a scale or a unit, it is the only piece.
            unpadded = max(0, self.layout.elements - start)
            if unpadded < len(last):
                last[unpadded:].zero_()
            if scale != 1.0:
                last[:unpadded].mul_(scale)
            if self.moment is not None:
                last.div_(self.workspace.load(self.moment.unit[start : start + len(last)]))

    def put(self, bucket: torch.Tensor, scale: float) -> None:
        """Write the values times `scale` to `bucket`, compute the pending second moment, and free the buffers."""
        if self.moment is not None:
            self._put_normalized(bucket, scale, self.moment)
        else:
            for pieces in self._visit_staging(self.workspace.reading):
                gradients, means = self._pair_with_bucket(pieces, bucket)
                if scale != 1.0:
                    multiply(means, [scale] * len(means))
                copy_all(means, gradients)
        self.release()

    def _put_normalized(self, bucket: torch.Tensor, scale: float, moment: SecondMoment) -> None:
        for ((start, mean),) in self._visit_staging(self.workspace.editing):
            mean.mul_(self.workspace.load(moment.unit[start : start + len(mean)]))
            scaled = mean if scale == 1.0 else mean * scale  # The second moment needs the unscaled mean.
            gradients, means = self._pair_with_bucket([Piece(start, scaled)], bucket)
            copy_all(means, gradients)
        assert self._proposed is not None
        (whole,) = self._staging
        moment.propose(whole.tensor)
        self.workspace.store(whole.tensor, self._proposed)

    def release(self) -> None:
        """Free the staging buffers and the views of the bucket."""
        self.values.pieces = ()
        self._staging = []

    def finish_commit(self) -> None:
        """Bring the residuals and the unit up to date. Call it before reading either outside an exchange."""
        if self.moment is not None:
            self.moment.finish_commit()

    def commit(self, *, counted: bool, rank: int, unapplied: Container[str] = (), is_spike: bool = False) -> None:
        """Keep the new residuals, and convert them to the updated normalization unit.

        Within a step, decoded + residual equals the input exactly. Across steps, the conversion adds fp32 rounding.

        Args:
            counted: Whether this rank's messages contributed to the mean.
            rank: Index of the shard that this rank owns.
            unapplied: Names of parameters that keep their old residuals, second moment and unit.
            is_spike: Whether all parameters keep their old residuals. The second moment advances, as in a replay.
        """
        unchanged = {index for index, segment in enumerate(self.segments) if segment.name in unapplied}
        for index in range(len(self.segments)) if is_spike else unchanged:
            self._keep_old_residuals(self.segments[index].part_slice, rank)
        self.residuals.commit(counted=counted)
        self.commit_moment(rank=rank, unchanged=unchanged)

    def commit_moment(self, *, rank: int, unchanged: Container[int] = ()) -> None:
        """Make the pending second moment from `put` current, and renormalize the residuals to match."""
        if self.moment is None or self._proposed is None:
            return
        first = rank * self.layout.shard
        self._proposed = self.moment.commit(self._proposed, self.residuals.own, self.residuals.reply, first, unchanged)

    def _keep_old_residuals(self, elements: slice, rank: int) -> None:
        """Copy the old residuals of these elements over the new ones, so that they survive the commit."""
        residuals, first = self.residuals, rank * self.layout.shard
        residuals.own_next[elements] = residuals.own[elements]
        residuals.kept = True
        low, high = max(elements.start, first), min(elements.stop, first + self.layout.shard)
        if residuals.reply is not None and residuals.reply_next is not None and low < high:
            residuals.reply_next[low - first : high - first] = residuals.reply[low - first : high - first]

    def _gaps(self, direct: Sequence[Segment]) -> list[slice]:
        """Return the ranges of the padded part that these segments do not cover."""
        starts = [0, *(each.part_slice.stop for each in direct)]
        stops = [*(each.in_part for each in direct), self.layout.padded]
        return [slice(start, stop) for start, stop in zip(starts, stops, strict=True) if start < stop]

    def _get_staging_buffer(self, elements: int) -> torch.Tensor:
        # A low-rank codec needs its whole matrix on the device anyway.
        device = self.workspace.scratch_device(elements) if self.matrix is None else self.workspace.device
        if self._proposed is not None and self._proposed.device == device:
            return self._proposed
        return torch.empty(elements, dtype=torch.float32, device=device)

    def _visit_staging(
        self, access: Callable[[torch.Tensor], contextlib.AbstractContextManager[torch.Tensor]]
    ) -> Iterator[list[Piece]]:
        """Yield the staging buffers that are on the device together, and then each window of the others."""
        device = self.workspace.device
        if on_device := [piece for piece in self._staging if piece.tensor.device == device]:
            yield on_device
        for start, stored in self._staging:
            if stored.device == device:
                continue
            for window in self.workspace.windows(len(stored)):
                with access(stored[window]) as values:
                    yield [Piece(start + window.start, values)]

    def _pair_with_bucket(
        self, pieces: Sequence[Piece], bucket: torch.Tensor
    ) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return views of the staged elements that some pieces cover: those in the bucket, and those in the pieces."""
        in_bucket = []
        in_pieces = []
        for each in self._staged:
            # No segment spans two of the pieces.
            start, values = pieces[max(0, bisect.bisect(pieces, each.in_part, key=lambda piece: piece.start) - 1)]
            first = max(each.in_part, start)
            length = min(each.part_slice.stop, start + len(values)) - first
            if length > 0:
                in_bucket.append(bucket.narrow(0, each.in_bucket + first - each.in_part, length))
                in_pieces.append(values.narrow(0, first - start, length))
        return in_bucket, in_pieces


class SecondMoment:
    """The running second moment of a bucket part's gradients, and the divisor that normalizes them.

    Args:
        spans: The position of each parameter in the part.
        padded: Length of the part including its padding, whose unit stays 1.
        workspace: Where it computes, and where it stores its tensors. The default is the CPU.

    Attributes:
        square: [padded] fp32, the second moment v. It is zero until the first update.
        unit: [padded] fp32, the divisor u.
    """

    def __init__(self, spans: Sequence[slice], padded: int, workspace: Workspace | None = None) -> None:
        self._workspace = workspace or Workspace(HOST)
        self.square = self._workspace.new_state(padded).zero_()
        self.unit = self._workspace.new_state(padded).fill_(1.0)
        self._spans = tuple(spans)
        self._update_rates = [1.0] * len(self._spans)
        self._sums = [0.0] * len(self._spans)
        self._kernel = fastest(self._workspace.device)
        self._postponed: deque[Callable[[], None]] = deque()
        self._lock = threading.Condition()

    def propose(self, mean: torch.Tensor) -> None:
        """Overwrite a [padded] fp32 mean gradient with the next second moment, which takes effect at `commit`."""
        if mean.device == self._workspace.device:
            square = self._workspace.load(self.square)
            sums = self._kernel.follow_spans(mean, square, self._spans, self._update_rates)
        else:
            pairs = zip(self._spans, self._update_rates, strict=True)
            sums = torch.stack([sum_of_roots_in_windows(self._follow_stored(mean, span, rate)) for span, rate in pairs])
        self._sums = sums.tolist()

    def _follow_stored(self, mean: torch.Tensor, span: slice, rate: float) -> Iterator[torch.Tensor]:
        """Do the same for one parameter of a mean that is on the host. Yield each window of the result."""
        for window in self._workspace.windows(span.stop - span.start, TILE):
            with self._workspace.editing(mean[span][window]) as values:
                self._kernel.follow_async(values, self._workspace.load(self.square[span][window]), rate)
                yield values

    def commit(
        self,
        proposed: torch.Tensor,
        own: torch.Tensor,
        answer: torch.Tensor | None,
        first: int,
        unchanged: Container[int] = (),
    ) -> torch.Tensor:
        """Make the second moment from `propose` current, and renormalize the residuals in place to match.

        If they are stored on the host, that crosses the bus. It is then left to `finish_commit`, which an exchange
        thread calls during the next backward pass.

        Args:
            proposed: The tensor that `propose` wrote. This object takes ownership of it.
            own: [padded] fp32, this rank's residual.
            answer: [shard] fp32, the shard owner's residual, or None.
            first: Offset of `answer` in the part.
            unchanged: Indices of the parameters that keep their second moment and unit.

        Returns:
            The previous buffer, which the caller may reuse as scratch space.
        """
        free, self.square = self.square, proposed
        shard = slice(first, first + (0 if answer is None else answer.numel()))
        inside: list[tuple[slice, float]] = []
        outside: list[tuple[slice, float]] = []
        for index, span in enumerate(self._spans):
            if index in unchanged:
                self.square[span] = free[span]
                continue
            floor = self._update_floor(index, self._sums[index])
            for part, in_shard in _split_at_shard(span, first, shard.stop - first):
                if in_shard:
                    inside.append((slice(part.start - first, part.stop - first), floor))
                else:
                    outside.append((part, floor))
        settle = partial(_settle_in_windows, self._workspace)
        if outside:
            self._postponed.append(partial(settle, self.square, self.unit, (own,), outside))
        if inside and answer is not None:
            residuals = (own[shard], answer)
            self._postponed.append(partial(settle, self.square[shard], self.unit[shard], residuals, inside))
        if not self._workspace.offload:
            self.finish_commit()
        return free

    def finish_commit(self) -> None:
        """Update the unit and renormalize the residuals, if `commit` has postponed that."""
        with self._lock:
            while self._postponed:
                self._postponed.popleft()()

    def load(self, index: int, square: torch.Tensor) -> None:
        """Restore one parameter's flat fp32 second moment, and recompute its normalization divisor exactly."""
        span = self._spans[index]
        self.square[span] = square
        self.unit[span] = normalization_unit(square)
        self._update_floor(index, sum_of_roots(square))

    def _update_floor(self, index: int, total: float) -> float:
        """Return the minimum normalization divisor of a parameter. Reset a zero or overflowed second moment."""
        span = self._spans[index]
        floor = _unit_lower_bound(total, span.stop - span.start)
        self._update_rates[index] = 1.0 if floor is None else 1.0 - MOMENT_DECAY
        if floor is None:
            self.square[span].zero_()
        return 1.0 if floor is None else floor


def _settle_in_windows(
    workspace: Workspace,
    square: torch.Tensor,
    unit: torch.Tensor,
    residuals: Sequence[torch.Tensor],
    floors: Sequence[tuple[slice, float]],
) -> None:
    """Run `MomentKernel.settle` on each span with its floor, wherever the tensors are stored."""
    for window in workspace.windows(len(square)):
        clipped = clip_spans(floors, window)
        if not clipped:
            continue
        spans, bounds = zip(*clipped, strict=True)
        with contextlib.ExitStack() as stack:
            units, *errors = (stack.enter_context(workspace.editing(each[window])) for each in (unit, *residuals))
            fastest(workspace.device).settle_spans(workspace.load(square[window]), units, tuple(errors), spans, bounds)


def normalization_unit(square: torch.Tensor) -> torch.Tensor:
    """Return the per-element gradient divisor for a flat fp32 second moment, or ones if it is zero or not finite."""
    floor = _unit_lower_bound(sum_of_roots(square), square.numel())
    return torch.ones_like(square) if floor is None else exact_sqrt(square).clamp_min_(floor)


def split_bucket(
    names: Sequence[str], sizes: Mapping[str, int], compressed: set[str]
) -> tuple[tuple[Segment, ...], tuple[Segment, ...]]:
    """Return the segments of a bucket's compressed parameters, and those of its other parameters."""
    kinds: tuple[list[Segment], list[Segment]] = ([], [])
    filled = [0, 0]
    start = 0
    for name in names:
        kind = 0 if name in compressed else 1
        kinds[kind].append(Segment(name, start, filled[kind], sizes[name]))
        filled[kind] += sizes[name]
        start += sizes[name]
    return tuple(kinds[0]), tuple(kinds[1])


def separate_parameters(
    segments: Sequence[Segment], names: Container[str]
) -> tuple[tuple[Segment, ...], tuple[Segment, ...]]:
    """Return the segments of the parameters in `names`, each at offset 0, and the other segments, concatenated."""
    alone = tuple(replace(each, in_part=0) for each in segments if each.name in names)
    rest = [each for each in segments if each.name not in names]
    starts = itertools.accumulate((each.elements for each in rest), initial=0)
    return alone, tuple(replace(each, in_part=start) for each, start in zip(rest, starts, strict=False))


def _merge_adjacent(segments: Sequence[Segment]) -> list[Segment]:
    """Merge segments that are adjacent in the bucket."""
    joined: list[Segment] = []
    for segment in segments:
        last = joined[-1] if joined else None
        if last is not None and last.in_bucket + last.elements == segment.in_bucket:
            joined[-1] = replace(last, elements=last.elements + segment.elements)
        else:
            joined.append(segment)
    return joined


def _whole_granules(segment: Segment, granule: int) -> Segment:
    """Trim a segment so that it starts and ends at multiples of `granule` elements."""
    first = -(-segment.in_part // granule) * granule
    end = (segment.in_part + segment.elements) // granule * granule
    return Segment(segment.name, segment.in_bucket + first - segment.in_part, first, max(0, end - first))


def _remainder(segments: Sequence[Segment], direct: Sequence[Segment]) -> list[Segment]:
    """Return what is left of `segments` after removing `direct`, each of which lies within one segment."""
    remaining: list[Segment] = []
    for each in segments:
        at, end = each.in_part, each.in_part + each.elements
        shift = each.in_bucket - each.in_part
        for inner in direct:
            if at <= inner.in_part < end:
                remaining.append(Segment(each.name, at + shift, at, inner.in_part - at))
                at = inner.in_part + inner.elements
        remaining.append(Segment(each.name, at + shift, at, end - at))
    return [each for each in remaining if each.elements]


def _unit_lower_bound(total: float, elements: int) -> float | None:
    """Return the minimum normalization divisor, given the sum of sqrt(v), or None if that is zero or not finite."""
    return UNIT_FLOOR * total / elements if 0.0 < total < math.inf else None


def _split_at_shard(span: slice, first: int, elements: int) -> list[tuple[slice, bool]]:
    """Split a span at a shard's boundaries. Returns the non-empty pieces, each with whether it is in the shard."""
    cuts = [min(max(cut, span.start), span.stop) for cut in (span.start, first, first + elements, span.stop)]
    parts = [(slice(cuts[k], cuts[k + 1]), k == 1) for k in range(3)]
    return [(part, in_shard) for part, in_shard in parts if part.stop > part.start]
