"""Weight buckets for local steps: a flat copy of part of the shared weights, and the exchange of their updates.

The difference `global - local` is encoded like a gradient bucket: matrices with the codec and exempt tensors in bf16,
both with error feedback. Elements are in row-major order.

A round takes effect only if all of its buckets are finite, so their means and new residuals must wait for the last
one. A bucket either stores them meanwhile, or keeps only its messages and computes them again.

A sparse codec leaves most of the progress in the residuals, where it no longer affects training. `stream(H, keep=f)`
therefore returns the fraction f of each new residual to the rank's weights. The next round finds it there again.

All arithmetic runs on the workspace's device. If the state is offloaded, each loop over windows brings it there and
back (`device.offload`). Otherwise such a loop runs once, in place. `overlapped` moves those loops to other threads.
"""

from __future__ import annotations

import itertools
import math
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import cached_property, partial

import torch

from trainingkit.codec import Codec
from trainingkit.compat.tensors import copy_by_dtype, split_like
from trainingkit.core.exchange_plan import HIERARCHICAL
from trainingkit.device import Workspace, is_gpu, to_device
from trainingkit.device.offload import clip_spans
from trainingkit.exchange.deadline_round import DeadlineRound, has_single_owner
from trainingkit.exchange.messages import MeanScale, reply_parts, total_bytes
from trainingkit.exchange.parts import HOST, Part
from trainingkit.exchange.queue import first_stage
from trainingkit.exchange.registry import EXCHANGES, Replayable, Round
from trainingkit.kernels import new_flag
from trainingkit.sync.every import FINAL_CODEC, SINGLE_STEP_CODEC, Every, Stream, is_sparse_stream, reply_codec
from trainingkit.sync.gradients.bucket_parts import BucketPart, split_bucket
from trainingkit.sync.gradients.residuals import ResidualState, load_residuals
from trainingkit.sync.local_steps.outer import OuterOptimizer
from trainingkit.sync.local_steps.slices import (
    WHOLE,
    WeightSlice,
    Window,
    split_into_windows,
)
from trainingkit.sync.transport import RoundTransport

CHECKSUM_ELEMENTS = 64
"""Number of elements per bucket that the checksum covers."""

Sampler = Callable[["ModelBucket", Callable[[torch.Tensor], torch.Tensor]], None]
"""Samples a bucket's update or mean, given a function that returns it at some indices (`pull.PullMeter`)."""
DtypeRuns = list[tuple[slice, torch.dtype]]
"""Consecutive ranges of a flat tensor, each with the dtype of its weights."""


class ModelBucket:
    """Parameters of one fragment that are exchanged together. All tensor attributes are flat fp32.

    Args:
        slices: The parameters, or slices of them, by key and in order.
        wire: The transport, or None for a single rank.
        weight: Returns this rank's weight in the mean, which must not change while a round is in flight.
        recomputes: Keep only the messages of a round. The weights must not change from `compute_update` until
            `apply`. A single rank and the hierarchical exchange have no such messages, and ignore this.

    Attributes:
        names: The names of the slices' parameters.
        sizes, spans: The length of each slice, and its position in a flat tensor.
        workspace: Where the bucket computes, and where it stores the following tensors.
        global_weights: The shared weights.
        delta: The difference global - local when a round starts, and its mean over ranks afterwards. It is None
            between rounds, and whenever it can be recomputed.
        launched: The local weights when a delayed round started, or None if there is no such round in flight. Once the
            round has been received, they exclude the progress that the rank keeps.
        outer: The outer optimizer of the shared weights.
        parts: The elements grouped by codec, with their residuals.
    """

    def __init__(
        self,
        slices: dict[str, WeightSlice],
        every: Every,
        wire: RoundTransport | None,
        weight: Callable[[], float],
        *,
        recomputes: bool = False,
    ) -> None:
        self.slices = slices
        self.names = {piece.name for piece in slices.values()}
        self._every = every
        self._wire = wire
        self._weight = weight
        self.sizes = {key: piece.values.numel() for key, piece in slices.items()}
        self.spans: dict[str, slice] = {}
        elements = 0
        for key, size in self.sizes.items():
            self.spans[key] = slice(elements, elements + size)
            elements += size
        device = self._model_device if is_gpu(self._model_device) else HOST
        self.workspace = Workspace(device, offload=is_gpu(device)) if wire is None else wire.workspace
        self.global_weights = self.workspace.new_state(elements)
        self._filled_slices = [piece for key, piece in slices.items() if self.sizes[key]]
        self.delta: torch.Tensor | None = None
        self.launched: torch.Tensor | None = None
        self.outer = OuterOptimizer.for_weights(every, self.global_weights)
        self._decayed = torch.zeros((), dtype=torch.float64, device=self.workspace.device)
        self._dtypes: DtypeRuns = []  # of the round in flight
        self._mean_is_finite = True
        self._sends_zeros = False
        self._overwritten: torch.Tensor | None = None  # Masks the elements that the round in flight must not change.
        self.parts: list[BucketPart] = []
        self._round: Round | None = None
        self._future: Future[None] | None = None
        self._kept_fraction = 0.0  # of the round in flight
        self._is_committed = True
        if wire is not None:
            self._usual_round = self._build_usual_round(wire)
            self._final_round = self._build_dense_round(FINAL_CODEC)
            self._round = self._usual_round
        self._recomputes = recomputes and self.is_replayable
        # The hierarchical exchange keeps inherited residuals in both buffers (`InheritedResiduals`).
        self._freeable_residuals = [part.residuals for part in self.parts] if self.is_replayable else []
        self.release()
        self.read(self.global_weights)

    @property
    def decayed(self) -> float:
        """The total magnitude that decay has removed from this rank's residuals."""
        return float(self._decayed)

    @decayed.setter
    def decayed(self, total: float) -> None:
        self._decayed.fill_(total)

    def views(self, flat: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the local weights of each slice, and its part of a flat tensor in the same shape."""
        for key, piece in self.slices.items():
            local = piece.values
            yield local, flat[self.spans[key]].view(local.shape)

    def read(self, flat: torch.Tensor) -> None:
        """Copy the local weights into a flat tensor."""
        for window in self._local_windows():
            self._read_window(window, flat[window.span])

    def write(self, flat: torch.Tensor) -> None:
        """Overwrite the local weights from a flat tensor."""
        beside_model = Workspace(self._model_device)
        for window in self._local_windows():
            window.scatter(beside_model.load(flat[window.span]))

    @torch.no_grad()
    def write_global(self) -> None:
        """Overwrite the local weights with the shared ones. A loan does this in every step."""
        if self.workspace.offload or self.global_weights.device != self._model_device:
            self.write(self.global_weights)
        else:
            copy_by_dtype(self._global_views, self._list_local())

    @cached_property
    def _global_views(self) -> list[torch.Tensor]:
        """The shared weights in the shapes of `_list_local`. Only an offloaded bucket replaces their memory."""
        return split_like(self.global_weights, self._list_local())

    def compute_update(self, sample: Sampler) -> torch.Tensor:
        """Compute the update, global minus local weights. Return its extremes, to check for NaN and Inf."""
        self._sends_zeros = False
        self._dtypes = self._list_dtypes()
        self.launched = torch.empty_like(self.global_weights) if self._every.lag else None
        delta = torch.empty_like(self.global_weights)
        extremes = []
        for window in self._local_windows():
            with self.workspace.writing(delta[window.span]) as local:
                self._read_window(window, local)
                if self.launched is not None:
                    self.workspace.store(local, self.launched[window.span])
                self._subtract_from_global(local, window.span, self._dtypes)
                extremes += local.aminmax() if window.elements else ()
        sample(self, partial(select_elements, delta))
        self.delta = None if self._recomputes else delta
        return torch.stack(extremes) if extremes else self._decayed.new_zeros(0)

    def discard_update(self) -> None:
        """Send zeros instead of the update."""
        self._sends_zeros = True
        if self.launched is not None:
            self.read(self.launched)
        if self.delta is not None:
            self.delta.zero_()

    def launch(
        self, *, is_final: bool = False, is_single_step: bool = False, scale_mean: MeanScale | None = None
    ) -> None:
        """Start averaging the update in the background.

        Args:
            is_final: Whether the rank keeps no progress afterwards. Such a round drops a sparse codec's residuals.
            is_single_step: Whether this final round follows another one, whose rounding errors it then sends too.
            scale_mean: See `Round`.
        """
        if self._wire is None:
            return
        self._round = self._usual_round
        if is_final:
            self._round = self._single_step_round if is_single_step else self._final_round
        self._round.scale_mean = scale_mean
        self._round.is_final = is_final
        self._kept_fraction = 0.0 if is_final else self._every.kept_fraction
        if self._wire.exchange == HIERARCHICAL:  # Its residuals are those of a whole island's sum.
            self._kept_fraction /= self._wire.communicators[0].world_size
        if is_final and not is_single_step and is_sparse_stream(self._every, self._wire.matrices.spec):
            self.forget_residuals()
        self._is_committed = False
        if not self._recomputes:
            for residuals in self._freeable_residuals:
                residuals.allocate_pending()
        future = self._future = Future[None]()

        def finish(error: BaseException | None) -> None:
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(error)

        _, *between, last = self._round.stages
        first = first_stage(self._round, self._stage_update, self._release_values, self.workspace.device)
        self._wire.queue.put((first, *between, lambda: self._decode(last)), finish)

    def receive(self) -> bool:
        """Wait for the sync round, and return whether every rank's update and their mean are finite.

        Raises:
            RuntimeError: If the exchange failed, for example because another rank exited.
        """
        if self._future is not None:
            self._future.result()
            self._future = None
        return self._round is None or (self._round.finite and self._mean_is_finite)

    def commit_residuals(self) -> None:
        """Commit the sync round's residuals and apply the decay."""
        if self._wire is None or self._round is None:
            return
        if self._recomputes:
            self._recompute_residuals(self._round)
        for part in self.parts:
            part.commit(counted=self._round.counted, rank=self._wire.owner)
            if self._every.decay != 1.0:
                self._decay_residuals(part)
        self._is_committed = True
        if self._overwritten is not None:
            self._forget_overwritten_progress(self._overwritten)
        if self._kept_fraction and self.parts:
            if self._round.counted:
                self._keep_unsent_progress()
            else:
                # The mean is a whole update without this rank. Its old progress on top of that would overshoot, so
                # `apply` returns it to the shared weights.
                self.parts[0].residuals.own.zero_()
        for residuals in self._freeable_residuals:
            residuals.release_pending()

    def _keep_unsent_progress(self) -> None:
        """Move a fraction of the new residuals into `launched`, so that `apply` leaves it in the local weights."""
        assert self.launched is not None
        (part,) = self.parts
        workspace = self.workspace
        for window in workspace.windows(len(self.launched)):
            with workspace.editing(part.residuals.own[window]) as unsent:
                kept = self._take_kept(unsent, window)
            with workspace.editing(self.launched[window]) as launched:
                launched.add_(kept)

    def _take_kept(self, unsent: torch.Tensor, window: slice) -> torch.Tensor:
        """Subtract the kept progress from a window of the new residuals, and return it."""
        kept = unsent * self._kept_fraction
        for span, dtype in clip_spans(self._dtypes, window):
            if dtype != torch.float32:  # What the weights cannot represent must stay in the residuals.
                shared = self.workspace.load(self.global_weights[window][span])
                kept[span] = shared.to(dtype).float() - (shared - kept[span]).to(dtype).float()
        unsent.sub_(kept)
        return kept

    def _forget_overwritten_progress(self, mask: torch.Tensor) -> None:
        """Zero the masked residuals, if they hold whole steps and not just rounding errors."""
        if self._wire is None or not self._every.kept_fraction:
            return
        (part,) = self.parts
        part.residuals.own[: len(mask)].masked_fill_(mask, 0.0)
        if part.residuals.reply is not None:
            owned = mask[self._wire.owner * part.layout.shard :][: part.layout.shard]
            part.residuals.reply[: len(owned)].masked_fill_(owned, 0.0)

    def mean(self) -> torch.Tensor:
        """Return the mean difference of the sync round that has been received."""
        mean = self.delta if self.delta is not None else self._decode_mean(self.messages)
        return mean if self._overwritten is None else mean.masked_fill_(self._overwritten, 0.0)

    def allocate_round(self) -> None:
        """Allocate `delta` and `launched` for a received sync round that is loaded from a snapshot."""
        self.delta = torch.empty_like(self.global_weights)
        self.launched = torch.empty_like(self.global_weights) if self._every.lag else None

    def release(self) -> None:
        """Free the buffers of a sync round that has been applied or dropped."""
        self.delta = None
        self.launched = None
        self._overwritten = None
        self._is_committed = True
        for residuals in self._freeable_residuals:
            residuals.release_pending()
        if self._round is not None:
            self._round.release()

    def abandon(self) -> torch.Tensor | None:
        """Release a sync round that has arrived or failed. Return the weights at its start, if it was delayed."""
        launched = self.launched
        self.release()
        return launched

    def forget_residuals(self) -> None:
        """Drop the residuals."""
        for part in self.parts:
            part.residuals.own.zero_()
            if part.residuals.reply is not None:
                part.residuals.reply.zero_()

    def adopt_replaced(self, name: str) -> None:
        """Copy a parameter's local value into the shared weights, and reset its momentum and residuals."""
        span = self.spans[name]
        self.global_weights[span] = self.slices[name].values.flatten()
        if self.launched is not None:
            self.launched[span] = self.global_weights[span]
        self.outer.reset(span)
        self._zero_pending_update(name)

    def shift_local(self, name: str, moved: torch.Tensor) -> None:
        """Adjust a local parameter after another rank has changed its global value by `moved`."""
        parameter = self.slices[name].values
        with torch.no_grad():
            if not self._every.lag:
                parameter.copy_(self.global_weights[self.spans[name]].view(parameter.shape))
            else:
                if self.launched is not None:
                    self.launched[self.spans[name]] += moved
                parameter.copy_(parameter.float() + moved.view(parameter.shape).to(parameter.device))
        self._zero_pending_update(name)

    def _zero_pending_update(self, name: str) -> None:
        """Zero a parameter's residuals and its share of the received sync round."""
        span = self.spans[name]
        if self.delta is not None:
            self.delta[span] = 0.0
        zeros = torch.zeros(span.stop - span.start, dtype=torch.float32)
        for part in self.parts:
            assert self._wire is not None
            load_residuals(part, self._wire.owner, ResidualState(own={name: zeros}, answer={name: [(0, zeros)]}))

    def apply(self, sample: Sampler | None) -> None:
        """Take the outer step and update the local weights, keeping any steps taken since the sync round started."""
        mean = self.mean()
        if sample is not None:
            sample(self, partial(select_elements, mean))
        launched = self.launched
        self.release()
        for window in self._local_windows():
            step = self.workspace.load(mean[window.span])
            shared = self._take_outer_step(step, window.span)
            if launched is None:
                window.scatter(to_device(shared, self._model_device))
            else:
                change = torch.sub(shared, self.workspace.load(launched[window.span]), out=step)
                window.add(to_device(change, self._model_device))

    def _take_outer_step(self, mean: torch.Tensor, window: slice) -> torch.Tensor:
        """Update a window of the shared weights, and return it. This overwrites `mean`, which covers that window."""
        with self.workspace.editing(self.global_weights[window]) as shared:
            self.outer.step(shared, mean, window)
        return shared

    def find_written(self) -> torch.Tensor:
        """Return a flat mask of the elements that user code has changed, in a model that held the shared weights."""
        mask = torch.empty_like(self.global_weights, dtype=torch.bool)
        dtypes = self._list_dtypes()
        for window in self._local_windows():
            local = self._copy_window(window)
            self._subtract_from_global(local, window.span, dtypes)
            self.workspace.store(local != 0.0, mask[window.span])
        return mask

    def adopt_written(self, mask: torch.Tensor, own: Sequence[torch.Tensor]) -> None:
        """Copy the masked local weights into the shared weights, and into `own`, a copy of each slice."""
        written = torch.empty_like(self.global_weights)
        self.read(written)
        torch.where(mask, written, self.global_weights, out=self.global_weights)
        if self.launched is not None:
            torch.where(mask, written, self.launched, out=self.launched)
            self._overwritten = mask if self._overwritten is None else self._overwritten | mask
        if self._is_committed:
            self._forget_overwritten_progress(mask)
        for copy, span in zip(own, self.spans.values(), strict=True):
            old = copy.to(written.device)
            copy.copy_(torch.where(mask[span].view(copy.shape), written[span].view(copy.shape), old))

    def add_to_local(self, change: torch.Tensor) -> None:
        """Add a flat tensor to the local weights."""
        beside_model = Workspace(self._model_device)
        for window in self._local_windows():
            window.add(beside_model.load(change[window.span]))

    @property
    def has_sparse_reply(self) -> bool:
        """Whether an owner sends only a part of the mean of more than two sparse messages."""
        wire = self._wire
        if wire is None or not wire.has_replies or wire.communicators[0].world_size <= 2:
            return False
        return is_sparse_stream(self._every, reply_codec(self._every, wire.matrices.spec) or wire.matrices.spec)

    @property
    def was_counted(self) -> bool:
        """Whether the mean of the round that has been received includes this rank."""
        return self._round is None or self._round.counted

    @property
    def is_replayable(self) -> bool:
        """Whether a sync round can be replayed from its messages (`exchange.registry.Replayable`)."""
        return isinstance(self._round, Replayable)

    @property
    def messages(self) -> torch.Tensor:
        """The received round's messages as [ranks, bytes] uint8. They are zero if it was loaded from a snapshot."""
        assert isinstance(self._round, Replayable)
        assert self._wire is not None
        rows = self._round.result_messages
        return rows if len(rows) else rows.new_zeros(self._wire.communicators[0].world_size, rows.shape[1])

    def replay_round(self, rows: torch.Tensor) -> None:
        """Replay a recorded sync round's outer step, leaving the local model and the residuals unchanged.

        Zero messages stand for the round that the snapshot holds. Other messages take precedence over that round,
        because an earlier replay may have dropped it.
        """
        loaded = self.delta
        self.delta = None
        mean = loaded if loaded is not None and not rows.any() else self._decode_mean(rows)
        for window in self.workspace.windows(len(mean)):
            self._take_outer_step(self.workspace.load(mean[window]), window)

    def reset_to_global(self) -> None:
        """Reset the local weights to the global ones. A sync round in flight is later applied on top of them."""
        self.write_global()
        if self.launched is not None:
            self.launched.copy_(self.global_weights)

    @property
    def _model_device(self) -> torch.device:
        return next(iter(self.slices.values())).parameter.device

    def _list_local(self) -> list[torch.Tensor]:
        """Return the local weights of the slices that have elements. Whole parameters are not detached."""
        return [piece.parameter if piece.span == WHOLE else piece.values for piece in self._filled_slices]

    def _local_windows(self) -> Iterable[Window]:
        elements = len(self.global_weights)
        if self.workspace.offload and elements > self.workspace.window_elements:
            return split_into_windows(self._list_local(), self.workspace.window_elements)
        return [Window(slice(0, elements), self._list_local())]

    def _list_dtypes(self) -> DtypeRuns:
        runs: DtypeRuns = []
        for dtype, keys in itertools.groupby(self.slices, lambda key: self.slices[key].parameter.dtype):
            spans = [self.spans[key] for key in keys]
            runs.append((slice(spans[0].start, spans[-1].stop), dtype))
        return runs

    def _read_window(self, window: Window, out: torch.Tensor) -> None:
        """Gather the local weights beside the model, so that they cross the bus in one copy."""
        with Workspace(self._model_device).writing(out) as gathered:
            window.gather(gathered)

    def _copy_window(self, window: Window) -> torch.Tensor:
        local = torch.empty(window.elements, dtype=torch.float32, device=self.workspace.device)
        self._read_window(window, local)
        return local

    def _subtract_from_global(self, local: torch.Tensor, window: slice, dtypes: DtypeRuns) -> None:
        """Overwrite a window of the weights with its difference from the shared ones."""
        subtract_from_rounded(self.workspace.load(self.global_weights[window]), local, clip_spans(dtypes, window))

    def _restore_update(self) -> torch.Tensor:
        """Return the update of the round in flight, and compute it if it was not stored."""
        if self.delta is not None:
            return self.delta
        delta = self.workspace.new_scratch(len(self.global_weights))
        if self._sends_zeros:
            return delta.zero_()
        for window in self._local_windows():
            with self.workspace.writing(delta[window.span]) as local:
                self._read_window(window, local)
                self._subtract_from_global(local, window.span, self._dtypes)
        return delta

    def _stage_update(self) -> None:
        assert self._wire is not None
        with self._wire.clock.stage("encode"):
            delta = self._restore_update()
            for part in self.parts:
                part.take(delta, 1.0)

    def _release_values(self) -> None:
        for part in self.parts:
            part.release()

    def _recompute_residuals(self, round_: Round) -> None:
        """Encode the weight update again to recompute its residuals, which were not stored."""
        delta = self._restore_update()
        for part, coded in zip(self.parts, round_.parts, strict=True):
            part.residuals.allocate_pending()
            part.take(delta, 1.0)
            coded.encode(coded.new_code(), new_flag(coded.device))
            part.release()

    def _decode(self, last_stage: Callable[[], None]) -> None:
        assert self._wire is not None
        workspace = self.workspace
        mean = self.delta
        if mean is None or workspace.offload:
            mean = workspace.new_scratch(len(self.global_weights))
        for part in self.parts:
            part.stage(mean, 1.0)
        last_stage()
        with self._wire.clock.stage("decode"):
            for part in self.parts:
                part.put(mean, 1.0)
            if self.delta is not None:
                workspace.store(mean, self.delta)
            # This also waits for the side stream.
            self._mean_is_finite = all(
                all_finite([workspace.load(mean[window])]) for window in workspace.windows(len(mean))
            )
            self._after_decode(mean)

    def _after_decode(self, mean: torch.Tensor) -> None:
        """Use the mean on the exchange thread that has decoded it. It must not be changed."""

    def _decode_mean(self, rows: torch.Tensor) -> torch.Tensor:
        round_ = self._find_round(message_bytes=rows.shape[1])
        assert isinstance(round_, Replayable)
        mean = torch.empty_like(self.global_weights)
        for part in self.parts:
            part.stage(mean, 1.0)
        round_.decode_result(rows)
        for part in self.parts:
            part.put(mean, 1.0)
        return mean

    def _find_round(self, message_bytes: int) -> Round:
        for round_ in (self._usual_round, self._final_round):
            if total_bytes(reply_parts(round_.parts)) == message_bytes:
                return round_
        return self._single_step_round

    @cached_property
    def _single_step_round(self) -> Round:
        return self._build_dense_round(SINGLE_STEP_CODEC)  # Few runs need it, so its kernels are not loaded earlier.

    @property
    def fold_ranks(self) -> int:
        """The number of ranks if the shard owners may have changed, and otherwise 0. See `load_residuals`."""
        first = self._wire and self._wire.communicators[0]
        return first.world_size if first and first.owners else 0

    def _decay_residuals(self, part: BucketPart) -> None:
        for residual in (part.residuals.own, part.residuals.reply):
            if residual is not None:
                for window in self.workspace.windows(len(residual)):
                    with self.workspace.editing(residual[window]) as values:
                        self._decayed += values.abs().sum().double() * (1.0 - self._every.decay)
                        values.mul_(self._every.decay)

    def _build_usual_round(self, wire: RoundTransport) -> Round:
        role = EXCHANGES.get(wire.exchange).role(wire.communicators)
        compressed = set(self.slices) if isinstance(self._every, Stream) else wire.compressed
        segments = split_bucket(list(self.slices), self.sizes, compressed)
        final_codec = Codec(FINAL_CODEC) if is_sparse_stream(self._every, wire.matrices.spec) else None
        reply_spec = reply_codec(self._every, wire.matrices.spec) if wire.has_replies else None
        reply = Codec(reply_spec) if reply_spec else None
        coded: list[Part] = []
        for codec, members in zip((wire.matrices, wire.exempt), segments, strict=True):
            if any(each.elements for each in members):
                owners_reply = role.owned is not None
                part = BucketPart(
                    members,
                    owners=role.shards,
                    granule=math.lcm(*(each.granule for each in (codec, final_codec, reply) if each)),
                    owners_reply=owners_reply,
                    device=wire.device,
                    offload=wire.offload,
                    window_elements=wire.workspace.window_elements,
                )
                self.parts.append(part)
                coded.append(part.with_codec(codec).with_reply(reply))
        return self._build_round(coded, wire)

    def _build_round(self, parts: Sequence[Part], wire: RoundTransport) -> Round:
        deadline = wire.deadline
        # Only a sparse stream has the delay from which a deadline follows.
        if deadline is not None and self._every.kept_fraction and has_single_owner(wire.communicators[0], deadline):
            return DeadlineRound(parts, wire.communicators, self._weight, wire.clock, deadline=deadline)
        return EXCHANGES.get(wire.exchange)(parts, wire.communicators, self._weight, wire.clock)

    def _build_dense_round(self, codec: str) -> Round:
        """Return an exchange with this codec after sparse streaming, unless the usual round sends as much."""
        wire = self._wire
        assert wire is not None
        if not is_sparse_stream(self._every, wire.matrices.spec):
            return self._usual_round
        dense = [part.with_codec(Codec(codec)) for part in self.parts]
        usual = self._usual_round.parts
        if total_bytes(dense) <= total_bytes(reply_parts(usual)):
            if total_bytes(dense) <= total_bytes(usual):
                return self._usual_round
            # A replay tells rounds apart by the size of their replies, so equal sizes must mean equal codecs.
            dense = [part.with_reply(other.reply_codec) for part, other in zip(dense, usual, strict=True)]
        return self._build_round(dense, wire)


def subtract_from_rounded(shared: torch.Tensor, local: torch.Tensor, runs: DtypeRuns) -> None:
    """Overwrite flat weights with their difference from the shared ones, as rounded to each parameter's dtype."""
    for span, dtype in runs:
        torch.sub(shared[span].to(dtype), local[span], out=local[span])


def select_elements(flat: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
    """Return some elements of a flat tensor, on its device."""
    return flat.index_select(0, to_device(indices, flat.device))


def all_finite(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether no tensor contains NaN or Inf. Their sums are checked first, which needs only one GPU sync."""
    tensors = [parameter.detach() for parameter in parameters]
    sums = [tensor.sum().isfinite().to(tensors[0].device) for tensor in tensors]
    return not sums or bool(torch.stack(sums).all()) or all(bool(tensor.isfinite().all()) for tensor in tensors)


def sample_crc32(buckets: Iterable[ModelBucket]) -> int:
    """Return the CRC-32 of evenly spaced shared weights from each bucket."""
    crc = 0
    for bucket in buckets:
        stride = max(1, bucket.global_weights.numel() // CHECKSUM_ELEMENTS)
        crc = zlib.crc32(bucket.global_weights[::stride].contiguous().cpu().numpy().tobytes(), crc)
    return crc
