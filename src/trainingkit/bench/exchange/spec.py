"""Settings of the exchange benchmark."""

from __future__ import annotations

from pydantic import Field

from trainingkit.core.section import Section

BASE_RANKS, MOST_RANKS = 4, 64
"""The rank counts between which the cost per rank should not grow."""
REAL, SIMULATED, ISLANDS = "real", "simulated", "islands"
FLAT, TWIN, HIERARCHICAL = "sharded", "sharded again", "hierarchical"


class Task(Section):
    """One job for the worker.

    Args:
        how: REAL for one process per rank, SIMULATED for all ranks in one process, or ISLANDS for one lab host per
            rank.
        ranks: The number of ranks.
        islands: The ranks of each island, used with ISLANDS.
    """

    how: str
    ranks: int
    islands: list[list[int]] = Field(default_factory=list)
    codec: str = "all|int4(block=64)"
    elements: int = Field(default=2 << 20, ge=1, description="size of the fp32 gradient")
    bucket_elements: int = Field(default=1 << 19, ge=1, description="size of a bucket")
    steps: int = Field(default=3, ge=2, description="steps per memory measurement")
    rounds: int = Field(default=15, ge=1, description="trials per contender")
    most_s: float = Field(default=120.0, gt=0, description="time limit for all trials, including startup")
    timeout_s: float = Field(default=120.0, gt=0, description="timeout of one collective")

    @property
    def buckets(self) -> list[int]:
        """The number of elements in each bucket."""
        whole, rest = divmod(self.elements, self.bucket_elements)
        return [self.bucket_elements] * whole + ([rest] if rest else [])
