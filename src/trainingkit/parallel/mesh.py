"""This rank's position in the device mesh, and its process group along each axis."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.cluster.backends import GLOO, backends_in_use
from trainingkit.cluster.groups import new_group, new_replica_group
from trainingkit.compat.distributed import bind_mesh, forget_meshes, set_group_timeout
from trainingkit.parallel.section import Degrees

REPLICATE = "replicate"
REPLICA_AXES = ("pipeline", "shard", "tensor")
"""The axes inside one replica, as the weights see it. FSDP's axis "shard" includes the context-parallel ranks."""
MESH_AXES = (REPLICATE, *REPLICA_AXES)
CONTEXT_AXES = ("pipeline", "data_shard", "context", "tensor")
"""The same ranks as the data sees them. Ranks along "data_shard" read different samples."""
EXPERT_AXES = ("pipeline", "expert_shard", "expert")
"""Another view of the same ranks, for the layers that have experts."""


class Mesh:
    """The ranks of all replicas, along `MESH_AXES`. Every rank must construct it.

    PyTorch's `DeviceMesh` covers only this rank's replica, so that DTensors stay valid when other replicas leave or
    join. All process groups are replaced then, so objects that outlive a change must ask for a group at each use.

    Args:
        degrees: The axis sizes, whose product is the world size.
        device_type: "cpu" or "cuda".
        timeout_s: The timeout for collectives.

    Attributes:
        devices: The `DeviceMesh` of this replica.

    Raises:
        ConfigError: If the job's hosts cannot form this mesh (see `cluster.backends`).
    """

    def __init__(self, degrees: Degrees, device_type: str, *, timeout_s: float = 300.0) -> None:
        forget_meshes()
        self.degrees = degrees
        self._device_type = device_type
        self._timeout_s = timeout_s
        self._backend = "nccl" if device_type == "cuda" else "gloo"
        self._groups: dict[str, dist.ProcessGroup] = {}
        self._host_groups: dict[str, dist.ProcessGroup] = {}
        self._stage_groups: dict[tuple[int, ...], dist.ProcessGroup] = {}
        self._replica_group: dist.ProcessGroup | None = None
        self._rank = dist.get_rank()
        self._connect_axes()
        self.devices = self._new_device_mesh(REPLICA_AXES)
        self._device_meshes = [self.devices]
        self._axes = {axis: self.devices[axis] for axis in REPLICA_AXES}
        if degrees.context > 1:
            contexts = self._new_device_mesh(CONTEXT_AXES)
            self._device_meshes.append(contexts)
            self._axes["context"] = contexts["context"]
        if degrees.expert > 1:
            experts = self._new_device_mesh(EXPERT_AXES)
            self._device_meshes.append(experts)
            self._axes |= {axis: experts[axis] for axis in EXPERT_AXES[1:]}

    @property
    def replica_ranks(self) -> int:
        """The number of ranks in one replica."""
        return self.degrees.ranks // self.degrees.replicate

    @property
    def position(self) -> int:
        """This rank's index in its replica. Ranks at the same position hold the same shards."""
        return self._rank % self.replica_ranks

    def list_replica_groups(self, rank: int) -> list[list[int]]:
        """Return the ranks of the groups that `reconnect` will create in this replica, given this one's new rank."""
        along_axes = [self._ranks_along(axis) for axis in self._groups if axis != REPLICATE]
        for_host = [self._ranks_along(axis) for axis in self._host_groups if axis != REPLICATE]
        pipeline = self._ranks_along("pipeline")
        stages = [[pipeline[position] for position in positions] for positions in self._stage_groups]
        groups = [*along_axes, *for_host, *stages, self._ranks_along(*REPLICA_AXES)]
        return [[member - self._rank + rank for member in group] for group in groups]

    def list_peers(self, ranks: int, *, with_shards: bool = False) -> list[int]:
        """Return the ranks at this position among a new number of `ranks`, optionally with the rest of their shards."""
        own = self._ranks_along("shard") if with_shards else [self._rank]
        first_ranks = range(0, ranks, self.replica_ranks)
        return [first + member % self.replica_ranks for first in first_ranks for member in own]

    def reconnect(self) -> None:
        """Create all groups again, in a new default group with any number of replicas. Every rank must call this."""
        assert dist.get_rank() % self.replica_ranks == self.position
        self.degrees = dataclasses.replace(self.degrees, replicate=dist.get_world_size() // self.replica_ranks)
        self._rank = dist.get_rank()
        self._replica_group = None
        self._connect_axes()
        for device_mesh in self._device_meshes:
            self._bind(device_mesh)
        for positions in list(self._stage_groups):
            self.new_stage_group(positions)

    def extend_timeouts(self, seconds: float) -> None:
        """Let the collectives of all present and future groups wait this much longer."""
        self._timeout_s += seconds
        for groups in (self._groups, self._host_groups, self._stage_groups):
            for group in groups.values():
                set_group_timeout(group, self._timeout_s)

    def axis(self, name: str) -> DeviceMesh:
        """Return the one-dimensional submesh that contains this rank, along an axis inside the replica."""
        return self._axes[name]

    def group(self, axis: str) -> dist.ProcessGroup:
        """Return this rank's process group along an axis."""
        return self._groups[axis]

    def host_group(self, axis: str) -> dist.ProcessGroup:
        """Return a group along an axis for CPU tensors, whose collectives do not wait for the GPU."""
        return self._host_groups[axis] if axis in self._host_groups else self.group(axis)

    def replica_group(self) -> dist.ProcessGroup:
        """Return a group of all ranks of this replica, for CPU tensors. They must make their first call together."""
        if self._replica_group is None:
            self._replica_group = new_replica_group(self._ranks_along(*REPLICA_AXES), self._timeout_s)
        return self._replica_group

    def uses_gloo(self, axis: str) -> bool:
        """Return whether Gloo carries the model's tensors along an axis. It cannot `send` or `recv` those of a GPU."""
        return f"{self._device_type}:{GLOO}" in dist.get_backend_config(self.group(axis))

    def spans_hosts(self, axis: str) -> bool:
        """Return whether this rank has a peer on another host along an axis."""
        job = backends_in_use()
        return job is not None and job.spans_hosts(self._ranks_along(axis))

    def size(self, axis: str) -> int:
        """Return the number of ranks along an axis."""
        return self._sizes(axis)[axis]

    def coordinate(self, axis: str) -> int:
        """Return this rank's index along an axis."""
        sizes = self._sizes(axis)
        return self._rank // _stride(sizes, axis) % sizes[axis]

    def coordinates(self) -> dict[str, int]:
        """Return this rank's index along each axis in use."""
        return {axis: self.coordinate(axis) for axis in MESH_AXES if self.size(axis) > 1}

    @property
    def data_rank(self) -> int:
        """The data-parallel rank. Context-parallel, tensor-parallel and pipeline-parallel peers share it."""
        return self.coordinate("replicate") * self.degrees.shard + self.coordinate("data_shard")

    @property
    def counts_samples(self) -> bool:
        """Whether this is the one rank that counts samples among the peers that share a batch."""
        return self.coordinate("context") == self.coordinate("tensor") == self.coordinate("pipeline") == 0

    def new_buffer_group(self) -> dist.ProcessGroup | None:
        """Create a group of the ranks that hold the same buffers, or return None if there is only one.

        All of these ranks must call this.
        """
        ranks = self._ranks_along("replicate", "shard")
        job = backends_in_use()
        backend = GLOO if job is not None and job.of_group(ranks) == GLOO else self._backend
        return new_group(ranks, self._timeout_s, backend=backend) if len(ranks) > 1 else None

    def new_stage_group(self, positions: tuple[int, ...]) -> dist.ProcessGroup | None:
        """Create a group of the ranks at these pipeline positions, which must all call this. Others get None."""
        if self.coordinate("pipeline") not in positions:
            return None
        pipeline = self._ranks_along("pipeline")
        ranks = [pipeline[position] for position in positions]
        backend = GLOO if self.uses_gloo("pipeline") else self._backend
        self._stage_groups[positions] = new_replica_group(ranks, self._timeout_s, backend=backend)
        return self._stage_groups[positions]

    def stage_group(self, positions: tuple[int, ...]) -> dist.ProcessGroup:
        """Return the current group of these pipeline positions, for which `new_stage_group` has been called."""
        return self._stage_groups[positions]

    def sum_over(self, value: torch.Tensor, *axes: str) -> torch.Tensor:
        """Sum a tensor in place over the ranks along these axes, and return it."""
        for axis in axes:
            if self.size(axis) > 1:
                dist.all_reduce(value, group=self.host_group(axis) if value.is_cpu else self.group(axis))
        return value

    def sum_number(self, value: float, *axes: str) -> float:
        """Sum a Python number over the ranks along these axes."""
        return float(self.sum_over(torch.tensor(value, dtype=torch.float64, device="cpu"), *axes))

    def _connect_axes(self) -> None:
        """Create this rank's group along each axis. Only a group's own ranks take part in creating it."""
        backends = self._choose_backends(self._sizes())
        if self.degrees.context > 1:
            backends = self._choose_backends(self._sizes("context")) | backends
        if self.degrees.expert > 1:
            backends = self._choose_backends(self._sizes("expert")) | backends
        self._host_groups = {}
        for axis, backend in backends.items():
            create = new_group if axis == REPLICATE else new_replica_group
            ranks = self._ranks_along(axis)
            self._groups[axis] = create(ranks, self._timeout_s, backend=backend)
            if self._device_type == "cuda" and axis in MESH_AXES and len(ranks) > 1:
                self._host_groups[axis] = create(ranks, self._timeout_s)

    def _choose_backends(self, sizes: Mapping[str, int]) -> dict[str, str]:
        job = backends_in_use()
        backends = None if job is None else job.of_mesh(sizes)
        return backends or dict.fromkeys(sizes, str(dist.get_backend()))

    def _new_device_mesh(self, axes: Sequence[str]) -> DeviceMesh:
        sizes = self._sizes(*axes)
        ranks = torch.tensor(self._ranks_along(*REPLICA_AXES), device="cpu").view([sizes[axis] for axis in axes])
        groups = [self._groups[axis] for axis in axes]
        device_mesh = DeviceMesh.from_group(groups, self._device_type, ranks, mesh_dim_names=tuple(axes))
        self._bind(device_mesh)
        return device_mesh

    def _bind(self, device_mesh: DeviceMesh) -> None:
        groups = {self._name_axis(axis): self._groups[axis] for axis in device_mesh.mesh_dim_names or ()}
        bind_mesh(device_mesh, groups, self._ranks_along(*REPLICA_AXES))

    def _name_axis(self, axis: str) -> str:
        """Return the alias of the group along an axis, which all meshes with these peers share.

        A compiled graph contains the alias, and PyTorch reuses the graph for any equal `DeviceMesh`. After a rollback,
        that is the mesh of a new session, and the earlier session's groups have been destroyed.
        """
        sizes = self._sizes(axis)
        return f"trainingkit_{self._device_type}_{axis}_size{sizes[axis]}_stride{_stride(sizes, axis)}"

    def _sizes(self, *axes: str) -> dict[str, int]:
        """Return the size of each axis, outermost first, in the view of the ranks that has these axes."""
        degrees = self.degrees
        outer = {REPLICATE: degrees.replicate, "pipeline": degrees.pipeline}
        if set(axes) <= set(MESH_AXES):
            return outer | {"shard": degrees.weight_shards, "tensor": degrees.tensor}
        if set(axes) <= set(CONTEXT_AXES):
            return outer | {"data_shard": degrees.shard, "context": degrees.context, "tensor": degrees.tensor}
        return outer | {"expert_shard": degrees.stage_ranks // degrees.expert, "expert": degrees.expert}

    def _ranks_along(self, *axes: str) -> list[int]:
        """Return the ranks whose position differs from this rank's only along these axes."""
        sizes = self._sizes(*axes)
        ranks = [self._rank]
        for axis in axes:
            stride = _stride(sizes, axis)
            offsets = [stride * (index - self.coordinate(axis)) for index in range(sizes[axis])]
            ranks = [rank + offset for rank in ranks for offset in offsets]
        return sorted(ranks)


def _stride(sizes: Mapping[str, int], axis: str) -> int:
    """Return the difference between the ranks of two neighbors along an axis."""
    inner = list(sizes.values())[list(sizes).index(axis) + 1 :]
    return math.prod(inner)
