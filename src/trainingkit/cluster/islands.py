"""Find islands, which are groups of ranks connected by fast links, by single-linkage clustering.

The edges of the minimum spanning tree (Kruskal 1956) are sorted by cost, and cut at the last point where the cost jumps
by a factor of at least `MIN_COST_RATIO`. Costs within an island may vary freely. Takes O(N^2 log N) time.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass

from trainingkit.core.errors import ConfigError

MIN_COST_RATIO = 4.0
"""The minimum ratio of the cost between islands to the cost within them."""
MIN_RANKS_FOR_ISLANDS = 4
"""The smallest useful layout is two islands of two ranks."""
SAMPLE_BYTES = 256 << 10
"""A link's cost is the time to send this many bytes, which combines latency and bandwidth."""


@dataclass(frozen=True)
class Islands:
    """A partition of the ranks. Ranks are sorted within each island, and islands by their first rank.

    Attributes:
        groups: The ranks of each island.
    """

    groups: tuple[tuple[int, ...], ...]

    @staticmethod
    def from_groups(groups: Iterable[Iterable[int]], *, field: str = "islands") -> Islands:
        """Sort groups of ranks into canonical order. Raise `ConfigError` if a rank is missing or repeated."""
        ordered = tuple(sorted(tuple(sorted(group)) for group in groups))
        ranks = sorted(rank for group in ordered for rank in group)
        if not ordered or () in ordered or ranks != list(range(len(ranks))):
            raise ConfigError(
                "Each rank must belong to exactly one island.",
                field=field,
                found=str([list(group) for group in ordered]),
                expected="a partition of the ranks, for example [[0, 1], [2, 3]]",
                next_step="Name each rank once.",
            )
        return Islands(ordered)

    @staticmethod
    def from_keys(keys: Iterable[Hashable]) -> Islands:
        """Group the ranks that have equal keys, such as those of their hosts."""
        groups: dict[Hashable, list[int]] = {}
        for rank, key in enumerate(keys):
            groups.setdefault(key, []).append(rank)
        return Islands.from_groups(groups.values())

    @staticmethod
    def flat(ranks: int) -> Islands:
        """Return the partition that puts all ranks into one island."""
        return Islands((tuple(range(ranks)),))

    @property
    def ranks(self) -> int:
        """The total number of ranks."""
        return sum(len(group) for group in self.groups)

    @property
    def size(self) -> int | None:
        """The number of ranks per island, or None if the islands differ in size."""
        sizes = {len(group) for group in self.groups}
        return sizes.pop() if len(sizes) == 1 else None

    def place(self, rank: int) -> tuple[int, int]:
        """Return a rank's island and its index within that island."""
        for island, group in enumerate(self.groups):
            if rank in group:
                return island, group.index(rank)
        raise AssertionError(f"rank {rank} is on no island")

    def across(self) -> tuple[tuple[int, ...], ...]:
        """Group the ranks that have the same index within their islands. The islands must be of equal size."""
        return tuple(zip(*self.groups, strict=True))

    def __str__(self) -> str:
        return " + ".join(",".join(map(str, group)) for group in self.groups)


@dataclass(frozen=True)
class DetectedIslands:
    """The detected groups of ranks with fast links between them (islands), and the evidence for them.

    Args:
        reason: One sentence that explains the result to the user.
    """

    islands: Islands
    reason: str


def transfer_seconds(latency_s: float, bandwidth_bps: float) -> float:
    """Return the seconds needed to send `SAMPLE_BYTES` over a link."""
    return latency_s + 8 * SAMPLE_BYTES / max(bandwidth_bps, 1.0)


def find_islands(costs_s: Sequence[Sequence[float]]) -> DetectedIslands:
    """Cluster ranks by link cost. Without a large enough gap in costs, all ranks form one island.

    Args:
        costs_s: [ranks][ranks] positive costs. Each pair's slower direction is used, and the diagonal is ignored.
    """
    ranks = len(costs_s)
    links = sorted((max(costs_s[a][b], costs_s[b][a]), a, b) for a in range(ranks) for b in range(a + 1, ranks))
    tree: list[float] = []  # the costs of the spanning tree's edges, in ascending order
    labels = [list(range(ranks))]  # each rank's component, after each number of edges
    for cost, a, b in links:
        label = labels[-1]
        if label[a] != label[b]:
            tree.append(cost)
            labels.append([label[a] if each == label[b] else each for each in label])
    if not tree:
        return DetectedIslands(Islands.flat(ranks), "there is one rank only")
    cut = max((edge for edge in range(1, len(tree)) if tree[edge] / tree[edge - 1] >= MIN_COST_RATIO), default=0)
    if not cut:
        return DetectedIslands(
            Islands.flat(ranks),
            f"{SAMPLE_BYTES >> 10} kB take {tree[0] * 1e3:.3g} to {tree[-1] * 1e3:.3g} ms between nearest ranks, and "
            f"no step from one to the next is {MIN_COST_RATIO:g} times",
        )
    label, inside, between = labels[cut], tree[cut - 1], tree[cut]
    islands = Islands.from_groups([rank for rank in range(ranks) if label[rank] == island] for island in set(label))
    return DetectedIslands(
        islands,
        f"between the islands {islands} {SAMPLE_BYTES >> 10} kB take {between * 1e3:.3g} ms, inside at most "
        f"{inside * 1e3:.3g} ms: {between / inside:.3g} times as long",
    )
