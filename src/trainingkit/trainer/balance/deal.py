"""Assign the samples of a global batch to ranks by predicted time (a "deal"), and group them into micro-batches.

Samples go to the rank that would finish them first, most expensive first (longest processing time, Graham 1969). The
slowest rank then gives away or swaps samples for as long as that shortens the step. The arithmetic is deterministic, so
ranks with the same costs and speeds reach the same deal without communicating.

With a hidden exchange, a rank that finishes early starts the next step early. That lead is carried into the next deal,
so the ranks are balanced over several steps even if whole samples cannot balance a single one. Hosts that stream
carry a lead too, but the ranks of one host wait for each other in every step.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from torch import nn

from trainingkit.models.parameters import embeddings, head, parameter_ids
from trainingkit.trainer.balance.batch_split import MIN_WEIGHT, Speed, Work, without_tiny_shares

MAX_REFINED_SHARE = 64
"""With more samples per rank, the greedy deal is within about 1% of the best, and is not refined."""
REFINEMENTS_PER_RANK = 4
Costs = Sequence[Work] | Sequence[float]
Hosts = tuple[tuple[int, ...], ...]
"""The ranks of each host."""


@dataclass(frozen=True)
class CostModel:
    """Predicts the work of training on one sample, in any unit. It must be the same on all ranks.

    Args:
        token: The cost of each token.
        label: The additional cost of each token that has a label.
        attention: The cost of each pair of tokens.
        prefix: The leading tokens that all samples share, which packing computes only once per micro-batch.
    """

    token: float = 1.0
    label: float = 0.0
    attention: float = 0.0
    prefix: int = 0

    @classmethod
    def of_model(cls, model: nn.Module, *, head_skips_unlabeled: bool) -> CostModel:
        """Count matmul FLOPs: a weight costs 4 per token if it is frozen, and 6 if it is trained."""

        def flops(parameters: Sequence[nn.Parameter]) -> int:
            return sum(each.numel() * (6 if each.requires_grad else 4) for each in parameters)

        body = flops(body_matrices(model))
        output = flops([each for module in head(model) for each in module.parameters()])
        config = getattr(model, "config", None)
        config = config.get_text_config() if config is not None and hasattr(config, "get_text_config") else config
        layers, hidden = (getattr(config, name, None) for name in ("num_hidden_layers", "hidden_size"))
        attention = 6 * layers * hidden if isinstance(layers, int) and isinstance(hidden, int) else 0
        if head_skips_unlabeled:
            return cls(max(1, body), output, attention)
        return cls(max(1, body + output), 0, attention)

    def cost(self, tokens: int, labels: int) -> float:
        """Return the work for a sample of `tokens` tokens, of which `labels` have a label."""
        return self.token * max(1, tokens - self.prefix) + self.label * labels + self.attention * tokens * tokens

    def parts(self, tokens: int, labels: int) -> tuple[float, float, float]:
        """Return the `cost`, and the parts of it that are due to labels and to attention."""
        return self.cost(tokens, labels), self.label * labels, self.attention * tokens * tokens


def body_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the weight matrices that every token passes through, which excludes the embeddings and the head."""
    outside = parameter_ids([*embeddings(model), *head(model)])
    return [each for each in model.parameters() if each.dim() > 1 and id(each) not in outside]


def deal(
    costs: Costs,
    speeds: Sequence[Speed],
    required: Collection[int] = (),
    leads: Sequence[float] = (),
    excluded: Collection[tuple[int, int]] = (),
    hosts: Hosts = (),
    refinements: int | None = None,
) -> list[list[int]]:
    """Assign samples to ranks so that the slowest finishes early, and return each rank's sorted sample indices.

    Args:
        costs: The work for each sample, in the unit of `Speed.sample_s`.
        required: Ranks that get a sample even if that delays the step, as long as there are enough samples.
        leads: The seconds by which each rank starts early.
        excluded: Pairs of a rank and a sample that it does not get, unless it is `required` and has no other.
        hosts: Groups of ranks that end a step together, without waiting for the other groups.
        refinements: The most moves and swaps. By default, `REFINEMENTS_PER_RANK` for each rank.

    >>> deal([3, 3, 2, 2, 2], [Speed(1.0), Speed(1.0)])
    [[2, 3, 4], [0, 1]]
    """
    ranks, table = range(len(speeds)), _sample_seconds(costs, speeds)
    sizes = table[0].tolist()
    for pair in excluded:
        table[pair] = math.inf
    by_sample = table.T.tolist()
    shares: list[list[int]] = [[] for _ in ranks]
    ends = [speed.fixed_s - lead for speed, lead in zip(speeds, leads or [0.0] * len(speeds), strict=True)]
    for sample in sorted(range(len(costs)), key=lambda each: -sizes[each]):
        after = list(map(operator.add, ends, by_sample[sample], strict=False))
        rank = after.index(min(after))
        shares[rank].append(sample)
        ends[rank] = after[rank]
    if len(speeds) > 1 and len(set(costs)) > 1 and len(costs) <= MAX_REFINED_SHARE * len(speeds):
        for _ in range(REFINEMENTS_PER_RANK * len(speeds) if refinements is None else refinements):
            if not _relieve_slowest(shares, ends, table):
                break
    if hosts:
        _fill_slowest_host(shares, ends, table, hosts)
    for rank in sorted(required):
        if shares[rank]:
            continue
        donors = [each for each in ranks if len(shares[each]) > (each in required)]
        spare = [(math.isinf(by_sample[n][rank]), sizes[n], n, r) for r in donors for n in shares[r]]
        if spare:
            *_, sample, donor = min(spare)
            shares[donor].remove(sample)
            shares[rank].append(sample)
    return [sorted(share) for share in shares]


def move_tiny_shares(
    shares: Sequence[Sequence[int]],
    speeds: Sequence[Speed],
    required: Collection[int],
    excluded: Collection[tuple[int, int]] = (),
) -> list[list[int]]:
    """Move samples so that the shares have the sizes of `without_tiny_shares`. See `deal` for the arguments.

    >>> move_tiny_shares([[2], [0, 1, 3]], [Speed(3.0), Speed(1.0)], required=[])
    [[], [0, 1, 2, 3]]
    """
    counts = without_tiny_shares([len(share) for share in shares], speeds, required)
    moved = [list(share[:count]) for share, count in zip(shares, counts, strict=True)]
    forbidden = set(excluded)
    for owner, share in enumerate(shares):
        for sample in share[counts[owner] :]:
            lacking = (rank for rank, count in enumerate(counts) if len(moved[rank]) < count)
            moved[next((rank for rank in lacking if (rank, sample) not in forbidden), owner)].append(sample)
    return [sorted(share) for share in moved]


def too_long(lengths: Sequence[int], longest: Sequence[float]) -> tuple[tuple[int, int], ...]:
    """Return the (rank, sample) pairs that exceed the rank's length limit. Ranks with the highest limit are exempt.

    >>> too_long([10, 90, 900], [50, 400])
    ((0, 1), (0, 2))
    """
    highest = max(longest, default=math.inf)
    smaller = [rank for rank, each in enumerate(longest) if each < highest]
    return tuple((rank, sample) for rank in smaller for sample, each in enumerate(lengths) if each > longest[rank])


def deal_seconds(shares: Sequence[Sequence[int]], costs: Costs, speeds: Sequence[Speed]) -> float:
    """Return the predicted time until the slowest rank has finished its share."""
    return max(_rank_seconds(shares, costs, speeds))


def next_leads(
    shares: Sequence[Sequence[int]],
    costs: Costs,
    speeds: Sequence[Speed],
    leads: Sequence[float],
    slack_s: float,
    hosts: Hosts = (),
) -> tuple[float, ...]:
    """Return each rank's head start over the slowest rank in the next step, in seconds and capped at `slack_s`."""
    ends = list(map(operator.sub, _rank_seconds(shares, costs, speeds), leads, strict=False))
    for host in hosts:
        host_end = max(ends[rank] for rank in host)
        for rank in host:
            ends[rank] = host_end
    latest_s = max(ends)
    return tuple(min(slack_s, latest_s - end) for end in ends)


def _sample_seconds(costs: Costs, speeds: Sequence[Speed]) -> np.ndarray:
    """Return the predicted seconds of each sample on each rank, with the shape [ranks, samples]."""
    work = np.array(costs, np.float64)
    samples, labels, attention = work.T if work.ndim == 2 else (work, 0.0, 0.0)
    weighted = (samples + each.label * labels + each.attention * attention for each in speeds)
    return np.array([s.sample_s * np.maximum(w, MIN_WEIGHT * samples) for s, w in zip(speeds, weighted, strict=True)])


def _rank_seconds(shares: Sequence[Sequence[int]], costs: Costs, speeds: Sequence[Speed]) -> list[float]:
    return [
        speed.fixed_s + math.fsum(seconds[each] for each in share) if share else speed.seconds(0)
        for share, speed, seconds in zip(shares, speeds, _sample_seconds(costs, speeds).tolist(), strict=True)
    ]


def _fill_slowest_host(shares: list[list[int]], ends: list[float], table: np.ndarray, hosts: Hosts) -> None:
    """Give each rank of the slowest host one more sample, if it would otherwise wait that long for its neighbors."""
    latest_s = max(ends)
    host = max((each for each in hosts if any(ends[rank] == latest_s for rank in each)), key=len)
    for rank in host:
        donors = [each for each, share in enumerate(shares) if each not in host and len(share) > 1]
        if not donors:
            return
        donor = max(donors, key=lambda each: ends[each])
        sample = shares[donor][int(table[rank, shares[donor]].argmin())]
        if ends[rank] + table[rank, sample] <= latest_s:
            shares[donor].remove(sample)
            shares[rank].append(sample)
            ends[donor] -= table[donor, sample]
            ends[rank] += table[rank, sample]


def _relieve_slowest(shares: list[list[int]], ends: list[float], table: np.ndarray) -> bool:
    """Move or swap one of the slowest rank's samples so that it finishes sooner. Return False if nothing helps."""
    slowest = max(range(len(shares)), key=lambda rank: ends[rank] if shares[rank] else -math.inf)
    own = np.array(shares[slowest])[:, None]
    # There is a column for each sample of each rank. A rank's last column swaps for nothing, which moves the sample.
    samples = np.array([sample for share in shares for sample in (*share, -1)])
    widths = [len(share) + 1 for share in shares]
    starts = np.cumsum([0, *widths[:-1]])
    owners = np.repeat(np.arange(len(shares)), widths)
    with np.errstate(invalid="ignore"):  # Two excluded samples give NaN, which rules out their ranks' swaps below.
        saved = table[slowest, own] - np.where(samples < 0, 0.0, table[slowest, samples])
        added = table[owners, own] - np.where(samples < 0, 0.0, table[owners, samples])
        after = np.maximum(ends[slowest] - saved, np.array(ends)[owners] + added)
        best_s = np.minimum.reduceat(after.min(axis=0), starts)
    best_s[np.isnan(best_s)] = math.inf
    best_s[slowest] = math.inf
    other = int(best_s.argmin())
    if not best_s[other] < ends[slowest] - 1e-9 * abs(ends[slowest]):
        return False
    start = starts[other]
    given, taken = divmod(int(after[:, start : start + widths[other]].argmin()), widths[other])
    if taken < len(shares[other]):
        shares[slowest].append(shares[other].pop(taken))
    shares[other].append(shares[slowest].pop(given))
    ends[slowest] -= float(saved[given, start + taken])
    ends[other] += float(added[given, start + taken])
    return True


@dataclass(frozen=True)
class MicroBatchLimit:
    """The bounds on one rank's micro-batches. A single sample is always allowed.

    Args:
        tokens: The most tokens in a micro-batch, including padding.
        samples: The most samples in a micro-batch.
        fewest: The number of micro-batches into which a rank divides its samples at least, if it has that many.
        fitting: The most tokens that fit in memory. A padding token counts as `padding_cost` of one.
        has_batch_norm: Whether the model needs several samples in a micro-batch.
    """

    tokens: float = math.inf
    samples: float = math.inf
    fewest: int = 1
    fitting: float = math.inf
    padding_cost: float = 1.0
    has_batch_norm: bool = False

    def rows(self, lengths: Sequence[int]) -> int:
        """Return how many of the first samples fit in a micro-batch. Their lengths must not increase."""
        size = 0.0
        for count, length in enumerate(lengths, start=1):
            size += length + self.padding_cost * (lengths[0] - length)
            if count > self.samples or count * max(1, lengths[0]) > self.tokens or size > self.fitting:
                return max(1, count - 1)
        return len(lengths)

    def group(self, lengths: Sequence[int]) -> list[list[int]]:
        """Group samples of similar length into micro-batches, and return the sample indices of each.

        The longest samples come last, because the gradient exchange overlaps with the last backward pass.

        >>> MicroBatchLimit(tokens=100).group([50, 10, 120, 45, 20])
        [[4, 1], [0, 3], [2]]
        """
        most = max(2 if self.has_batch_norm else 1, len(lengths) // self.fewest)
        if len(set(lengths)) == 1:  # Even sizes avoid a remainder of one sample, which BatchNorm may refuse.
            size = min(most, self.rows(lengths))
            count = math.ceil(len(lengths) / size)
            if self.has_batch_norm and size == 2:  # An odd share needs one micro-batch of three.
                count = len(lengths) // 2
            return [each.tolist() for each in np.array_split(np.arange(len(lengths)), count)]
        remaining = sorted(range(len(lengths)), key=lambda each: -lengths[each])
        ordered = [lengths[each] for each in remaining]
        groups: list[list[int]] = []
        while remaining:
            size = min(most, self.rows(ordered))
            groups.append(remaining[:size])
            del remaining[:size], ordered[:size]
        return groups[::-1]
