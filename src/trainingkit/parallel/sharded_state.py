"""Map local shards to snapshot tensors with full-model names and shapes, so that any mesh can resume.

Each rank writes its own shards and reads those that it holds after the resume. Optimizer settings are saved per rank
and merged on loading. Two kinds of shard are not a contiguous slice of a full tensor.

A packed weight holds several projections, such as gate and up, and each tensor-parallel rank has a slice of each
projection. PyTorch's distributed checkpoint needs one contiguous slice per rank, so all ranks that hold a shard regroup
such tensors, one at a time:

    in training      rank 0: gate[0], up[0]       rank 1: gate[1], up[1]
    in a snapshot    rank 0: gate[0], gate[1]     rank 1: up[0], up[1]

An 8-bit optimizer state is quantized in blocks of each rank's flattened shard. A snapshot stores its bytes unchanged,
under a name that lists the shard's indices along each dimension of the parameter:

    optim/head.weight/exp_avg@0:500,0:64                 the first 500 rows
    optim/gate_up.weight/exp_avg@0:32+64:96,0:64         one half of each of two packed projections

A rank that resumes with the same shard takes the bytes as they are. Otherwise it decodes the shards that overlap its
own and quantizes once more, which adds the rounding error of one optimizer step.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.optim import Optimizer

from trainingkit.compat.modules import buffer_table, parameter_table
from trainingkit.compat.parallel import dtensor_like, local_shard
from trainingkit.core.errors import CheckpointError
from trainingkit.kernels.reference.adamw import encoded_bytes
from trainingkit.optim.small_states import SECOND_MOMENTS, decode_state, encode_state
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.recovery import training_state
from trainingkit.recovery.reading import materialize
from trainingkit.recovery.store import TensorSpec, spec_of
from trainingkit.upgrade.optimizer_groups import upgrade_group

REGION_SEPARATOR = "@"


class ShardedState:
    """Converts between this rank's shards and the tensors of a snapshot.

    Args:
        shards: The local shards that the optimizer updates.
    """

    def __init__(self, shards: LocalShards) -> None:
        self._shards = shards
        self._dtensors = {name: parameter for name, _, parameter in shards.named_shards() if parameter is not None}

    def to_snapshot(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Wrap sharded parameters and their optimizer states as DTensors. Every rank must call this."""
        return {self._stored_name(name, tensor): self._to_dtensor(name, tensor) for name, tensor in tensors.items()}

    def load_target(self, name: str, spec: TensorSpec) -> Tensor | None:
        """Return a meta tensor with the layout of this rank's shard, or None if this rank does not hold the tensor."""
        owner = _parameter_of(_strip_rank_prefix(name))
        if owner is not None and not self._holds_tensor(owner):
            return None
        region = self._stored_region(name, spec)
        if region is not None and not region.overlaps(Region.from_parameter(self._parameter(name))):
            return None
        parameter = self._dtensors.get(owner or "")
        if parameter is None or spec.shape != tuple(parameter.shape):
            return torch.empty(spec.shape, dtype=spec.dtype, device="meta")
        shard = torch.empty(local_shard(parameter).shape, dtype=spec.dtype, device="meta")
        return dtensor_like(shard, _stored_layout(parameter))

    def from_snapshot(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert loaded tensors to this rank's shards. Every rank must call this."""
        shards = {name: local_shard(tensor) for name, tensor in tensors.items()}
        for name in sorted(tensors):
            parameter = self._dtensors.get(_parameter_of(_strip_rank_prefix(name)) or "")
            if parameter is None or not isinstance(tensors[name], DTensor):
                continue
            if (layout := _stored_layout(parameter)) is not parameter:
                shards[name] = _regroup(materialize(shards[name]), layout, parameter)
        quantized: dict[str, dict[Region, Tensor]] = {}
        for name, tensor in tensors.items():
            if (region := self._stored_region(name, spec_of(tensor))) is not None:
                quantized.setdefault(name.removesuffix(f"{REGION_SEPARATOR}{region}"), {})[region] = shards.pop(name)
        for name, stored in quantized.items():
            shards[name] = reshard_state(name, stored, Region.from_parameter(self._parameter(name)))
        return shards

    def settings(self, optimizer: Optimizer, rank_states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Select the optimizer settings for this rank's parameters from the saved states of all ranks.

        Raises:
            CheckpointError: If the snapshot has no settings for a parameter.
        """
        saved_groups = [group for rest in rank_states for group in rest["optimizer"]["groups"]]
        saved_names = {name for group in saved_groups for name in group["params"]}
        group_names = training_state.parameter_group_names(self._shards, optimizer)
        groups = []
        for current, names in zip(optimizer.param_groups, group_names, strict=True):
            if names and saved_names.isdisjoint(names):
                raise CheckpointError(
                    "The snapshot has no optimizer settings for some parameters.",
                    field="optimizer",
                    found=f"no settings for {names[0]}",
                    expected="settings for every parameter",
                    next_step="Resume with the recipe that made the snapshot.",
                )
            groups.append(upgrade_group(saved_groups, names, current.get("algorithm")))
        members = {name for group in groups for name in group["params"]}
        state = {
            name: entries
            for rest in rank_states
            for name, entries in rest["optimizer"]["state"].items()
            if name in members
        }
        return {"extra_state": {}, "optimizer": {**rank_states[0]["optimizer"], "groups": groups, "state": state}}

    def _parameter(self, name: str) -> Tensor:
        """Return the model parameter that a snapshot key belongs to."""
        owner = _parameter_of(_strip_rank_prefix(name)) or ""
        return self._dtensors[owner] if owner in self._dtensors else self._shards.get_parameter(owner)

    def _stored_name(self, name: str, tensor: Tensor) -> str:
        """Return a tensor's snapshot name. A sharded 8-bit state gets its region appended, unless it is per-rank."""
        if not _is_quantized(name, tensor.dtype) or _parameter_of(name) not in self._dtensors:
            return name
        return f"{name}{REGION_SEPARATOR}{Region.from_parameter(self._parameter(name))}"

    def _stored_region(self, name: str, spec: TensorSpec) -> Region | None:
        """Return the region that a stored 8-bit state covers, or None for any other tensor."""
        if not _is_quantized(name, spec.dtype):
            return None
        if text := name.rpartition("/")[2].partition(REGION_SEPARATOR)[2]:
            return Region.parse(text)
        parameter = self._parameter(name)
        return Region.whole(parameter.shape) if spec.shape == (encoded_bytes(parameter.numel()),) else None

    def _holds_tensor(self, name: str) -> bool:
        owner, _, leaf = name.rpartition(".")
        try:
            module = self._shards.get_submodule(owner)
        except AttributeError:
            return False
        return leaf in parameter_table(module) or leaf in buffer_table(module)

    def _to_dtensor(self, name: str, tensor: Tensor) -> Tensor:
        parameter = self._dtensors.get(_parameter_of(name) or "")
        if parameter is None or tensor.shape != local_shard(parameter).shape:
            return tensor
        stored = _stored_layout(parameter)
        return dtensor_like(_regroup(tensor, parameter, stored), stored)


def _is_quantized(name: str, dtype: torch.dtype) -> bool:
    return dtype == torch.uint8 and _strip_rank_prefix(name).startswith("optim/")


def _strip_rank_prefix(name: str) -> str:
    return name.partition("/")[2] if name.startswith("rank-") else name


def _parameter_of(name: str) -> str | None:
    """Extract NAME from the snapshot key `model/NAME` or `optim/NAME/KEY`."""
    kind, _, rest = name.partition("/")
    return rest if kind == "model" else rest.rpartition("/")[0] if kind == "optim" else None


def _stored_layout(parameter: DTensor) -> DTensor:
    """Return a DTensor with the placements that `parameter` has in a snapshot. Its values are meaningless.

    Only packed weights differ. Any other parameter is returned as it is.
    """
    if _projections(parameter) == 1:
        return parameter
    dims = [getattr(placement, "dim", None) for placement in parameter.placements]
    placements = [Replicate() if dim is None else Shard(dim % parameter.dim()) for dim in dims]
    return DTensor.from_local(
        local_shard(parameter), parameter.device_mesh, placements, shape=parameter.shape, stride=parameter.stride()
    )


def gather_full(shard: Tensor, parameter: DTensor) -> Tensor:
    """Return the full tensor, given this rank's shard in the layout of `parameter`."""
    return dtensor_like(shard.to(parameter.device), parameter).full_tensor()


def _projections(parameter: DTensor) -> int:
    """Return how many projections are packed along the tensor axis, which is the innermost axis of the mesh."""
    return getattr(parameter.placements[-1], "split_factor", 1)


@torch.no_grad()
def _regroup(shard: Tensor, source: DTensor, target: DTensor) -> Tensor:
    """Convert this rank's shard of a parameter or optimizer state from the layout of `source` to that of `target`."""
    if source is target:
        return shard
    mesh, full = source.device_mesh, gather_full(shard, source)
    replicated = DTensor.from_local(full, mesh, [Replicate()] * mesh.ndim)
    return local_shard(replicated.redistribute(mesh, target.placements)).clone().to(shard.device)


@dataclass(frozen=True)
class Region:
    """The elements of a full tensor that a shard holds, as a sequence of index ranges per dimension."""

    ranges: tuple[tuple[range, ...], ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """Return the region of an unsharded tensor."""
        return cls(tuple((range(size),) for size in shape))

    @classmethod
    def from_parameter(cls, parameter: Tensor) -> Region:
        """Return the region of this rank's shard."""
        if not isinstance(parameter, DTensor):
            return cls.whole(parameter.shape)
        mesh, indices = parameter.device_mesh, [list(range(size)) for size in parameter.shape]
        for axis in reversed(range(mesh.ndim)):  # FSDP splits what tensor or expert parallelism has left on a rank
            placement = parameter.placements[axis]
            if (dim := getattr(placement, "dim", None)) is None:
                continue
            packed = getattr(placement, "split_factor", 1) if axis == mesh.ndim - 1 else 1
            projections = [_chunk(indices[dim], packed, number) for number in range(packed)]
            indices[dim] = [i for each in projections for i in _chunk(each, mesh.size(axis), mesh.get_local_rank(axis))]
        return cls(tuple(tuple(_consecutive_ranges(each)) for each in indices))

    @classmethod
    def parse(cls, text: str) -> Region:
        """Parse the text that `str(region)` produces."""
        dims = [dim.split("+") for dim in text.split(",")]
        return cls(tuple(tuple(range(*map(int, each.split(":"))) for each in dim) for dim in dims))

    def __str__(self) -> str:
        return ",".join("+".join(f"{each.start}:{each.stop}" for each in dim) for dim in self.ranges)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the shard."""
        return tuple(sum(map(len, dim)) for dim in self.ranges)

    def overlaps(self, other: Region) -> list[tuple[tuple[slice, ...], ...]]:
        """Return pairs of indices, into this shard and into the other, that select the same elements."""
        per_dim = [_common_slices(*pair) for pair in zip(self.ranges, other.ranges, strict=True)]
        return [tuple(zip(*box, strict=True)) for box in itertools.product(*per_dim)]


def reshard_state(name: str, stored: Mapping[Region, Tensor], region: Region) -> Tensor:
    """Return the 8-bit state of `region`, given the stored shards of the snapshot tensor `name`.

    Raises:
        CheckpointError: If the shards do not cover the region.
    """
    if region in stored:
        return stored[region]
    square = name.rpartition("/")[2] in SECOND_MOMENTS
    values = torch.empty(region.shape)
    missing = values.numel()
    for source, code in stored.items():
        decoded = decode_state(materialize(code), math.prod(source.shape), square=square).view(source.shape)
        for here, there in region.overlaps(source):
            values[here] = decoded[there]
            missing -= values[here].numel()
    if missing:
        raise CheckpointError(
            "The snapshot lacks shards of an 8-bit optimizer state.",
            field=name,
            found="; ".join(map(str, stored)),
            expected=f"shards that cover {region}",
            next_step="Resume with the model that made the snapshot, or use the previous snapshot.",
        )
    code = torch.empty(encoded_bytes(values.numel()), dtype=torch.uint8)
    encode_state(values.view(-1), code, square=square)
    return code


def _chunk(indices: list[int], count: int, number: int) -> list[int]:
    """Return one of `count` chunks, sized as by `torch.chunk`. Trailing chunks may be empty."""
    size = -(-len(indices) // count)
    return indices[number * size : (number + 1) * size]


def _consecutive_ranges(indices: list[int]) -> Iterator[range]:
    for _, group in itertools.groupby(enumerate(indices), lambda pair: pair[1] - pair[0]):
        run = [index for _, index in group]
        yield range(run[0], run[-1] + 1)


def _common_slices(ours: Sequence[range], theirs: Sequence[range]) -> Iterator[tuple[slice, slice]]:
    for (one, shift), (other, other_shift) in itertools.product(_with_offsets(ours), _with_offsets(theirs)):
        start, stop = max(one.start, other.start), min(one.stop, other.stop)
        if start < stop:
            yield slice(start + shift, stop + shift), slice(start + other_shift, stop + other_shift)


def _with_offsets(ranges: Sequence[range]) -> Iterator[tuple[range, int]]:
    """Yield each range with the offset that converts its full-tensor indices to positions in the shard."""
    position = 0
    for each in ranges:
        yield each, position - each.start
        position += len(each)
