"""Choose the size of a model's buckets, and compute the memory that one rank's synchronizer needs, without torch.

DDP's buckets are not counted, because the trainer keeps the gradients in them. Padding and headers are ignored.
The messages of `lowrank` are counted at their upper bound, as if no matrix were factorized.
docs/design/compression.md explains each term.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from trainingkit.codec import Spec
from trainingkit.codec.size import is_low_rank, message_bytes
from trainingkit.core.exchange_plan import GATHER, SHARDED, plan_flat_exchange
from trainingkit.sync.auto.levels import PLAIN
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.every import Every, EverySpec, Hidden

MIN_BUCKET_MB = 2.0
MAX_BUCKET_MB = 25.0
TARGET_BUCKETS = 24

RECOMPUTE_ELEMENTS = 1 << 25
"""The fragment size from which a blocking sync round recomputes its intermediate results instead of storing them."""

# Bytes per parameter.
RESIDUAL_BYTES = 4
"""One copy of a residual. The committed and the pending one exist side by side."""
MOMENT_BYTES = 12
"""The second moment of a normalized codec, its proposed successor and the unit."""
PULL_SAMPLES = 2048
PULL_SAMPLE_BYTES = 56
"""The number of weights that `local_steps.pull` samples, and what it saves for each."""
GLOBAL_MODEL_BYTES = 4
ROUND_BYTES = 4
"""Each buffer of a sync round in flight: the update, its pending residual, and the weights at its start."""
STAGING_BYTES = 2
"""An allowance for the buckets that are being encoded and decoded."""
ISLAND_BYTES = 10
"""The fp32 rows that an island exchanges, if all buckets are in flight."""


@dataclass(frozen=True)
class SyncedParameters:
    """The trainable elements on one rank.

    Args:
        compressed: Elements that use the codec (`sync.parameters.compressed_names`).
        exempt: All other elements.
        largest: Elements of the largest parameter, which is never split between buckets.
        element_bytes: Bytes per weight.
    """

    compressed: int
    exempt: int
    largest: int
    element_bytes: int = 4

    @property
    def elements(self) -> int:
        """The total number of elements."""
        return self.compressed + self.exempt


@dataclass(frozen=True)
class SyncFootprint:
    """A synchronizer's memory on one rank, in bytes. Messages are on the host, and `sync.residuals` places the rest.

    Args:
        state: Held for the whole run.
        working: Added at most during an exchange.
        messages: Added during an exchange on a link so slow that all buckets are in flight.
        evaluation: Added while the shared weights of `every(H)` are evaluated.
        saved: The largest size of the tensors in `Sync.state_views`.
        overlaps: Whether an exchange runs while activations exist. If not, it follows the optimizer step.
        beside_model: Held for the whole run on the model's device, wherever the residuals are.
    """

    state: int = 0
    working: int = 0
    messages: int = 0
    evaluation: int = 0
    saved: int = 0
    overlaps: bool = True
    beside_model: int = 0

    @property
    def peak(self) -> int:
        """The peak memory during an exchange in bytes, summed over host and device."""
        return self.state + self.beside_model + self.working + self.messages


def bucket_size_mb(parameters: int, requested: float | None = None) -> float:
    """Return the bucket size in MB of fp32.

    A model gets about two dozen buckets. More buckets overlap better with backward, because the first starts earlier
    and the last is shorter. But each costs a collective's latency and a few milliseconds of thread switches.

    Args:
        parameters: Number of trainable elements.
        requested: The user's setting, which takes precedence.
    """
    if requested is not None:
        return requested
    return min(MAX_BUCKET_MB, max(MIN_BUCKET_MB, 4 * parameters / 2**20 / TARGET_BUCKETS))


def recomputes_rounds(every: Every, elements: int) -> bool:
    """Return whether sync rounds over `elements` weights save memory by recomputing results from their messages."""
    return not every.lag and elements >= RECOMPUTE_ELEMENTS


def device_bytes_per_parameter(*, owners: int | None, islands: bool, normalise: bool, local_steps: bool) -> float:
    """Estimate the GPU memory per parameter that the synchronizer needs, in bytes, before the buckets are known.

    Args:
        owners: The number of shards if this rank owns one, otherwise None.
    """
    exchange = 2 * RESIDUAL_BYTES + STAGING_BYTES + (2 * RESIDUAL_BYTES / owners if owners else 0)
    rounds = GLOBAL_MODEL_BYTES + 3 * ROUND_BYTES if local_steps else 0
    return exchange + (ISLAND_BYTES if islands else 0) + (MOMENT_BYTES if normalise else 0) + rounds


def sync_footprint(
    codec: str,
    parameters: SyncedParameters,
    ranks: int,
    *,
    normalise: bool = False,
    staged: bool = False,
    bucket_mb: float | None = None,
    owned_share: float | None = None,
) -> SyncFootprint:
    """Return the memory of a synchronizer without islands.

    Args:
        codec: A value of `sync.codec`. For "auto", pass the `setting` of one of its levels.
        ranks: Number of replicas.
        staged: Whether gradients have a loss scale, or are on another device than the residuals.
        owned_share: The fraction of the gradients that this rank sums. By default all ranks own equal shards.
    """
    setting = parse_setting(codec)
    codec = setting.message_codec
    local_steps = setting.local_steps
    prefix = setting.hidden or Hidden()
    elements = parameters.elements
    cap = round(bucket_size_mb(elements, bucket_mb) * 2**20) // (4 if local_steps else parameters.element_bytes)
    bucket = min(elements, cap + parameters.largest)
    two_buckets = min(elements, bucket + max(2 * cap, min(bucket, parameters.exempt - parameters.largest)))
    if local_steps:
        return _local_steps_footprint(local_steps, parameters, ranks, bucket, owned_share)
    if codec == PLAIN or ranks == 1:
        return SyncFootprint()
    algorithm = plan_flat_exchange(ranks, low_rank=is_low_rank(codec)).algorithm
    exchange = _exchange(codec, parameters, ranks, bucket, algorithm, owned_share)
    normalized = parameters.compressed if normalise else 0
    staging = 4 * two_buckets if staged or parameters.element_bytes != 4 else 0
    weights = parameters.element_bytes * elements if setting.hidden else 0  # the gradients in flight, and each copy
    copies = {"none": 0, "trial": 1, "half": 1, "corrected": 2}[prefix.lookahead] + (prefix.steps > 1)
    return replace(
        exchange,
        state=exchange.state + RESIDUAL_BYTES * elements + MOMENT_BYTES * normalized,
        beside_model=(1 + copies) * weights,
        working=exchange.working + staging,
        saved=exchange.saved + 4 * normalized + copies * weights,
    )


def _exchange(
    codec: str | Spec | None,
    parameters: SyncedParameters,
    ranks: int,
    bucket: int,
    algorithm: str,
    owned_share: float | None,
) -> SyncFootprint:
    """Return the memory of the residuals and messages, without the pending copy of this rank's residual."""
    residual = RESIDUAL_BYTES * parameters.elements
    message, largest = 4 * parameters.elements, 4 * bucket
    if codec is not None:
        message = message_bytes(codec, parameters.compressed) + 2 * parameters.exempt
        largest = min(message, message_bytes(codec, bucket) + 2 * min(parameters.largest, parameters.exempt))
    # Gloo's all-gather receives into a temporary copy of its output.
    if algorithm == GATHER:
        return SyncFootprint(state=residual, messages=ranks * (message + largest), saved=residual)
    shards = 1 if owned_share is None else ranks * owned_share  # in units of an equal shard
    return SyncFootprint(
        state=residual + int(2 * residual * shards) // ranks,
        working=int(4 * bucket * shards) // ranks + 2 * largest,
        messages=int((1 + max(1, shards)) * message) + largest,
        saved=residual + int(residual * shards) // ranks,
    )


def _local_steps_footprint(
    spec: EverySpec, parameters: SyncedParameters, ranks: int, bucket: int, owned_share: float | None
) -> SyncFootprint:
    every = spec.every
    if ranks == 1 and every.is_mean:
        return SyncFootprint()
    algorithm = every.exchange if every.exchange in (GATHER, SHARDED) else plan_flat_exchange(ranks).algorithm
    exchange = (
        _exchange(spec.codec, parameters, ranks, bucket, algorithm, owned_share) if ranks > 1 else SyncFootprint()
    )
    fragments_in_flight = every.lag * every.fragments // every.steps + 1
    in_flight = min(
        parameters.elements, fragments_in_flight * parameters.elements // every.fragments + parameters.largest
    )
    working = ROUND_BYTES * in_flight * (1 + (ranks > 1) + (every.lag > 0))
    if ranks > 1 and recomputes_rounds(every, parameters.elements // every.fragments):
        working = 8 * bucket
    global_model = GLOBAL_MODEL_BYTES * parameters.elements * (2 if every.outer_momentum else 1)
    weights = parameters.element_bytes * parameters.elements
    pull_meter = PULL_SAMPLE_BYTES * min(PULL_SAMPLES, parameters.elements)
    return SyncFootprint(
        state=global_model + exchange.state,
        working=working + exchange.working,
        messages=exchange.messages * in_flight // max(1, parameters.elements),
        evaluation=weights,
        saved=global_model + weights + pull_meter + exchange.saved + (8 * in_flight if every.lag else 0),
        overlaps=every.lag > 0,
    )
