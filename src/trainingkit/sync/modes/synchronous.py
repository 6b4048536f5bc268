"""The synchronous mode: DDP's communication hook compresses and exchanges each bucket while backward is running.

`SynchronousMode._on_bucket` receives each ready bucket on the autograd thread. It routes the bucket by the step's
compression level to `CompressedBuckets` or `PlainBuckets`, and `sync.gradients.bucket_exchange` traces it from there.
DDP waits for all buckets at the end of backward. `end_step` then keeps or discards the new residuals.

This mode owns the codecs, communicators and gradient residuals, and lends them to the other two modes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.compat.ddp import GradBucket, after_backward, before_ddp_waits, ddp_process_group
from trainingkit.compat.tensors import current_backward
from trainingkit.core.exchange_plan import HIERARCHICAL
from trainingkit.core.ring import ring_bytes
from trainingkit.device import device_clock, is_gpu
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.queue import STAGES, OrderedQueue
from trainingkit.exchange.timing import StageClock, Transfer, WireMeter
from trainingkit.sync.auto.bucket_formats import BucketFormats
from trainingkit.sync.auto.levels import PLAIN, FormatChoice, Level, LevelChange, is_watched
from trainingkit.sync.auto.measurement import Measurement, StepTimer
from trainingkit.sync.auto.policy import Policy
from trainingkit.sync.auto.quality_floor import RESIDUAL_STEPS, ErrorMeter
from trainingkit.sync.contract import SyncStats, is_local_steps, log_detached, was_detached
from trainingkit.sync.every import FP32_CODEC
from trainingkit.sync.gradients.bucket_exchange import CompressedBuckets, PlainBuckets, create_bucket_future
from trainingkit.sync.gradients.buckets import Buckets, BucketShape, Codecs, PolicyReporter, decode_mean_gradients
from trainingkit.sync.gradients.residuals import extract_residuals
from trainingkit.sync.gradients.resumed_buckets import ResumedBuckets
from trainingkit.sync.gradients.step_ddp import StepDDP
from trainingkit.sync.hooks import register_bucket_hook
from trainingkit.sync.host_replica import HostReplica
from trainingkit.sync.modes import Mode
from trainingkit.sync.parameters import (
    compressed_names,
    matrix_shapes,
    parameter_names,
    trainable_elements,
    unused_by_all_ranks,
)
from trainingkit.sync.protocols import BucketMessages, BucketTap, GradientMessages
from trainingkit.sync.script.loop_checks import ExchangeCheck, UnfreezeWatcher, check_exchanged, check_weight
from trainingkit.sync.script.steps import GradientTracker, ScriptModel, StepTracker
from trainingkit.sync.script.waits import read_waits
from trainingkit.sync.transport import RoundTransport, StatePlacement, codec_device, model_device


@dataclass
class _Exchange:
    """The latest exchange of gradients.

    Args:
        scale: Returns its loss scale.
        weight: This rank's weight in its mean.
        is_open: Whether its step has yet to be committed or discarded.
        adds_residuals: Whether it is uncompressed, and also sends the residuals that a codec has left.
        backward_id: The backward pass that delivered its latest bucket.
        needs_unused: Whether the end of that pass must find the parameters that no rank used.
        unused: Returns those parameters.
    """

    scale: Callable[[], float]
    weight: float = 1.0
    is_open: bool = False
    adds_residuals: bool = False
    backward_id: int = -1
    needs_unused: bool = False
    unused: Callable[[], list[torch.nn.Parameter]] = list


@dataclass
class _PlainState:
    """What uncompressed exchanges take over from earlier steps.

    Args:
        forced_steps: How many more steps are uncompressed at any level, because DDP is rebuilding its buckets.
        has_residuals: Whether a codec may have left residuals to send.
        reference_weight: The reference weight of uncompressed steps once no residuals remain, and otherwise 0.
    """

    forced_steps: int
    has_residuals: bool = True
    reference_weight: float = 0.0


class SynchronousMode(Mode):
    """Compresses the gradients of a DDP model, with error feedback.

    Residuals are double-buffered: a taken step keeps the new ones, and a skipped step the old ones. If a loop does not
    end its steps, each exchange is committed when the next one starts, except for non-finite or discarded gradients
    (`sync.script.steps.GradientTracker`).

    Args:
        ddp: The model, which must not have a communication hook yet.
        codecs: The codecs of all the policy's levels.
        communicators: The communicators that the exchange needs, measured by `meter`.
        embeddings: Whether embeddings and the output head use the level's codec, like other large matrices.
        network: Details of the network for the report.
        formats: Chooses per-bucket codecs if `sync.adaptive` is set.
        plain_steps: Number of initial uncompressed steps. Two are needed if DDP will rebuild its buckets.
        residuals: Where residuals are kept if the model is on a GPU (see `sync.transport`).
        resumed: Lets a script's DDP resume with the buckets of its checkpoint, and without uncompressed steps.
        max_lead: The number of steps by which one rank can run ahead of another when the replicas are compared.
        replica: This host's ranks, if each host is one replica.

    Attributes:
        weight: This rank's weight in the mean. Equal weights give DDP's mean. A residual is sent with the next step's
            weight, and is held back if that is zero.
        scaler: A GradScaler. Gradients are unscaled before the residual is added, and rescaled afterwards.
        steps: Number of finished steps.
        passes: Number of backward passes that DDP has synchronized, or would have without `bypass`.
        level: The compression level of the latest exchange, which is the same on all ranks.
        detached: Whether `detach` has switched compression off.
        step_tracker: Reports the loop's forward passes and optimizer steps.
        names: The name of each parameter.
    """

    compresses = True

    def __init__(
        self,
        ddp: DistributedDataParallel,
        codecs: Codecs,
        communicators: Sequence[Communicator],
        *,
        embeddings: bool,
        policy: Policy,
        meter: WireMeter,
        network: Mapping[str, Any],
        formats: BucketFormats,
        plain_steps: int = 0,
        residuals: str = "auto",
        resumed: ResumedBuckets | None = None,
        max_lead: int = 0,
        replica: HostReplica | None = None,
    ) -> None:
        register_bucket_hook(ddp, self._on_bucket)
        self.ranks = dist.get_world_size(ddp_process_group(ddp))
        self.weight = 1.0
        self.scaler: Any = None
        self._after_bypass: Callable[[], None] | None = None
        self.ddp = ddp
        self.replica = replica
        self.steps = 0
        self.passes = 0
        self.policy = policy
        self.formats = formats
        self._codecs = codecs
        self._communicators = communicators
        self._embeddings = embeddings
        self._compressed = compressed = compressed_names(ddp.module, with_embeddings=embeddings)
        self._meter = meter
        self._network = network
        self._plain_state = _PlainState(plain_steps)
        self._resumed = resumed
        self.detached = False
        self.names = parameter_names(ddp.module)
        self.step_tracker = StepTracker()
        is_driven = isinstance(ddp, StepDDP)  # Its loop calls `begin`.
        self._gradients = GradientTracker(ScriptModel(ddp.module), ddp, self.step_tracker, is_asked_first=is_driven)
        self.exchange_check = ExchangeCheck(ddp, self.step_tracker, max_lead)
        self.unfreeze_watcher = UnfreezeWatcher(ddp, self.step_tracker, partial(self._on_reducer_rebuilt, plain_steps))
        self._clock = StageClock()
        self.timer = StepTimer(ddp, meter, self._clock, device_clock(model_device(ddp)), read_waits)
        self._placement = StatePlacement(ddp, residuals, codecs.exchange, communicators)
        self._exchange = _Exchange(self.read_scale)
        normalise = any(level.normalise for level in policy.levels)
        self._shapes = matrix_shapes(ddp.module)
        self._buckets = Buckets(
            codecs,
            communicators,
            compressed,
            clock=self._clock,
            weight=lambda: self._compressed_buckets.encoded_weight,
            normalise=normalise,
            shapes=self._shapes,
            rounds_on_gpu=is_gpu(codec_device(ddp, residuals)),
        )
        self._plain = PlainBuckets(ddp_process_group(ddp), self._buckets, self.timer)
        self.level = policy.at(0)
        self._policy_feed = PolicyReporter(policy, self._buckets, self.ranks)
        self.counted_bytes = 0
        self._queue = OrderedQueue("exchange", stages=max(STAGES, len(communicators) + 1), device=model_device(ddp))
        self._compressed_buckets = CompressedBuckets(
            self._buckets, self._queue, self.timer, self._clock, formats, replica
        )

    @property
    def tap(self) -> BucketTap | None:
        """The callback that records each bucket's messages (see `sync.protocols.GradientMessages`), or None."""
        return self._compressed_buckets.tap

    @tap.setter
    def tap(self, tap: BucketTap | None) -> None:
        self._compressed_buckets.tap = tap

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """This object, or None if a replay could not decode the messages.

        That applies to a hierarchical exchange, whose ranks decode different messages, and to vectors in fp32.
        """
        has_fp32_vectors = self._codecs.exempt is self._codecs.matrices.get(FP32_CODEC)
        return None if has_fp32_vectors or self._codecs.exchange == HIERARCHICAL else self

    @property
    def uses_link(self) -> bool:
        """Whether this rank sends messages itself, instead of leaving that to the first rank of its host."""
        return self._communicators[0].uses_link

    @property
    def module(self) -> DistributedDataParallel:
        """The module to call for a forward pass."""
        return self.ddp

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Set the callbacks for changes of the compression level and of bucket formats."""
        self.policy.listen(on_change)
        self.formats.on_choice = on_format

    def micro_batch(self, *, last: bool) -> contextlib.AbstractContextManager[object]:
        """Accumulate gradients locally (DDP's `no_sync`) unless this is the step's last micro-batch."""
        return contextlib.nullcontext() if last else self.ddp.no_sync()

    def track_sharded(self, model: ScriptModel) -> None:
        """Track the gradients and steps of a sharded model instead of those of its local shards."""
        self._gradients.close()
        self._gradients = GradientTracker(model, model.module, self.step_tracker)
        self.exchange_check.count_steps_of(model.names())

    def begin(self) -> None:
        """Commit any uncommitted exchange, and check that the replicas have not drifted apart."""
        self.commit_open_step()
        self.exchange_check.check_drift()

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Keep the new residuals, unless the step was skipped or a gradient was NaN or Inf.

        Raises:
            StepError: If no gradients were exchanged in a taken step.
        """
        if not taken:
            return self._close_step()
        check_exchanged(self._exchange.is_open)
        return self._commit_step()

    def commit_open_step(self) -> None:
        """Commit the last exchange if the training loop has not, leaving out gradients that the loop discarded."""
        if self._exchange.is_open:
            self._commit_step(self._gradients.find_discarded())

    def detach(self) -> None:
        """Turn compression off, so that gradients match plain DDP bitwise. Residuals remain in the state dict."""
        self.commit_open_step()
        self.detached = True

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus the steps taken and bytes sent so far."""
        return {**self.describe(), "steps": self.steps + self._exchange.is_open, "sent_bytes": self._total_sent_bytes()}

    def describe(self) -> dict[str, Any]:
        """Return the codec and exchange in use, and the bytes per step of plain DDP in fp32 and bf16."""
        fp32_bytes = ring_bytes(4 * trainable_elements(self.ddp.module), self.ranks)
        return {
            **self.policy.describe(),
            "settled": self.policy.settled(self.steps),
            **self.formats.describe(),
            **({"embeddings": True} if self._embeddings else {}),
            "exempt": str(self._codecs.exempt.spec),
            "exchange": self._codecs.exchange,
            **self._network,
            "fp32_bytes": round(fp32_bytes),
            "bf16_bytes": round(fp32_bytes / 2),
            "detached": self.detached,
        }

    def state_views(self) -> dict[str, Any]:
        """Return the counters, and the residuals and second moments by name (see `sync.gradients.residuals`).

        All ranks must call this, or `commit`, after the same steps, because it commits an open exchange. If an
        optimizer may still apply those gradients, the state from before the exchange is returned instead.
        """
        if not self._gradients.has_pending():
            self.commit_open_step()
        peak = self._compressed_buckets.spikes.peak
        return {**self.progress(), **self._buckets.state(), **({"peak_norm": peak} if peak else {})}

    def progress(self) -> dict[str, Any]:
        """Return the non-tensor state as of the last finished step. The policy is stored under "pilot"."""
        policy = self.policy.state_dict()
        formats = self.formats.state_dict()
        chosen = {**({"pilot": policy} if policy else {}), **({"values": formats} if formats else {})}
        reference = self._plain_state.reference_weight
        rounding = {"plain_reference": reference} if reference else {}
        layout = {}
        if self._resumed is not None:
            layout = self._resumed.state(self._policy_feed.shapes, self._plain_state.forced_steps)
        return {"steps": self.steps, "detached": self.detached, **chosen, **rounding, **layout}

    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state saved by the same rank. A state of plain DDP or local steps resets this synchronizer.

        Raises:
            CheckpointError: If the residuals or second moments belong to a different model.
        """
        state = extract_residuals(state_dict)
        self._buckets.load(state, {name: parameter.numel() for parameter, name in self.names.items()})
        self._reset_step()
        self._compressed_buckets.spikes.peak = state_dict.get("peak_norm", 0.0)
        self._plain_state.has_residuals = True
        local_steps = is_local_steps(state_dict)
        if local_steps and was_detached(state_dict):
            log_detached(state_dict)
        self.catch_up({} if local_steps else state_dict)

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the state returned by `progress`, leaving residuals and second moments unchanged."""
        self.steps = progress.get("steps", 0)
        self.policy.load_state_dict(progress.get("pilot", {}))
        self.formats.load_state_dict(progress.get("values", {}))
        self.detached = progress.get("detached", False)
        self._plain_state.reference_weight = progress.get("plain_reference", 0.0)
        if self._resumed is not None:
            self._resumed.load(progress)

    @property
    def wire_format(self) -> list[Any]:
        """The settings that determine the layout of recorded messages: exchange, granule, codecs, and flags."""
        codecs = sorted(self.policy.journal_codecs or self._codecs.matrices)
        layout = [self._codecs.exchange, self._codecs.granule, codecs]
        owners = len(self._communicators[0].owners or ())
        layout += ["embeddings"] if self._embeddings else []
        return [*layout, {"owners": owners}] if 0 < owners < self.ranks else layout

    def replay_gradients(self, messages: Iterable[BucketMessages]) -> dict[str, torch.Tensor]:
        """Reconstruct one step's mean gradients, by name, from its recorded messages."""
        sizes = {name: parameter.numel() for parameter, name in self.names.items()}
        return decode_mean_gradients(self._buckets, messages, sizes, rank=self._buckets.owner)

    # What the other modes borrow

    def exchanged_by_name(self) -> dict[str, torch.nn.Parameter]:
        """Return the parameters of DDP's reducer. They keep their first names, although pruning renames them."""
        exchanged = set(self.unfreeze_watcher.exchanged)
        return {name: parameter for parameter, name in self.names.items() if parameter in exchanged}

    def bypass(self, after_pass: Callable[[], None] | None) -> None:
        """Leave each rank its own gradients, and call `after_pass` wherever DDP would have finished an exchange.

        None resumes the exchange.
        """
        self._after_bypass = after_pass

    def sendable_level(self, codec: str, *, normalise: bool) -> Level:
        """Return a level with `codec`, or with the first available one if buffers cannot be sent with it."""
        codecs = self._codecs.matrices
        return Level(codec if codec in codecs else next(iter(codecs)), normalise)

    def prepare_buffers(self, shapes: Sequence[BucketShape], level: Level, weight: float) -> None:
        """Set the layout, the level and this rank's weight for an exchange outside backward."""
        self._policy_feed.shapes = list(shapes)
        self.level = level
        self._exchange.weight = weight

    def record_hidden_step(self, *, committed: bool) -> SyncStats:
        """Count a hidden step and report it to the policy. Return the timings of the previous exchange."""
        self._exchange.is_open = True
        return self._close_step(committed=committed)

    def send_buffers(self, buckets: Sequence[tuple[BucketShape, torch.Tensor]]) -> list[Future[torch.Tensor]]:
        """Start averaging flat, unscaled gradients in place, after `prepare_buffers`."""
        self._plain_state.has_residuals = True
        self._plain_state.reference_weight = 0.0
        self._choose_device()
        self._compressed_buckets.begin(self.steps - 1, self.level, self._exchange.weight)
        return [
            self._compressed_buckets.send(flat, shape, scale=lambda: 1.0, may_resend=True) for shape, flat in buckets
        ]

    def count_bytes_in_flight(self, known: dict[tuple[Level, bool], int]) -> int:
        """Count the bytes of `send_buffers` as sent already, and return them. The next step corrects any difference.

        Args:
            known: Caches the bytes of these buffers, by level and by whether embeddings are compressed.
        """
        key = (self.level, self._embeddings)
        if key not in known:
            known[key] = self._buckets.sent_bytes(self._policy_feed.shapes, self.level) if self.uses_link else 0
        self.counted_bytes += known[key]
        return known[key]

    def keep_buffer_residuals(self, unused: AbstractSet[str]) -> None:
        """Keep the residuals of a finished `send_buffers` if its mean is finite, except for `unused` parameters."""
        if self._compressed_buckets.finite:
            self._compressed_buckets.commit(unused)
        self._compressed_buckets.reset()

    def exclude_sent_bytes(self) -> None:
        """Keep the traffic so far out of the next step's statistics."""
        self.counted_bytes = self._total_sent_bytes()

    def lend_transport(self, codec: str) -> RoundTransport:
        """Lend the communicators, threads and clock to sync rounds that use `codec`."""
        matrices = next((each for each in self._codecs.matrices.values() if str(each.spec) == codec), None)
        exempt = self._codecs.exempt
        exchange = self._codecs.exchange
        self._buckets.release()
        if not self._exchange.is_open:
            self._gradients.forget_exchange()
        placement = self._placement.choose_for_rounds()
        return RoundTransport(
            matrices or self._codecs.find(codec),
            exempt,
            exchange,
            self._communicators,
            self._compressed,
            self._network,
            self._clock,
            self._queue,
            device=placement.device,
            notices=self._placement.take_notices(),
            offload=placement.offload,
            replica=self.replica,
            limits=self._placement.choose_limits(),
        )

    def take_transfers(self) -> list[Transfer]:
        """Return the transfers measured since the last call. Use this only during local steps."""
        return self._meter.take()

    def record_local_step(self, measurement: Measurement, sizes: Callable[[], list[dict[str, int]]]) -> None:
        """Count a local step and report it to the policy. All ranks must call this.

        Args:
            sizes: Returns the elements per parameter of buckets that stand in for DDP's, until it has produced any.
        """
        if not self._policy_feed.shapes:  # Gradient buckets come with the last layers first.
            self._policy_feed.shapes = [BucketShape(tuple(bucket), bucket) for bucket in reversed(sizes())]
        self.steps += 1
        self._policy_feed.step_done(self.steps, measurement, layout_is_final=True)

    def rejoin(self) -> None:
        """Prepare to exchange gradients again after local steps."""
        self.exclude_sent_bytes()
        self._reset_step()

    # Shutdown

    @property
    def queue(self) -> OrderedQueue:
        """The exchange threads. They do not keep the model alive, and can be closed after it has been freed."""
        return self._queue

    def close(self) -> None:
        """Stop the exchange threads. The communication hook must not run afterwards."""
        self._gradients.close()
        self.step_tracker.close()
        self._queue.close()
        self.timer.close()

    def salvage(self) -> dict[str, Any]:
        """Discard any uncommitted exchange after a rank was lost. See `Sync.salvage`."""
        self.close()
        self._reset_step()
        return self.state_views()

    # DDP's communication hook

    def _on_reducer_rebuilt(self, plain_steps: int) -> None:
        """Handle a rebuilt DDP reducer, which may reorder its buckets after the next backward pass."""
        self.commit_open_step()
        self._gradients.track_new_parameters()
        self._plain_state.forced_steps = plain_steps

    def _on_bucket(self, bucket: GradBucket) -> Future[torch.Tensor]:
        if bucket.index() == 0:
            self.passes += 1
        if self._after_bypass is not None and not self.detached:
            return _leave_unchanged(bucket, self._after_bypass)
        if bucket.index() == 0:
            self._begin_exchange(bucket.buffer().device)
        # FSDP and reentrant checkpointing deliver the buckets of one exchange in several nested backward passes.
        if self._exchange.backward_id != current_backward():
            self._exchange.backward_id = current_backward()
            after_backward(self._after_backward)
        if GROUP_SOCKETS.enabled and self._is_plain and bucket.is_last():
            before_ddp_waits(partial(GROUP_SOCKETS.wait_for_group, ddp_process_group(self.ddp)))
        incomplete = isinstance(self.ddp, StepDDP) and not bucket.is_last()
        self._exchange.needs_unused = not incomplete and (self._exchange.adds_residuals or not self._is_plain)
        if not all(map(self.names.__contains__, bucket.parameters())):
            self.register_new_parameters()
        shape = BucketShape.from_ddp_bucket(bucket, self.names)
        if self._resumed is not None and self._resumed.must_regroup(bucket, shape):
            return self._resumed.regroup(bucket, shape, self._send_bucket)
        return self._send_bucket(bucket.buffer(), shape, is_last=bucket.is_last())

    def _send_bucket(self, buffer: torch.Tensor, shape: BucketShape, *, is_last: bool = True) -> Future[torch.Tensor]:
        self._policy_feed.shapes.append(shape)
        self.timer.bucket_ready()
        if self._is_plain:
            return self._plain.send(
                buffer, shape, scale=self._exchange.scale, add_residuals=self._exchange.adds_residuals
            )
        on_fabric = any(each.fabric is not None for each in self._communicators)
        return self._compressed_buckets.send(
            buffer, shape, scale=self._exchange.scale, on_fabric=on_fabric, is_last=is_last
        )

    def register_new_parameters(self) -> None:
        """Register parameters that were added to the model after `compress`."""
        self.names.update(parameter_names(self.ddp.module))
        self._shapes.update(matrix_shapes(self.ddp.module))
        self._compressed |= compressed_names(self.ddp.module, with_embeddings=self._embeddings)
        self._gradients.track_new_parameters()

    @property
    def _is_plain(self) -> bool:
        return self.detached or self._plain_state.forced_steps > 0 or self.level.codec == PLAIN

    def _begin_exchange(self, device: torch.device) -> None:
        self.commit_open_step()
        self._exchange.is_open = True
        check_weight(self.weight)
        if self._resumed is not None:
            self._plain_state.forced_steps = self._resumed.begin_exchange(self.steps, self._plain_state.forced_steps)
        self._exchange.weight = self.weight
        self._policy_feed.shapes = []
        previous = self.level
        self.level = self.policy.at(self.steps)
        if self.level != previous:
            self.timer.discard_unread()
        self._exchange.scale = cache(self.read_scale)
        is_plain_by_choice = self.level.codec == PLAIN and self._plain_state.forced_steps == 0 and not self.detached
        self._exchange.adds_residuals = is_plain_by_choice and self._plain_state.has_residuals
        if self._is_plain:
            gather_weights = self._exchange.adds_residuals or self._plain_state.forced_steps > 0
            weight = None if self.detached else self.weight
            self._plain.begin(weight, device, gather_weights=gather_weights, saved=self._plain_state.reference_weight)
        else:
            self._plain_state.reference_weight = 0.0
            self._choose_device()
        self._compressed_buckets.begin(self.steps, self.level, self._exchange.weight)

    def _choose_device(self) -> None:
        """Place the codec and its state just before a compressed exchange, when least memory is free."""
        normalise = any(level.normalise for level in self.policy.levels)
        self._buckets.move_to(self._placement.before_exchange(normalise=normalise, low_rank=self.level.low_rank))

    def read_scale(self) -> float:
        """Return the loss scale. This can block on the GPU, so call it from an exchange thread if possible."""
        return float(self.scaler.get_scale()) if self.scaler is not None else 1.0

    def _after_backward(self) -> None:
        """Record the parameters that no rank used, which keep their residuals."""
        self._exchange.unused = unused_by_all_ranks(self.ddp) if self._exchange.needs_unused else list
        self._gradients.mark_exchanged()

    def _commit_step(self, discarded: AbstractSet[str] = frozenset()) -> SyncStats:
        finite = self._compressed_buckets.finite and self._plain.finite
        if finite:
            unapplied = {self.names[parameter] for parameter in self._exchange.unused()} | discarded
            self._compressed_buckets.commit(unapplied)
            remain = self._plain.commit(unapplied)
            state = self._plain_state
            were_held_back = state.has_residuals and not self._exchange.adds_residuals
            state.has_residuals = bool(self._compressed_buckets.open) or remain or were_held_back
            state.reference_weight = 0.0 if state.has_residuals else self._plain.reference_weight
        return self._close_step(committed=finite)

    def _close_step(self, *, committed: bool = False) -> SyncStats:
        if not self._exchange.is_open:
            return SyncStats()
        hidden, exposed = self._clock.split(self.timer.ready_s)
        exposed.pop("wire")
        measurement = self._measure_step(committed=committed) if self.policy.needs_measurements else Measurement()
        if self._plain_state.forced_steps > 0 or self.detached:
            measurement = Measurement(committed=measurement.committed)
        costs = self._compressed_buckets.costs()
        intervals = self._clock.intervals()
        self._reset_step()
        self.steps += 1
        self._plain_state.forced_steps = max(0, self._plain_state.forced_steps - 1)
        total = self._total_sent_bytes()
        sent = total - self.counted_bytes
        self.counted_bytes = total
        if not self.detached:
            self._policy_feed.step_done(self.steps, measurement, layout_is_final=self._plain_state.forced_steps == 0)
            self.formats.step_done(self.steps, self.level, self.policy.at(self.steps), costs, committed=committed)
        self._placement.step_done()
        return SyncStats(sent, hidden, exposed, events=self._placement.take_notices(), intervals=intervals)

    def _measure_step(self, *, committed: bool) -> Measurement:
        """Return the step's timings, and the error of a low rank whenever a measurement of it ends."""
        measurement = self.timer.measurement(tokens=self.weight, committed=committed, known=self.policy.transfer_link)
        buckets = self._compressed_buckets
        if not is_watched(self.level):
            buckets.error_meter = None
            return measurement
        buckets.error_meter = buckets.error_meter or ErrorMeter()
        return replace(measurement, error=buckets.error_meter.step_done(RESIDUAL_STEPS))

    def _reset_step(self) -> None:
        self._clock.reset()
        self.timer.reset()
        self._plain.reset()
        self._compressed_buckets.reset()
        self._exchange.is_open = False

    def _total_sent_bytes(self) -> int:
        if not self.uses_link:  # A ring leaves each host once, so its first rank also counts uncompressed steps.
            return 0
        return self._plain.sent_bytes + sum(each.sent_bytes for each in self._communicators)


def _leave_unchanged(bucket: GradBucket, after_pass: Callable[[], None]) -> Future[torch.Tensor]:
    if bucket.is_last():
        after_backward(after_pass)
    unchanged = create_bucket_future(bucket.buffer())
    unchanged.set_result(bucket.buffer())
    return unchanged
