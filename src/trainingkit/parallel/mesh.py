"""This rank's position in the device mesh, and its process group along each axis."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.cluster.backends import GLOO, backends_in_use
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.network import connect_mesh
from trainingkit.compat.distributed import forget_meshes
from trainingkit.compat.versions import MODEL_PARALLELISM
from trainingkit.parallel.section import AXES, Degrees

EXPERT_AXES = ("replicate", "pipeline", "expert_shard", "expert")


class Mesh:
    """A `DeviceMesh` with the axes in `degrees.AXES`. Every rank must construct it.

    Args:
        degrees: The axis sizes, whose product is the world size.
        device_type: "cpu" or "cuda".
        timeout_s: The timeout for collectives.

    Raises:
        ConfigError: If the job's hosts cannot form this mesh (see `cluster.backends`).
    """

    def __init__(self, degrees: Degrees, device_type: str, *, timeout_s: float = 300.0) -> None:
        MODEL_PARALLELISM.check()
        forget_meshes()
        self.degrees = degrees
        self._timeout_s = timeout_s
        self._axes: dict[str, DeviceMesh] = {}
        self._backend = "nccl" if device_type == "cuda" else "gloo"
        sizes = tuple(getattr(degrees, axis) for axis in AXES)
        self.devices = self._expert_mesh = self._connect(device_type, sizes, AXES)
        if degrees.expert > 1:
            expert_shards = degrees.shard * degrees.tensor // degrees.expert
            sizes = (degrees.replicate, degrees.pipeline, expert_shards, degrees.expert)
            self._expert_mesh = self._connect(device_type, sizes, EXPERT_AXES)
        gpu_axes = [axis for axis in AXES if device_type == "cuda" and getattr(degrees, axis) > 1]
        self._host_groups = {axis: new_group(self._ranks_along(axis), timeout_s) for axis in gpu_axes}

    def axis(self, name: str) -> DeviceMesh:
        """Return the one-dimensional submesh along an axis that contains this rank."""
        if name not in self._axes:  # Slicing a mesh takes a millisecond, and a step needs several axes.
            self._axes[name] = (self._expert_mesh if name in ("expert", "expert_shard") else self.devices)[name]
        return self._axes[name]

    def group(self, axis: str) -> dist.ProcessGroup:
        """Return this rank's process group along an axis."""
        return self.axis(axis).get_group()

    def host_group(self, axis: str) -> dist.ProcessGroup:
        """Return a group along an axis for CPU tensors, whose collectives do not wait for the GPU."""
        return self._host_groups[axis] if axis in self._host_groups else self.group(axis)

    def uses_gloo(self, axis: str) -> bool:
        """Return whether Gloo carries the model's tensors along an axis. It cannot `send` or `recv` those of a GPU."""
        return f"{self.devices.device_type}:{GLOO}" in dist.get_backend_config(self.group(axis))

    def spans_hosts(self, axis: str) -> bool:
        """Return whether this rank has a peer on another host along an axis."""
        job = backends_in_use()
        return job is not None and job.spans_hosts(self._ranks_along(axis))

    def coordinate(self, axis: str) -> int:
        """Return this rank's index along an axis."""
        return self.axis(axis).get_local_rank()

    def coordinates(self) -> dict[str, int]:
        """Return this rank's index along each axis in use."""
        return {axis: self.coordinate(axis) for axis in AXES if getattr(self.degrees, axis) > 1}

    @property
    def data_rank(self) -> int:
        """The data-parallel rank. Tensor-parallel and pipeline-parallel peers share it."""
        return self.coordinate("replicate") * self.degrees.shard + self.coordinate("shard")

    @property
    def counts_samples(self) -> bool:
        """Whether this is the one rank that counts samples among the tensor and pipeline peers that share a batch."""
        return self.coordinate("tensor") == self.coordinate("pipeline") == 0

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
        ranks, backend = self._ranks_along("pipeline"), GLOO if self.uses_gloo("pipeline") else self._backend
        return new_group([ranks[position] for position in positions], self._timeout_s, backend=backend)

    def sum_over(self, value: torch.Tensor, *axes: str) -> torch.Tensor:
        """Sum a tensor in place over the ranks along these axes, and return it."""
        for axis in axes:
            if getattr(self.degrees, axis) > 1:
                dist.all_reduce(value, group=self.host_group(axis) if value.is_cpu else self.group(axis))
        return value

    def sum_number(self, value: float, *axes: str) -> float:
        """Sum a Python number over the ranks along these axes."""
        return float(self.sum_over(torch.tensor(value, dtype=torch.float64, device="cpu"), *axes))

    def _connect(self, device_type: str, sizes: tuple[int, ...], axes: tuple[str, ...]) -> DeviceMesh:
        job = backends_in_use()
        backends = None if job is None else job.of_mesh(dict(zip(axes, sizes, strict=True)))
        return connect_mesh(device_type, sizes, axes, timeout_s=self._timeout_s, backends=backends)

    def _ranks_along(self, *axes: str) -> list[int]:
        """Return the ranks whose position differs from this rank's only along these axes."""
        ranks: Any = self.devices.mesh
        index = [slice(None) if axis in axes else self.coordinate(axis) for axis in AXES]
        return ranks[tuple(index)].flatten().tolist()
