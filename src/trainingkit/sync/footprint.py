"""Choose the size of a model's buckets, and compute the memory that one rank's synchronizer needs, without torch.

DDP's buckets are not counted, because the trainer keeps the gradients in them. Padding and headers are ignored.
The messages of `lowrank` are counted at their upper bound, as if no matrix were factorized.
docs/decisions/0027-exchange-memory.md explains each term.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from trainingkit.codec import Spec
from trainingkit.codec.size import is_low_rank, message_bytes
from trainingkit.sync.auto.levels import PLAIN
from trainingkit.sync.every import Every, EverySpec, parse_every, takes_local_steps

MIN_BUCKET_MB = 2.0
MAX_BUCKET_MB = 25.0
TARGET_BUCKETS = 24


def bucket_size_mb(parameters: int, asked: float | None = None) -> float:
    """Return the bucket size in MB of fp32.

    Args:
        parameters: Number of trainable elements.
        asked: The user's setting, which takes precedence.
    """
    if asked is not None:
        return asked
    return min(MAX_BUCKET_MB, max(MIN_BUCKET_MB, 4 * parameters / 2**20 / TARGET_BUCKETS))


RECOMPUTE_ELEMENTS = 1 << 25
"""The fragment size from which a blocking sync round recomputes its intermediate results instead of storing them."""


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
    """Bytes on one rank. Messages are in host memory, and the rest is where `sync.residuals` puts it.

    Args:
        state: Held for the whole run.
        working: Added at most during an exchange.
        messages: Added during an exchange on a link so slow that all buckets are in flight.
        evaluation: Added while the global weights of `every(H)` are evaluated.
        saved: The largest size of the tensors in `Sync.state_views`.
        overlaps: Whether an exchange runs while activations exist. If not, it follows the optimizer step.
    """

    state: int = 0
    working: int = 0
    messages: int = 0
    evaluation: int = 0
    saved: int = 0
    overlaps: bool = True

    @property
    def peak(self) -> int:
        """The most bytes during an exchange, on the host and the device together."""
        return self.state + self.working + self.messages


def recomputes_rounds(every: Every, elements: int) -> bool:
    """Return whether the rounds of a fragment with this many elements store only their messages."""
    return not every.lag and elements >= RECOMPUTE_ELEMENTS


def sync_footprint(
    codec: str,
    parameters: SyncedParameters,
    ranks: int,
    *,
    normalise: bool = False,
    staged: bool = False,
    bucket_mb: float | None = None,
) -> SyncFootprint:
    """Return the memory of a synchronizer without islands.

    Args:
        codec: "none", a codec, `every(...)` or a preset. For "auto", pass the `setting` of one of its levels.
        ranks: Number of replicas.
        staged: Whether gradients have a loss scale, or are on another device than the residuals.
    """
    elements, local_steps = parameters.elements, takes_local_steps(codec)
    cap = round(bucket_size_mb(elements, bucket_mb) * 2**20) // (4 if local_steps else parameters.element_bytes)
    bucket = min(elements, cap + parameters.largest)
    two_buckets = min(elements, bucket + max(2 * cap, min(bucket, parameters.exempt - parameters.largest)))
    if local_steps:
        return _local_steps(parse_every(codec), parameters, ranks, bucket)
    if codec == PLAIN or ranks == 1:
        return SyncFootprint()
    exchange = _exchange(codec, parameters, ranks, bucket, gathers=ranks == 2 or is_low_rank(codec))
    moment = 4 * parameters.compressed if normalise else 0
    staging = 4 * two_buckets if staged or parameters.element_bytes != 4 else 0
    return replace(
        exchange,
        state=exchange.state + 4 * elements + 3 * moment,
        working=exchange.working + staging,
        saved=exchange.saved + moment,
    )


def _exchange(
    codec: str | Spec | None, parameters: SyncedParameters, ranks: int, bucket: int, *, gathers: bool
) -> SyncFootprint:
    """Return the memory of the residuals and messages, without the pending copy of this rank's residual."""
    dense = 4 * parameters.elements
    message, largest = dense, 4 * bucket
    if codec is not None:
        message = message_bytes(codec, parameters.compressed) + 2 * parameters.exempt
        largest = min(message, message_bytes(codec, bucket) + 2 * min(parameters.largest, parameters.exempt))
    # Gloo's all-gather receives into a temporary copy of its output.
    if gathers:
        return SyncFootprint(state=dense, messages=ranks * (message + largest), saved=dense)
    return SyncFootprint(
        state=dense + 2 * dense // ranks,
        working=4 * bucket // ranks + 2 * largest,
        messages=2 * message + largest,
        saved=dense + dense // ranks,
    )


def _local_steps(spec: EverySpec, parameters: SyncedParameters, ranks: int, bucket: int) -> SyncFootprint:
    every, dense = spec.every, 4 * parameters.elements
    if ranks == 1 and every.is_mean:
        return SyncFootprint()
    gathers = every.exchange == "gather" or (ranks == 2 and every.exchange != "sharded")
    exchange = _exchange(spec.codec, parameters, ranks, bucket, gathers=gathers) if ranks > 1 else SyncFootprint()
    fragments_in_flight = every.lag * every.fragments // every.steps + 1
    in_flight = min(
        parameters.elements, fragments_in_flight * parameters.elements // every.fragments + parameters.largest
    )
    working = 4 * in_flight * (1 + (ranks > 1) + (every.lag > 0))
    if ranks > 1 and recomputes_rounds(every, parameters.elements // every.fragments):
        working = 8 * bucket
    global_model = dense * (2 if every.outer_momentum else 1)
    weights = parameters.element_bytes * parameters.elements
    return SyncFootprint(
        state=global_model + exchange.state,
        working=working + exchange.working,
        messages=exchange.messages * in_flight // max(1, parameters.elements),
        evaluation=weights,
        saved=global_model + weights + exchange.saved + (8 * in_flight if every.lag else 0),
        overlaps=every.lag > 0,
    )
