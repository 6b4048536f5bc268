"""Derive which shards each emulated rank holds, from those of the running rank of its pipeline stage.

The ranks of a stage hold the same tensors. They hold the same shard of one if they differ only along mesh axes that do
not split it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

import numpy as np
from torch import Tensor
from torch.distributed.tensor import DTensor

from trainingkit.parallel.sharded_state import ShardedState
from trainingkit.recovery import file_plan
from trainingkit.recovery.file_plan import Announcement, FileGroup, Shard, ShardGroup
from trainingkit_lab.bench.suite.scale.rehearsal.job import ClusterJob
from trainingkit_lab.bench.suite.scale.rehearsal.meter import Meter
from trainingkit_lab.bench.suite.scale.rehearsal.peers import Pipe


class PeerShards:
    """The shards of the ranks that have no process, as one running rank sees them."""

    def __init__(self, job: ClusterJob, rank: int, pipe: Pipe, meter: Meter) -> None:
        self._job = job
        self._rank = rank
        self._pipe = pipe
        self._meter = meter
        self._split_axes: dict[str, set[str]] = {}
        self._last_stage = Announcement("", [], {})

    def install(self) -> None:
        """Patch this process for good."""
        to_snapshot = ShardedState.to_snapshot
        group_shards = file_plan.group_shards

        def note_axes(state: ShardedState, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
            wrapped = to_snapshot(state, tensors)
            with self._meter.emulating():
                self._split_axes |= {name: _find_split_axes(each) for name, each in wrapped.items()}
            return wrapped

        def group_for_all(shards: Sequence[Shard], keys: np.ndarray | None, ranks: int) -> list[ShardGroup]:
            with self._meter.emulating():
                if keys is not None:
                    self._rewrite_keys(keys, shards)
            groups = group_shards(shards, keys, ranks)
            with self._meter.emulating():
                if self._job.stages > 1:
                    self._share_last_stage(groups)
            return groups

        ShardedState.to_snapshot = note_axes  # pyright: ignore[reportAttributeAccessIssue]
        file_plan.group_shards = group_for_all

    def announcement(self, peer: int, first: Announcement) -> Announcement:
        """Return a peer's announcement, given that of rank 0. Its files resemble those of its stage's first rank."""
        job = self._job
        place = job.place(peer)
        stage_start = place["pipeline"] * job.stage_ranks
        model = self._last_stage if stage_start else first
        groups = []
        for group in model.groups if place["replicate"] == 0 else ():
            # The ranks along an axis share a group if the first two do. The first of them announces it.
            shared_axes = [axis for axis in ("shard", "tensor") if stage_start + job.stride(axis) in group.holders]
            if not any(place[axis] for axis in shared_axes):
                groups.append(group._replace(holders=[rank + peer - stage_start for rank in group.holders]))
        return Announcement(job.host_name(peer), groups, model.shapes if peer == stage_start else {})

    def _rewrite_keys(self, keys: np.ndarray, shards: Sequence[Shard]) -> None:
        """Fill the peers' keys [ranks, shards], so that each has this rank's key for the shards that they share."""
        job = self._job
        own_place = job.place(self._rank)
        own = keys[self._rank, : len(shards)]
        is_split = {
            axis: np.array([axis in self._split_axes.get(shard.name, ()) for shard in shards])
            for axis in ("shard", "tensor")
        }
        is_split["pipeline"] = ~np.isin(own, keys[job.ranks - 1 - self._rank])
        for peer in job.emulated_ranks:
            place = job.place(peer)
            offsets = sum(
                split * abs(place[axis] - own_place[axis]) * job.stride(axis) for axis, split in is_split.items()
            )
            keys[peer] = 0
            keys[peer, : len(shards)] = own ^ offsets

    def _share_last_stage(self, groups: Sequence[ShardGroup]) -> None:
        """Let both running ranks know what the first rank of the last stage announces."""
        job = self._job
        stage_start = job.stage_ranks
        moved = [
            ShardGroup(
                group.prefix,
                [rank - group.holders[0] + stage_start for rank in group.holders],
                [shard._replace(offsets=()) for shard in group.shards],
            )
            for group in groups
            if group.holders[0] >= stage_start
        ]
        own = json.dumps(file_plan.announce("", stage_start, moved, job.ranks)).encode()
        other = self._pipe.swap("last stage", own)
        host, described, shapes = json.loads(own if self._rank else other)
        self._last_stage = Announcement(host, [FileGroup(*each) for each in described], shapes)


def _find_split_axes(tensor: Tensor) -> set[str]:
    if not isinstance(tensor, DTensor):
        return set()
    placements = zip(tensor.device_mesh.mesh_dim_names or (), tensor.placements, strict=True)
    return {axis for axis, placement in placements if not placement.is_replicate()}
