"""A model's gradient buckets and their residuals, created whenever DDP produces a new bucket layout.

The buckets also predict the traffic of each compression level for the policy, and decode recorded messages.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from trainingkit.codec import Codec, Spec
from trainingkit.codec.low_rank import matrix_codec
from trainingkit.codec.size import is_factorized
from trainingkit.compat.ddp import GradBucket
from trainingkit.core.exchange_plan import HIERARCHICAL, plan_flat_exchange
from trainingkit.core.logging import LOG
from trainingkit.core.ring import ring_bytes
from trainingkit.device import Workspace
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit.exchange.parts import HOST, Layout, Part
from trainingkit.exchange.registry import EXCHANGES, Replayable, Role, Round
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.auto.bucket_formats import NO_MATRICES, BucketId
from trainingkit.sync.auto.forecast import ExchangeLoad, PredictLoad, estimate_apply_s
from trainingkit.sync.auto.levels import PLAIN, Level
from trainingkit.sync.auto.measurement import Measurement
from trainingkit.sync.auto.policy import Policy
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.gradients.bucket_parts import BucketPart, Segment, separate_parameters, split_bucket
from trainingkit.sync.gradients.residuals import (
    ResidualState,
    check_residual_sizes,
    fold_owner_residuals,
    load_residuals,
    merge_residuals,
    moments,
    on_host,
    residual_views,
    to_gradient_units,
)
from trainingkit.sync.protocols import BucketMessages


@dataclass(frozen=True)
class Codecs:
    """The codecs and the exchange algorithm of a synchronizer.

    Args:
        matrices: The codecs available for matrices, by codec string.
        exempt: The codec for all other parameters.
        exchange: The registered name of the exchange algorithm.
    """

    matrices: Mapping[str, Codec]
    exempt: Codec
    exchange: str

    def find(self, name: str) -> Codec:
        """Return a matrix codec. A journal or a resumed run may name one that is not among `matrices`."""
        return self.matrices[name] if name in self.matrices else Codec(name)

    @property
    def granule(self) -> int:
        """The shard alignment, in elements, that suits all matrix codecs."""
        return math.lcm(*(codec.granule for codec in self.matrices.values()))


@dataclass(frozen=True)
class BucketShape:
    """A bucket's parameter names in order, their element counts, and the bytes per element."""

    key: tuple[str, ...]
    sizes: Mapping[str, int]
    element_bytes: int = 4

    @staticmethod
    def from_ddp_bucket(bucket: GradBucket, names: Mapping[Any, str]) -> BucketShape:
        """Return the shape of a DDP bucket."""
        parameters = bucket.parameters()
        key = tuple(map(names.__getitem__, parameters))
        sizes = dict(zip(key, map(torch.Tensor.numel, parameters), strict=True))
        return BucketShape(key, sizes, bucket.buffer().element_size())


class _PartPlan(NamedTuple):
    """The arguments of a `BucketPart`, and whether it uses the matrix codec."""

    segments: tuple[Segment, ...]
    compressed: bool
    granule: int
    matrix: tuple[int, int] | None = None


class _Scheme(NamedTuple):
    """How buckets are split and exchanged. Each low-rank codec has its own scheme, and other codecs share one."""

    low_rank: Spec | None
    kind: type[Round]
    communicators: Sequence[Communicator]
    role: Role


class Bucket:
    """A bucket's parts and its exchange round. A level change replaces the round but keeps the residuals.

    Args:
        is_compressed: Whether each part uses the matrix codec.
    """

    def __init__(
        self,
        parts: Sequence[BucketPart],
        is_compressed: Sequence[bool],
        make_round: Callable[[list[Part]], Round],
        codecs: Codecs,
    ) -> None:
        self.parts = tuple(parts)
        self._is_compressed = is_compressed
        self._make_round = make_round
        self._codecs = codecs
        self._round_settings: tuple[Level, str] | None = None
        self._round: Round | None = None
        first = next(itertools.compress(parts, is_compressed), None)
        self.id = NO_MATRICES if first is None else BucketId(first.segments[0].name, first.layout.elements)

    @functools.cached_property
    def costs(self) -> dict[str, int]:
        """The encoded size of the matrices in one message, in bytes, by codec."""
        shards = [part.layout.shard for part in itertools.compress(self.parts, self._is_compressed)]
        return {name: sum(map(codec.message_bytes, shards)) for name, codec in self._codecs.matrices.items()}

    def round(self, level: Level, rank: int, codec: str) -> Round:
        """Return the exchange round for a level and a matrix codec, replacing the previous round if they changed."""
        if self._round is None or self._round_settings != (level, codec):
            matrices = self._codecs.find(codec)
            coded = []
            for part, compressed in zip(self.parts, self._is_compressed, strict=True):
                part.set_normalise(on=compressed and level.normalise, rank=rank)
                chosen = matrices if compressed else self._codecs.exempt
                coded.append(part.with_codec(chosen))
            self._round_settings, self._round = (level, codec), self._make_round(coded)
        return self._round

    def matrices(self) -> Part | None:
        """Return the part of the current exchange round that holds the matrices, or None if the bucket has none."""
        assert self._round is not None
        return next(itertools.compress(self._round.parts, self._is_compressed), None)

    def denormalize(self, rank: int) -> None:
        """Convert the residuals back to gradient units, and discard the current exchange round."""
        for part in self.parts:
            part.set_normalise(on=False, rank=rank)
        self._round_settings = self._round = None

    def commit(self, rank: int, unapplied: Container[str] = (), *, is_spike: bool = False) -> None:
        """Keep the last exchange round's new residuals. Parameters named in `unapplied` retain their old ones."""
        assert self._round is not None
        for part in self.parts:
            part.commit(counted=self._round.counted, rank=rank, unapplied=unapplied, is_spike=is_spike)


class Buckets:
    """All buckets of a model, keyed by the names of their parameters.

    Args:
        compressed: Names of the parameters that use the matrix codec.
        weight: Returns this rank's weight in the mean.
        normalise: Whether any level normalizes gradients by their second moment.
        shapes: The shapes of the matrices (`sync.parameters.matrix_shapes`), which low-rank codecs need.
        rounds_on_gpu: Whether `loads` assumes that a GPU computes sync rounds. Unlike `device`, all ranks agree on it.

    Attributes:
        owner: The index of the shard whose mean this rank re-encodes.
    """

    def __init__(
        self,
        codecs: Codecs,
        communicators: Sequence[Communicator],
        compressed: set[str],
        *,
        clock: StageClock,
        weight: Callable[[], float],
        normalise: bool = False,
        shapes: Mapping[str, tuple[int, int]] | None = None,
        rounds_on_gpu: bool = False,
    ) -> None:
        self._rounds_on_gpu = rounds_on_gpu
        self._workspace = Workspace(HOST)
        self._shapes = {} if shapes is None else shapes
        self._codecs = codecs
        self._communicators = communicators
        self._scheme = self._scheme_of(None)
        self.owner = self._scheme.role.owned or 0
        self._compressed = compressed
        self._normalized_names = compressed if normalise else set[str]()
        self._make_round: Callable[[list[Part]], Round] = lambda parts: self._scheme.kind(
            parts, self._scheme.communicators, weight, clock
        )
        self._buckets: dict[tuple[str, ...], Bucket] = {}
        self._unassigned = ResidualState(own={}, answer={})

    @property
    def device(self) -> torch.device:
        """Where the codec runs. It is the host until `move_to` is called."""
        return self._workspace.device

    def move_to(self, workspace: Workspace) -> None:
        """Compute and store as `workspace` says from now on. No exchange may be in progress."""
        if workspace != self._workspace:
            self.release()
            self._workspace = workspace

    def use(self, level: Level) -> None:
        """Arrange the buckets for a level's codec, keeping their residuals. No exchange may be in progress."""
        scheme = self._scheme_of(level)
        if scheme.low_rank != self._scheme.low_rank:
            self.release()
            self._scheme = scheme
            if scheme.role.owned is None:
                self._unassigned = fold_owner_residuals(self._unassigned, self._communicators[0].world_size)

    def release(self) -> None:
        """Free the buckets, and keep their residuals and second moments on the host until they are needed again."""
        self._release_outdated({name for key in self._buckets for name in key})

    def get_or_create(self, shape: BucketShape) -> Bucket:
        """Return the bucket with this shape, creating it on first use."""
        if shape.key not in self._buckets:
            self._release_outdated(set(shape.key))
            self._buckets[shape.key] = self._create_bucket(shape)
        return self._buckets[shape.key]

    def with_residuals(self, shape: BucketShape) -> Bucket | None:
        """Return the bucket with this shape if its parameters may have residuals, otherwise None."""
        unassigned = any(name in self._unassigned["own"] or name in self._unassigned["answer"] for name in shape.key)
        assigned = any(set(key) & set(shape.key) for key in self._buckets)
        return self.get_or_create(shape) if unassigned or assigned else None

    def drop(self, shape: BucketShape, unapplied: Container[str] = ()) -> bool:
        """Delete a bucket, keeping only the residuals named in `unapplied`. Return whether any were kept."""
        bucket = self._buckets.pop(shape.key, None)
        names = {name for name in shape.key if name in unapplied}
        if bucket is None or not names:
            return False
        state = to_gradient_units(on_host(residual_views(bucket.parts, self.owner), copy=True))
        own = {name: values for name, values in state["own"].items() if name in names}
        answer = {name: pieces for name, pieces in state["answer"].items() if name in names}
        self._unassigned = merge_residuals(self._unassigned, ResidualState(own=own, answer=answer))
        return True

    def denormalize(self) -> None:
        """Convert all residuals back to gradient units, and drop the second moments."""
        for bucket in self._buckets.values():
            bucket.denormalize(self.owner)
        self._unassigned = to_gradient_units(self._unassigned)

    def loads(self, shapes: Sequence[BucketShape], levels: Sequence[Level], ranks: int) -> list[ExchangeLoad]:
        """Return the traffic that each compression level would cause for these buckets. Codec time is left at zero.

        It is equal on all ranks. If only some own shards, it is the traffic of the others.
        """
        return [self._exchange_load(shapes, level, ranks) for level in levels]

    def sent_bytes(self, shapes: Sequence[BucketShape], level: Level) -> int:
        """Return the bytes that this rank sends in one compressed exchange."""
        scheme = self._scheme_of(level)
        return sum(scheme.role.copies * self._message_bytes(shape, level, scheme) for shape in shapes)

    def state(self) -> dict[str, Any]:
        """Return views of all residuals by name, including loaded ones whose bucket does not exist yet."""
        assigned = residual_views((part for bucket in self._buckets.values() for part in bucket.parts), self.owner)
        return dict(merge_residuals(self._unassigned, assigned))

    def load(self, state: ResidualState, sizes: Mapping[str, int]) -> None:
        """Load residuals. They are assigned to buckets when DDP produces those.

        Raises:
            CheckpointError: If a name or size does not match the model.
        """
        check_residual_sizes(state, sizes)
        self._buckets = {}
        self._unassigned = to_gradient_units(state, keep=self._normalized_names)
        self._log_normalise_mismatch(state)

    def _scheme_of(self, level: Level | None) -> _Scheme:
        """Return how buckets are split and exchanged at `level`. A hierarchical exchange never factorizes."""
        name, communicators, low_rank = self._codecs.exchange, self._communicators, None
        if level is not None and level.low_rank and name != HIERARCHICAL:
            name = plan_flat_exchange(communicators[0].world_size, low_rank=True).algorithm
            communicators = communicators[:1]
            low_rank = self._codecs.find(level.codec).spec
        kind = EXCHANGES.get(name)
        return _Scheme(low_rank, kind, communicators, kind.role(communicators))

    def _exchange_load(self, shapes: Sequence[BucketShape], level: Level, ranks: int) -> ExchangeLoad:
        if level.codec == PLAIN:
            sent = tuple(ring_bytes(shape.element_bytes * sum(shape.sizes.values()), ranks) for shape in shapes)
            return ExchangeLoad(sent, 1, 0.0)
        scheme = self._scheme_of(level)
        first = scheme.communicators[0]
        has_few_owners = scheme.low_rank is None and 0 < len(first.owners or ()) < first.world_size
        copies = scheme.role.shards if has_few_owners else scheme.role.copies
        sent = tuple(float(copies * self._message_bytes(shape, level, scheme)) for shape in shapes)
        if not level.local_steps:
            return ExchangeLoad(sent, scheme.role.trips, 0.0)
        elements = sum(sum(shape.sizes.values()) for shape in shapes)
        apply_s = estimate_apply_s(level, elements, on_gpu=self._rounds_on_gpu)
        return ExchangeLoad(sent, scheme.role.trips, 0.0, every=level.every, lag=level.tau, apply_s=apply_s)

    def _message_bytes(self, shape: BucketShape, level: Level, scheme: _Scheme) -> int:
        total = HEADER_BYTES
        for plan in self._split_into_parts(shape, scheme):
            codec = self._codecs.find(level.codec) if plan.compressed else self._codecs.exempt
            layout = Layout(sum(segment.elements for segment in plan.segments), scheme.role.shards, plan.granule)
            total += matrix_codec(codec, plan.matrix).message_bytes(layout.shard)
        return total

    def _split_into_parts(self, shape: BucketShape, scheme: _Scheme) -> list[_PartPlan]:
        """Divide a bucket into its non-empty parts: each factorized matrix, the other matrices, and the rest."""
        matrices, exempt = split_bucket(shape.key, shape.sizes, self._compressed)
        alone, matrices = separate_parameters(
            matrices, {each.name for each in matrices if self._is_factorized(each.name, scheme)}
        )
        assert not alone or scheme.role.shards == 1, "a factorized matrix cannot be sharded"
        granule = self._codecs.granule
        # With one granule for the whole matrix, the codec receives it in one piece.
        plans = [
            _PartPlan((one,), True, one.elements + -one.elements % granule, self._shapes[one.name]) for one in alone
        ]
        plans += [_PartPlan(matrices, True, granule), _PartPlan(exempt, False, self._codecs.exempt.granule)]
        return [plan for plan in plans if any(segment.elements for segment in plan.segments)]

    def _is_factorized(self, name: str, scheme: _Scheme) -> bool:
        shape = self._shapes.get(name)
        return shape is not None and scheme.low_rank is not None and is_factorized(scheme.low_rank, *shape)

    def _create_bucket(self, shape: BucketShape) -> Bucket:
        key, plans = shape.key, self._split_into_parts(shape, self._scheme)
        parts = [
            BucketPart(
                plan.segments,
                owners=self._scheme.role.shards,
                granule=plan.granule,
                owners_reply=self._scheme.role.owned is not None,
                normalise=any(segment.name in moments(self._unassigned) for segment in plan.segments),
                device=self.device,
                offload=self._workspace.offload,
                window_elements=self._workspace.window_elements,
                matrix=plan.matrix,
            )
            for plan in plans
        ]
        ranks = self._communicators[0].world_size if self._communicators[0].owners else 0
        dropped = sum(load_residuals(part, self.owner, self._unassigned, fold_ranks=ranks) for part in parts)
        if dropped:
            LOG.warning(
                "%d residuals of %s and others were dropped: another rank sums these values since the buckets changed",
                dropped,
                key[0],
            )
        for name in key:
            self._unassigned["own"].pop(name, None)
            self._unassigned["answer"].pop(name, None)
            moments(self._unassigned).pop(name, None)
        return Bucket(parts, [plan.compressed for plan in plans], self._make_round, self._codecs)

    def _release_outdated(self, names: set[str]) -> None:
        """Delete outdated buckets that contain any of these parameters, and save their residuals by name."""
        for key in [key for key in self._buckets if names & set(key)]:
            residuals = residual_views(self._buckets.pop(key).parts, self.owner)
            self._unassigned = merge_residuals(self._unassigned, on_host(residuals, copy=False))

    def _log_normalise_mismatch(self, state: ResidualState) -> None:
        """Log a `normalise` mismatch between a loaded state and this run."""
        if moments(state).keys() - self._normalized_names:
            LOG.info(
                "the snapshot is from a run with sync.normalise: residuals are converted, second moments are dropped"
            )
        elif self._normalized_names & state["own"].keys() and not moments(state):
            LOG.info(
                "the snapshot is from a run without sync.normalise: residuals are kept, second moments start at zero"
            )


def decode_mean_gradients(
    buckets: Buckets, messages: Iterable[BucketMessages], sizes: Mapping[str, int], *, rank: int
) -> dict[str, torch.Tensor]:
    """Decode one step's messages into flat fp32 gradients by name. Updates second moments but adds no residuals.

    Args:
        messages: The recorded messages of all buckets, in order.
        sizes: Element count of each parameter.
        rank: Index of the shard that this rank owns.
    """
    gradients: dict[str, torch.Tensor] = {}
    for each in messages:
        buckets.use(each.level)
        bucket = buckets.get_or_create(BucketShape(each.names, {name: sizes[name] for name in each.names}))
        round_ = bucket.round(each.level, rank, each.codec)
        assert isinstance(round_, Replayable)
        flat = torch.zeros(sum(sizes[name] for name in each.names), dtype=torch.float32, device=buckets.device)
        for part in bucket.parts:
            part.stage(flat, 1.0)
        round_.decode_result(each.rows)
        for part in bucket.parts:
            part.put(flat, each.scale)
            part.commit_moment(rank=rank)
        gradients |= zip(each.names, flat.split([sizes[name] for name in each.names]), strict=True)
    return gradients


class PolicyReporter:
    """Reports each step's timings to the policy, with a function that predicts the traffic of a compression level.

    Attributes:
        shapes: The shapes of the buckets seen so far in this step.
    """

    def __init__(self, policy: Policy, buckets: Buckets, ranks: int) -> None:
        self.shapes: list[BucketShape] = []
        self._policy = policy
        self._buckets = buckets
        self._ranks = ranks
        self._predicted_shapes: list[BucketShape] = []
        self._load: PredictLoad | None = None

    def step_done(self, step: int, measurement: Measurement, *, layout_is_final: bool) -> None:
        """Report a finished step. All ranks must call this.

        Args:
            step: Number of steps finished so far.
            layout_is_final: Whether the bucket layout is final, so that traffic can be predicted from it.

        Raises:
            PeerLost: If another rank has failed.
        """
        predicts = layout_is_final and self._policy.needs_measurements
        if predicts and self._predicted_shapes != self.shapes:
            self._predicted_shapes = list(self.shapes)
            shapes, buckets, ranks = self._predicted_shapes, self._buckets, self._ranks
            self._load = functools.cache(lambda level: buckets.loads(shapes, [level], ranks)[0])
        with detect_lost_peers():
            self._policy.step_done(step, measurement, self._load if predicts else None)
