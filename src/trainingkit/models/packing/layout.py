"""Map the tokens of a right-padded batch [samples, width] to a row without padding, and to groups of similar length.

Everything is computed on the host with NumPy, in time linear in the size of the batch.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from trainingkit.device import to_device

MAX_CUTS = 64
"""The maximum number of lengths at which `group_by_length` considers a cut, which bounds its quadratic search."""


class PackedLayout:
    """Concatenates a batch's samples into one packed row. A prefix common to all samples is stored only once.

    Args:
        lengths: The number of leading tokens to compute in each sample, at least 1.
        width: The padded length.
        prefix: The number of leading tokens that are equal in all samples, at most the shortest length.
        copies: For each sample, an earlier one and the number of leading tokens that they share. It replaces `prefix`.
        starts: The amount of padding before each sample. Lengths, prefixes and `sources` do not count it.

    Attributes:
        batch_indices: For each token of the row, its index in the flattened batch.
        own_lengths: For each sample, the number of its trailing tokens that it does not share with an earlier one.
        sources: For each position [samples, width], the token of the row that holds its value. Padding maps to token 0.
        padded_sources: The same for the positions of the batch as it is padded.
        is_skipped: For each of those positions, whether it is padding, whose value is not computed.
    """

    def __init__(
        self,
        lengths: np.ndarray,
        width: int,
        device: torch.device,
        prefix: int = 0,
        *,
        copies: Sequence[tuple[int, int]] = (),
        starts: np.ndarray | None = None,
    ) -> None:
        self.lengths, self.width, self.device, self.prefix = lengths, width, device, prefix
        self._in_row = np.arange(width) < lengths[:, None]
        copies = copies or [(0, prefix if sample else 0) for sample in range(len(lengths))]
        self._in_row &= np.arange(width) >= np.array(copies)[:, 1:]
        self.batch_indices = np.flatnonzero(self._in_row)
        self.own_lengths = self._in_row.sum(1)
        self.sources = np.zeros(self._in_row.shape, dtype=np.int64)
        self.sources[self._in_row] = np.arange(len(self.batch_indices))
        for sample, (original, count) in enumerate(copies):
            self.sources[sample, :count] = self.sources[original, :count]
        self.padded_sources = self.sources
        self.is_skipped = np.arange(width) >= lengths[:, None]
        if starts is not None:
            self.is_skipped = shift_left(self.is_skipped, -starts)
            self.batch_indices += starts[self.batch_indices // width]
            self.padded_sources = shift_left(self.sources, -starts)

    def to(self, device: torch.device) -> PackedLayout:
        """Return the same layout with its indices on `device`."""
        moved = copy.copy(self)
        moved.device = device
        return moved

    def index(self, values: np.ndarray) -> Tensor:
        """Return host values as a tensor on the layout's device, without waiting for the copy."""
        return to_device(torch.from_numpy(np.ascontiguousarray(values)), self.device)

    def regroup(self, groups: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
        """Return the gather indices from the packed row to padded groups of samples, and those of the inverse.

        Each group is padded to its longest sample and flattened, and the groups are concatenated.
        """
        starts, blocks, offset = np.empty(len(self.lengths), dtype=np.int64), [], 0
        for samples in groups:
            longest = int(self.lengths[samples].max())
            blocks.append(self.sources[samples, :longest].ravel())
            starts[samples] = offset + longest * np.arange(len(samples))
            offset += longest * len(samples)
        return np.concatenate(blocks), (starts[:, None] + np.arange(self.width))[self._in_row]

    def padding_mask(self, samples: np.ndarray) -> Tensor | None:
        """Return the boolean attention mask of a group, or None if its samples have equal lengths."""
        lengths = self.lengths[samples]
        return None if lengths.min() == lengths.max() else self.index(np.arange(lengths.max()) < lengths[:, None])


def group_by_length(lengths: np.ndarray, call_cost: int) -> list[np.ndarray]:
    """Group sample indices by length to minimize the padded size, counting `call_cost` extra tokens per group."""
    order = np.argsort(lengths, kind="stable")
    ordered = lengths[order]
    ends = [*(np.flatnonzero(np.diff(ordered)) + 1).tolist(), len(order)]
    best: dict[int, tuple[int, list[int]]] = {0: (0, [])}
    for end in ends[:: -(1 + (len(ends) - 1) // MAX_CUTS)][::-1]:
        best[end] = min(
            (cost + (end - start) * int(ordered[end - 1]) + call_cost, [*cuts, end])
            for start, (cost, cuts) in best.items()
        )
    return np.split(order, best[len(order)][1][:-1])


def right_padded_lengths(mask: np.ndarray) -> np.ndarray | None:
    """Return the number of tokens in each sample, or None unless all samples are nonempty and padded on the right."""
    lengths = (mask != 0).sum(1)
    is_right_padded = np.array_equal(mask, np.arange(mask.shape[1]) < lengths[:, None])
    return lengths if is_right_padded and lengths.all() else None


def shift_left(values: np.ndarray, counts: np.ndarray) -> np.ndarray:
    """Rotate each row of `values` [samples, width] to the left by its count."""
    return np.take_along_axis(values, (np.arange(values.shape[1]) + counts[:, None]) % values.shape[1], 1)


def last_positions(flags: np.ndarray) -> np.ndarray:
    """Return the index of the last true flag in each row, or 0 if there is none."""
    return (flags * np.arange(flags.shape[1])).max(1)


def shared_prefix(tokens: np.ndarray, lengths: np.ndarray) -> int:
    """Return the number of leading tokens that all samples have in common."""
    return int(np.logical_and.accumulate((tokens == tokens[0]).all(0)[: lengths.min()]).sum())
