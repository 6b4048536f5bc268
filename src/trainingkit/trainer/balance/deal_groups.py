"""Divide the ranks of a large job into groups that each deal their own part of a batch.

A deal takes time in proportion to ranks times samples, and needs the length of every sample. In a large job, a rank
therefore deals only within its group. Each group gets a number of consecutive samples that matches its total speed.
The ranks are sorted by memory and speed and then join the groups in turn, so that all groups are alike.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Collection, Sequence

import numpy as np

from trainingkit.trainer.balance.batch_split import MAX_GROUP_RANKS, Speed, split_batch
from trainingkit.trainer.balance.deal import REFINEMENTS_PER_RANK, Hosts

GROUP_REFINEMENTS = 16
"""Further refinements would gain far less than the groups differ in their samples' total length."""


class DealGroup:
    """The ranks with which one rank deals. Its attributes are the arguments of `deal`, with ranks numbered within it.

    Args:
        samples: The size of the whole batch.
        speeds, required, hosts: See `deal`. They describe all ranks.
        longest: Each rank's limit on the length of a sample, or nothing.

    Attributes:
        rank: The index of the given rank within its group.
    """

    def __init__(
        self,
        rank: int,
        samples: int,
        speeds: Sequence[Speed],
        *,
        required: Collection[int] = (),
        longest: Sequence[float] = (),
        hosts: Hosts = (),
    ) -> None:
        if len(speeds) <= MAX_GROUP_RANKS:
            groups = [list(range(len(speeds)))]
            counts = [samples]
            self.refinements = REFINEMENTS_PER_RANK * len(speeds)
        else:
            groups = _form_groups(speeds, longest)
            counts = _count_samples(samples, speeds, required, groups)
            self.refinements = GROUP_REFINEMENTS
        self._number = next(number for number, group in enumerate(groups) if rank in group)
        self._starts = [0, *itertools.accumulate(counts)]
        self._fewest = [sum(each in required for each in group) for group in groups]
        self._limits = [max(longest[each] for each in group) if longest else math.inf for group in groups]
        place = {member: index for index, member in enumerate(groups[self._number])}
        self.rank = place[rank]
        self.speeds = tuple(speeds[each] for each in place)
        self.required = frozenset(place[each] for each in place if each in required)
        self.longest = tuple(longest[each] for each in place) if longest else ()
        self.hosts = tuple(own for host in hosts if (own := tuple(place[each] for each in host if each in place)))

    def offsets(self, lengths: Callable[[], Sequence[int]]) -> np.ndarray:
        """Return the ascending positions of this group's samples within the batch.

        Args:
            lengths: Returns the tokens of all samples. It is called only if some groups take longer ones than others.
        """
        if min(self._limits) == max(self._limits):
            return np.arange(self._starts[self._number], self._starts[self._number + 1])
        return np.flatnonzero(self._pass_on_long_samples(np.array(lengths())) == self._number)

    def _pass_on_long_samples(self, lengths: np.ndarray) -> np.ndarray:
        """Return each sample's group. Samples that fit on no rank of theirs go in turn to the groups that have room."""
        limits = np.array(self._limits)
        counts = np.diff(self._starts)
        owners = np.repeat(np.arange(len(counts)), counts)
        needed = np.minimum(lengths, limits.max())  # As in `too_long`, the highest limit takes any length.
        for turn, sample in enumerate(np.flatnonzero(needed > limits[owners])):
            donor = owners[sample]
            if counts[donor] > self._fewest[donor]:
                takers = np.flatnonzero(limits >= needed[sample])
                owners[sample] = takers[turn % len(takers)]
                counts[donor] -= 1
        return owners


def _form_groups(speeds: Sequence[Speed], longest: Sequence[float]) -> list[list[int]]:
    limits = longest or [math.inf] * len(speeds)
    ordered = sorted(range(len(speeds)), key=lambda rank: (-limits[rank], speeds[rank].sample_s))
    count = math.ceil(len(speeds) / MAX_GROUP_RANKS)
    return [sorted(ordered[number::count]) for number in range(count)]


def _count_samples(
    samples: int, speeds: Sequence[Speed], required: Collection[int], groups: Sequence[Sequence[int]]
) -> list[int]:
    """Return each group's part of the split that would be best if all samples were equal."""
    optional = set(range(len(speeds))).difference(required if len(required) <= samples else ())
    counts = split_batch(samples, speeds, optional=optional)
    return [sum(counts[rank] for rank in group) for group in groups]
