"""Map local shards to snapshot tensors with full-model names and shapes, so that any mesh can resume.

Each rank writes its own shards and reads those that it holds after the resume. Optimizer settings are saved per rank
and merged on loading. For 8-bit optimizer states, see `parallel.quantized_shards`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from trainingkit.core.errors import CheckpointError
from trainingkit.optim.state_bytes import room
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.parallel.packed_shards import from_stored, stored_layout, to_stored
from trainingkit.parallel.quantized_shards import SEPARATOR, Region, reshard_state
from trainingkit.recovery import names
from trainingkit.recovery.dtensors import own_part, part_like
from trainingkit.recovery.lazy import materialize
from trainingkit.recovery.store import TensorSpec, spec_of


class ShardedState:
    """Converts between this rank's shards and the tensors of a snapshot.

    Args:
        parts: The local shards that the optimizer updates.
    """

    def __init__(self, parts: LocalShards) -> None:
        self._parts = parts
        self._dtensors = {name: parameter for name, _, parameter in parts.named_shards() if parameter is not None}

    def to_snapshot(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Wrap sharded parameters and their optimizer states as DTensors. Every rank must call this."""
        return {self._stored_name(name, tensor): self._to_dtensor(name, tensor) for name, tensor in tensors.items()}

    def load_target(self, name: str, spec: TensorSpec) -> Tensor | None:
        """Return a meta tensor with the layout of this rank's shard, or None if this rank does not hold the tensor."""
        owner = _parameter_of(_without_rank(name))
        if owner is not None and not self._holds_tensor(owner):
            return None
        region = self._stored_region(name, spec)
        if region is not None and not region.overlaps(Region.from_parameter(self._parameter(name))):
            return None
        parameter = self._dtensors.get(owner or "")
        if parameter is None or spec.shape != tuple(parameter.shape):
            return torch.empty(spec.shape, dtype=spec.dtype, device="meta")
        shard = torch.empty(own_part(parameter).shape, dtype=spec.dtype, device="meta")
        return part_like(shard, stored_layout(parameter))

    def from_snapshot(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert loaded tensors to this rank's shards. Every rank must call this."""
        shards = {name: own_part(tensor) for name, tensor in tensors.items()}
        for name in sorted(tensors):
            parameter = self._dtensors.get(_parameter_of(_without_rank(name)) or "")
            if (
                parameter is not None
                and isinstance(tensors[name], DTensor)
                and stored_layout(parameter) is not parameter
            ):
                shards[name] = from_stored(materialize(shards[name]), parameter)
        quantized: dict[str, dict[Region, Tensor]] = {}
        for name, tensor in tensors.items():
            if (region := self._stored_region(name, spec_of(tensor))) is not None:
                quantized.setdefault(name.removesuffix(f"{SEPARATOR}{region}"), {})[region] = shards.pop(name)
        for name, stored in quantized.items():
            shards[name] = reshard_state(name, stored, Region.from_parameter(self._parameter(name)))
        return shards

    def settings(self, optimizer: Optimizer, rank_states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Select the optimizer settings for this rank's parameters from the saved states of all ranks.

        Raises:
            CheckpointError: If the snapshot has no settings for a parameter.
        """
        known = [(group, set(group["params"])) for rest in rank_states for group in rest["optimizer"]["groups"]]
        groups = []
        for own in names.group_names(self._parts, optimizer):
            found = next((group for group, members in known if members & set(own) or not own), None)
            if found is None:
                raise CheckpointError(
                    "The snapshot has no optimizer settings for some parameters.",
                    field="optimizer",
                    found=f"no settings for {own[0]}",
                    expected="settings for every parameter",
                    next_step="Resume with the recipe that made the snapshot.",
                )
            groups.append({**found, "params": own})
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
        owner = _parameter_of(_without_rank(name)) or ""
        return self._dtensors[owner] if owner in self._dtensors else self._parts.get_parameter(owner)

    def _stored_name(self, name: str, tensor: Tensor) -> str:
        """Append the shard's region to the name of a sharded 8-bit state, unless it is stored for this rank alone."""
        if not _is_quantized(name, tensor.dtype) or _parameter_of(name) not in self._dtensors:
            return name
        return f"{name}{SEPARATOR}{Region.from_parameter(self._parameter(name))}"

    def _stored_region(self, name: str, spec: TensorSpec) -> Region | None:
        """Return the region that a stored 8-bit state covers, or None for any other tensor."""
        if not _is_quantized(name, spec.dtype):
            return None
        if text := name.rpartition("/")[2].partition(SEPARATOR)[2]:
            return Region.parse(text)
        parameter = self._parameter(name)
        return Region.whole(parameter.shape) if spec.shape == (room(parameter.numel()),) else None

    def _holds_tensor(self, name: str) -> bool:
        owner, _, leaf = name.rpartition(".")
        try:
            module = self._parts.get_submodule(owner)
        except AttributeError:
            return False
        return leaf in module._parameters or leaf in module._buffers

    def _to_dtensor(self, name: str, tensor: Tensor) -> Tensor:
        parameter = self._dtensors.get(_parameter_of(name) or "")
        if parameter is None or tensor.shape != own_part(parameter).shape:
            return tensor
        return part_like(to_stored(tensor, parameter), stored_layout(parameter))


def _is_quantized(name: str, dtype: torch.dtype) -> bool:
    return dtype == torch.uint8 and _without_rank(name).startswith("optim/")


def _without_rank(name: str) -> str:
    return name.partition("/")[2] if name.startswith("rank-") else name


def _parameter_of(name: str) -> str | None:
    """Extract NAME from the snapshot key `model/NAME` or `optim/NAME/KEY`."""
    kind, _, rest = name.partition("/")
    return rest if kind == "model" else rest.rpartition("/")[0] if kind == "optim" else None
