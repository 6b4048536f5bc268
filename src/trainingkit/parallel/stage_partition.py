"""Assign blocks to pipeline stages so that ranks of unequal speed finish together. Does not import torch.

An exact search minimizes the time of the slowest stage. Step time is simulated with `planner.schedule`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from trainingkit.planner.schedule import SCHEDULES, PipeCosts, makespan, trained_schedules


@dataclass(frozen=True)
class StagePartition:
    """An assignment of consecutive blocks to the stages of one pipeline. A rank may have several stages.

    Args:
        costs: The relative cost of each block. The last one includes the head.
        blocks: The number of blocks in each stage.
        schedule: The schedule's name in recipes.
        micro_batches: The number of micro-batches per step.
        known: Whether the costs are accurate enough to distinguish a slow rank from expensive blocks.
        chunks: The number of stages per rank. None is the schedule's usual one.
    """

    costs: tuple[float, ...]
    blocks: tuple[int, ...]
    schedule: str
    micro_batches: int
    known: bool = True
    chunks: int | None = None

    @staticmethod
    def from_table(table: Mapping[str, Any]) -> StagePartition:
        """Rebuild a partition from the result of `to_table`."""
        return StagePartition(**{**table, "costs": tuple(table["costs"]), "blocks": tuple(table["blocks"])})

    def to_table(self) -> dict[str, Any]:
        """Convert the partition to plain values."""
        return asdict(self)

    def __str__(self) -> str:
        """Format the number of blocks per stage, such as "8:4"."""
        return ":".join(map(str, self.blocks))

    @property
    def ranges(self) -> list[range]:
        """The block indices of each stage."""
        ends = [0, *itertools.accumulate(self.blocks)]
        return [range(begin, end) for begin, end in itertools.pairwise(ends)]

    @property
    def by_rank(self) -> tuple[tuple[int, ...], ...]:
        """The stage indices of each rank."""
        entry = trained_schedules()[self.schedule]
        assert entry.trained is not None
        chunks = self.chunks or entry.trained.chunks
        ranks = len(self.blocks) // chunks
        return tuple(stages_of(rank, ranks, chunks, folded=entry.folded) for rank in range(ranks))

    @property
    def work(self) -> list[float]:
        """The total cost of each rank's blocks."""
        return [sum(map(self._stage_cost, stages)) for stages in self.by_rank]

    def with_speeds(self, speeds: Sequence[float], max_blocks: Sequence[int] | None = None) -> StagePartition:
        """Return the best partition for ranks with these speeds.

        Args:
            max_blocks: The number of blocks that fit in each stage's memory.
        """
        by_stage = {stage: speed for speed, stages in zip(speeds, self.by_rank, strict=True) for stage in stages}
        ranges = partition_blocks(self.costs, [by_stage[stage] for stage in range(len(self.blocks))], max_blocks)
        return replace(self, blocks=tuple(len(part) for part in ranges))

    def speeds(self, seconds: Sequence[float], positions: Sequence[int]) -> list[float]:
        """Return the speed of every rank in all pipelines, in cost units per second.

        Args:
            seconds: Each rank's forward and backward time per step.
            positions: Each rank's position in its pipeline.
        """
        work = self.work
        return [work[position] / elapsed for elapsed, position in zip(seconds, positions, strict=True)]

    def step_s(self, speeds: Sequence[float]) -> float:
        """Simulate the forward and backward time of a step, given speeds in cost units per second."""
        name = next(n for n in SCHEDULES.names() if (t := SCHEDULES.get(n).trained) and t.name == self.schedule)
        thirds = tuple(
            tuple(self._stage_cost(stage) / speed / self.micro_batches / 3 for stage in stages)
            for speed, stages in zip(speeds, self.by_rank, strict=True)
        )
        twice, zeros = (tuple(tuple(times * third for third in row) for row in thirds) for times in (2, 0))
        splits = SCHEDULES.get(name).splits
        costs = PipeCosts(thirds, thirds if splits else twice, thirds if splits else zeros)
        return makespan(name, costs, self.micro_batches)

    def _stage_cost(self, stage: int) -> float:
        part = self.ranges[stage]
        return sum(self.costs[part.start : part.stop])


def slowest_speed_per_stage(speeds: Sequence[float], positions: Sequence[int]) -> list[float]:
    """Return the speed of the slowest rank at each pipeline position."""
    slowest = dict.fromkeys(range(max(positions) + 1), float("inf"))
    for speed, position in zip(speeds, positions, strict=True):
        slowest[position] = min(slowest[position], speed)
    return [*slowest.values()]


def stages_of(rank: int, ranks: int, chunks: int, *, folded: bool) -> tuple[int, ...]:
    """Return the indices of a rank's stages. With `folded`, stages are assigned in a V shape."""
    if folded:
        return (rank, 2 * ranks - 1 - rank)
    return tuple(rank + chunk * ranks for chunk in range(chunks))


def partition_blocks(
    costs: Sequence[float], speeds: Sequence[float], max_blocks: Sequence[int] | None = None
) -> list[range]:
    """Give each stage at least one consecutive block, minimizing the time of the slowest stage.

    Args:
        speeds: The relative speed of each stage.
        max_blocks: The maximum number of blocks per stage. It is ignored if the blocks cannot all fit.

    >>> partition_blocks([1.0] * 12, [2.0, 1.0])
    [range(0, 8), range(8, 12)]
    """
    limits = max_blocks if max_blocks is not None and sum(max_blocks) >= len(costs) else [len(costs)] * len(speeds)
    sums = [0.0, *itertools.accumulate(costs)]
    best: list[list[tuple[float, int]]] = [
        [(total / speeds[0] if end <= limits[0] else math.inf, 0) for end, total in enumerate(sums)]
    ]
    for stage in range(1, len(speeds)):
        row = [(math.inf, 0)] * len(sums)
        for end in range(stage + 1, len(sums)):
            row[end] = min(
                (max(best[-1][cut][0], (sums[end] - sums[cut]) / speeds[stage]), cut)
                for cut in range(max(stage, end - limits[stage]), end)
            )
        best.append(row)
    ends = [len(costs)]
    for row in reversed(best[1:]):
        ends.append(row[ends[-1]][1])
    ends.append(0)
    ends.reverse()
    return [range(begin, end) for begin, end in itertools.pairwise(ends)]
