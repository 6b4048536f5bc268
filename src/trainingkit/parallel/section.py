"""The `[parallel]` section of recipes and plans: the sizes of a mesh's axes, and their validation.

It also lists the meshes that are possible for a number of ranks. This module does not import torch.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from pydantic import Field, field_validator, model_validator

from trainingkit.core.choices import match_choice
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section
from trainingkit.planner.schedule import trained_schedules

AXES = ("replicate", "pipeline", "shard", "context", "tensor")
"""Ordered from the slowest links to the fastest. Tensor-parallel ranks have consecutive numbers."""


@dataclass(frozen=True)
class Degrees:
    """The number of ranks along each mesh axis. A degree of 1 disables the axis.

    Args:
        replicate: Data-parallel replicas, which are synchronized as `[sync]` specifies.
        shard: Data-parallel ranks over which FSDP2 shards parameters, gradients and optimizer states.
        tensor: Tensor-parallel ranks, which split each matmul.
        pipeline: Pipeline-parallel ranks, which split the layers.
        expert: Expert-parallel ranks. This axis reuses the ranks of `shard`, `context` and `tensor`.
        context: Context-parallel ranks, which split the tokens of a batch. FSDP2 also shards over them.
    """

    replicate: int = 1
    shard: int = 1
    tensor: int = 1
    pipeline: int = 1
    expert: int = 1
    context: int = 1

    @property
    def ranks(self) -> int:
        """The total number of ranks."""
        return self.replicate * self.pipeline * self.stage_ranks

    @property
    def weight_shards(self) -> int:
        """The number of ranks over which FSDP2 shards parameters, gradients and optimizer states."""
        return self.shard * self.context

    @property
    def stage_ranks(self) -> int:
        """The number of ranks that share the layers at one position of one replica's pipeline."""
        return self.weight_shards * self.tensor

    @property
    def data_ranks(self) -> int:
        """The number of data-parallel ranks."""
        return self.replicate * self.shard

    @property
    def pipeline_places(self) -> list[int]:
        """The position of each rank in its pipeline."""
        return [rank // self.stage_ranks % self.pipeline for rank in range(self.ranks)]

    def __str__(self) -> str:
        """List the axes in use, for example "2 x shard, 2 x tensor"."""
        used = [f"{degree} x {axis}" for axis, degree in asdict(self).items() if degree > 1]
        return ", ".join(used) or "one rank"


def possible_meshes(ranks: int, *, expert: int = 1, context: int = 1) -> Iterator[Degrees]:
    """Yield every mesh with this number of ranks and these two degrees."""
    divisors = [degree for degree in range(1, ranks + 1) if ranks % degree == 0]
    for replicate, pipeline, shard in itertools.product(divisors, repeat=3):
        tensor, rest = divmod(ranks, replicate * pipeline * shard * context)
        if not rest and tensor:
            yield Degrees(replicate, shard, tensor, pipeline, expert, context)


def mesh_distance(one: Degrees, other: Degrees) -> float:
    """Return the sum over all axes of the absolute log2 ratio between two meshes' degrees."""
    pairs = zip(asdict(one).values(), asdict(other).values(), strict=True)
    return sum(abs(math.log2(a / b)) for a, b in pairs)


MAX_SUGGESTIONS = 3
"""The number of valid meshes that an error message suggests."""


class ParallelSection(Section):
    """Settings for model parallelism and activation checkpointing. A degree of 1 disables an axis."""

    auto: bool = Field(
        default=False,
        description="let the planner choose the layout at the start; same as parallel = 'auto'; 'fallback': only if "
        "no degree is set",
    )
    replicate: int | None = Field(
        default=None, ge=1, description="data-parallel replicas; default: all ranks that the other axes leave"
    )
    shard: int = Field(
        default=1, ge=1, description="ranks over which FSDP2 shards parameters, gradients and optimizer states"
    )
    tensor: int = Field(default=1, ge=1, description="tensor-parallel ranks, which split each matmul")
    pipeline: int = Field(default=1, ge=1, description="pipeline-parallel ranks, which split the layers")
    context: int = Field(
        default=1, ge=1, description="context-parallel ranks, which split each sequence and also shard the weights"
    )
    expert: int = Field(default=1, ge=1, description="expert-parallel ranks, taken from shard x context x tensor")
    schedule: str = Field(
        default="1f1b",
        description="pipeline schedule: '1f1b', 'interleaved' or 'zbv'; the last two put several stages on each rank",
    )
    chunks: int | None = Field(
        default=None,
        ge=1,
        description="pipeline stages per rank; more of them shorten the idle time and send more; default: 1 for "
        "'1f1b', 2 for the others; only 'interleaved' takes more",
    )
    micro_batches: int = Field(
        default=4, ge=1, description="micro-batches per batch of a pipeline; with packing, their least number"
    )
    boundary: Literal["auto", "none", "bf16", "int8", "int4", "int4-rotated"] = Field(
        default="auto",
        description="format of activations and their gradients between pipeline stages; 'auto' is int8 on a slow link",
    )
    tied_rows: bool = Field(
        default=True,
        description="where possible, keep a trained tied embedding on the last stage and send only the rows in use",
    )
    recompute: Literal["none", "selective", "full"] = Field(
        default="none",
        description="activation checkpointing: 'full' recomputes whole blocks, 'selective' keeps matmul outputs",
    )

    @model_validator(mode="before")
    @classmethod
    def _resolve_fallback(cls, values: Any) -> Any:
        if not isinstance(values, Mapping) or values.get("auto") != "fallback":
            return values
        return {**values, "auto": values.keys().isdisjoint({*AXES, "expert"})}

    @field_validator("schedule")
    @classmethod
    def _schedule_is_known(cls, name: str) -> str:
        names = sorted(trained_schedules())
        known = match_choice(name, names)
        if known is None:
            raise ValueError("one of " + ", ".join(names))
        return known

    @property
    def replica_ranks(self) -> int:
        """The number of ranks in one replica."""
        return self.weight_shards * self.tensor * self.pipeline

    @property
    def weight_shards(self) -> int:
        """The number of ranks over which FSDP2 shards parameters, gradients and optimizer states."""
        return self.shard * self.context

    @property
    def spreads(self) -> bool:
        """Whether one replica spans several ranks."""
        return max(self.replica_ranks, self.expert) > 1

    @property
    def splits_layers(self) -> bool:
        """Whether ranks compute parts of one layer, and exchange activations within it."""
        return max(self.tensor, self.expert) > 1

    def degrees(self, ranks: int) -> Degrees:
        """Return the mesh for this number of ranks.

        Raises:
            ConfigError: If the degrees do not fit. The message suggests the nearest valid meshes.
        """
        replicate = self.replicate or max(1, ranks // self.replica_ranks)
        requested = Degrees(replicate, self.shard, self.tensor, self.pipeline, self.expert, self.context)
        if requested.ranks != ranks:
            raise _invalid_mesh_error(
                f"{requested}: {requested.ranks} rank{'s' if requested.ranks > 1 else ''}",
                f"degrees whose product is {ranks}, the number of ranks",
                requested,
                ranks,
                lambda other: other.expert == 1 or _experts_fit(other),
            )
        if not _experts_fit(requested):
            raise _invalid_mesh_error(
                f"expert = {self.expert} with shard x context = {self.weight_shards} and tensor = {self.tensor}",
                "a multiple of tensor that divides shard x context x tensor",
                requested,
                ranks,
                _experts_fit,
            )
        trained = trained_schedules()[self.schedule].trained if self.pipeline > 1 else None
        if trained and self.chunks is not None and not trained.runs_chunks(self.chunks):
            raise ConfigError(
                f"The schedule {self.schedule!r} does not support this number of stages per rank.",
                field="parallel.chunks",
                found=self.chunks,
                expected=f"{'at least ' if trained.takes_more_chunks else ''}{trained.chunks}",
                next_step=f"Set parallel.schedule = '{'interleaved' if self.chunks > 1 else '1f1b'}'.",
            )
        if trained and (needed := trained.lacking(self.pipeline, self.micro_batches)):
            raise ConfigError(
                f"The schedule {self.schedule!r} does not support this number of micro-batches.",
                field="parallel.micro_batches",
                found=self.micro_batches,
                expected=needed,
                next_step=f"Set it, for example, to {2 * self.pipeline}.",
            )
        return requested

    def check_batch(self, samples: int) -> None:
        """Raise ConfigError if a rank's batch cannot be split into equal micro-batches."""
        if self.pipeline > 1 and samples % self.micro_batches:
            raise ConfigError(
                "The batch cannot be split into equal pipeline micro-batches.",
                field="batch.size",
                found=samples,
                expected=f"a multiple of parallel.micro_batches, which is {self.micro_batches}",
                next_step="Change one of the two.",
            )


def _experts_fit(degrees: Degrees) -> bool:
    return degrees.expert == 1 or (degrees.expert % degrees.tensor == 0 and degrees.stage_ranks % degrees.expert == 0)


def _invalid_mesh_error(
    found: str, expected: str, requested: Degrees, ranks: int, fits: Callable[[Degrees], bool]
) -> ConfigError:
    context = math.gcd(requested.context, ranks)
    meshes = [other for other in possible_meshes(ranks, expert=requested.expert, context=context) if fits(other)]
    nearest = sorted(meshes, key=lambda other: mesh_distance(requested, other))[:MAX_SUGGESTIONS]
    advice = "Try one of: " + "; ".join(map(str, nearest)) + "." if nearest else "Change the number of workers."
    if requested.ranks > ranks and _experts_fit(requested):  # The degrees may be meant for a larger job.
        advice += (
            f" Or start {requested.ranks} ranks: --workers {requested.ranks} on one host, or --hosts N with "
            "--workers for each host. A dry run takes the same options."
        )
    return ConfigError(
        "The parallel degrees do not form a valid mesh.",
        field="parallel",
        found=found,
        expected=expected,
        next_step=advice,
    )
