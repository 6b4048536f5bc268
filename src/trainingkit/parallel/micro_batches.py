"""Divide a pipeline's batch into micro-batches. Every stage computes the same split without communication.

Token sequences are divided by length, and each micro-batch has its own shape, so no padding is computed or sent. With p
stages, the pipeline is partly idle for about p - 1 times the duration of its first and last micro-batch. These two get
half as many tokens as the others. For T tokens and a cost of c tokens per pass, m micro-batches then take
(T + m c) (1 + (p - 1) / 2m). Transfers and unequal samples add to the idle time, so m is twice the minimizer of this.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from trainingkit.device import host_values, keep_host_values, to_device
from trainingkit.device.streams import known_host_values
from trainingkit.models.masking import IGNORED
from trainingkit.models.packing import is_token_batch, padding_remover
from trainingkit.models.packing.layout import last_positions
from trainingkit.models.speedups import SORTING, TALLY

PASS_COST = 128
"""The cost of another micro-batch, in tokens. It is the same for all devices, because the stages must agree."""
MAX_ROW_TOKENS = 512
"""A micro-batch has at most this many tokens, or as many as the batch's longest sample."""
MAX_PADDING = 1.1
"""Without packing, samples share a micro-batch only if their lengths are within this factor."""
FILLER_TOKENS = 8

Batch = Mapping[str, Any]


@dataclass(frozen=True)
class MicroBatches:
    """The micro-batches for one call of a pipeline schedule.

    Args:
        parts: The micro-batches. Those after the first `real` only fill the schedule, and have no weight.
        scheduled: The batch that PyTorch's schedule splits equally. With `shapes`, it only serves shape inference.
        shapes: The (rows, tokens) of each part's hidden states, if they vary.
    """

    parts: list[Batch]
    real: int
    scheduled: Batch
    shapes: list[tuple[int, int]] | None = None

    @classmethod
    def equal(cls, batch: Batch, count: int, real: int | None = None) -> MicroBatches:
        """Split a batch as PyTorch's schedules do."""
        split = {name: value.tensor_split(count) for name, value in batch.items() if torch.is_tensor(value)}
        return cls(
            [{name: each[index] for name, each in split.items()} for index in range(count)], real or count, batch
        )

    def count_tokens(self) -> tuple[int, int]:
        """Return the tokens that the blocks compute, and those of the samples without padding."""
        if "input_ids" not in self.scheduled:
            return 0, 0
        shapes = self.shapes or [each["input_ids"].shape for each in self.parts]
        real = (
            int(host_values(each["attention_mask"]).count_nonzero())
            if "attention_mask" in each
            else each["input_ids"].numel()
            for each in self.parts[: self.real]
        )
        return sum(map(math.prod, shapes)), sum(real)


@dataclass(frozen=True)
class BatchDivider:
    """Divides batches of any size.

    Args:
        ranks: The number of ranks in a pipeline.
        fewest: The least number of micro-batches, if there are that many samples.
        max_samples: The most samples in a micro-batch of a batch that is divided equally.
        by_length: Whether the samples vary in length, and the model's hidden states are [rows, tokens, ...].
    """

    ranks: int
    fewest: int
    max_samples: int
    by_length: bool

    def equal_size(self, samples: int) -> int:
        """Return the samples in each micro-batch of a batch that is divided equally."""
        most = max(1, min(self.max_samples, samples // self.fewest))
        return next(each for each in range(most, 0, -1) if samples % each == 0)

    def divide(self, batch: Batch, model: nn.Module, schedulable: Callable[[int], int]) -> MicroBatches:
        """Return the micro-batches of `batch`.

        Args:
            model: A stage's model, which may pack its samples.
            schedulable: Rounds a number of micro-batches up to one that the schedule can run.
        """
        if not (self.by_length and is_token_batch(batch)):
            samples = count_rows(batch)
            size = self.equal_size(samples)
            count = schedulable(samples // size)
            return MicroBatches.equal(_repeat(batch, count * size), count, samples // size)
        lengths, remover = _lengths(batch), padding_remover(model)
        count = micro_batch_count(int(lengths.sum()), len(lengths), self.ranks, self.fewest)
        groups = pack_rows(lengths, count) if remover else group_similar_lengths(lengths, count)
        if TALLY.is_counting and not remover:
            TALLY.hit(SORTING)
        filler = _select(batch, [int(lengths.argmax())], FILLER_TOKENS)
        parts = [_select(batch, group, lengths[group].max()) for group in groups]
        parts += [filler] * (schedulable(len(groups)) - len(groups))
        layouts = [remover and remover.layouts_of(each, training=model.training).get(False) for each in parts]
        shapes = [
            (1, len(layout.batch_indices)) if layout else each["input_ids"].shape
            for each, layout in zip(parts, layouts, strict=True)
        ]
        return MicroBatches(parts, len(groups), _repeat(filler, len(parts)), shapes)


def count_rows(batch: Batch) -> int:
    """Return the number of samples in a batch."""
    return len(next(filter(torch.is_tensor, batch.values())))


def micro_batch_count(tokens: float, samples: int, ranks: int, fewest: int) -> int:
    """Return the number of micro-batches that balances a pipeline's idle time against the cost of more passes."""
    return min(samples, max(fewest, round(math.sqrt(2 * (ranks - 1) * tokens / PASS_COST))))


def pack_rows(lengths: np.ndarray, count: int) -> list[list[int]]:
    """Pack sample indices into at least `count` rows, with the shortest rows first and last."""
    order, limit = np.argsort(-lengths, kind="stable").tolist(), max(MAX_ROW_TOKENS, lengths.max())
    count = max(count, math.ceil(lengths.sum() / limit))
    ends = [order.pop(), order.pop()] if count > 2 else []
    rows = [[sample] for sample in (*ends, *order[: count - len(ends)])]
    tokens = [int(lengths[row[0]]) for row in rows]
    typical = float(lengths.mean())

    def load(row: int) -> tuple[float, int]:
        return 2 * tokens[row] + typical if row < len(ends) else tokens[row], row

    loads = sorted(map(load, range(count)))
    for sample in order[count - len(ends) :]:
        if tokens[loads[0][1]] + lengths[sample] <= limit:
            _, row = heapq.heappop(loads)
        else:
            row = len(rows)
            rows.append([])
            tokens.append(0)
        rows[row].append(sample)
        tokens[row] += int(lengths[sample])
        heapq.heappush(loads, load(row))
    return _longest_in_middle(rows, lengths)


def group_similar_lengths(lengths: np.ndarray, count: int) -> list[list[int]]:
    """Assign the indices of samples to about `count` or more groups that need little padding."""
    limit = min(lengths.sum() / count, max(MAX_ROW_TOKENS, lengths.max()))
    first, *rest = np.argsort(-lengths, kind="stable").tolist()
    groups = [[first]]
    for sample in rest:
        width = lengths[groups[-1][0]]
        if width > MAX_PADDING * lengths[sample] or width * (len(groups[-1]) + 1) > limit:
            groups.append([])
        groups[-1].append(sample)
    return _longest_in_middle(groups, lengths)


def _longest_in_middle(groups: list[list[int]], lengths: np.ndarray) -> list[list[int]]:
    ordered = sorted(groups, key=lambda group: lengths[group].sum())
    return ordered[::2] + ordered[1::2][::-1]


def _lengths(batch: Batch) -> np.ndarray:
    """Return each sample's length up to its last token or label."""
    used = np.ones(batch["input_ids"].shape, dtype=bool)
    if "attention_mask" in batch:
        used = host_values(batch["attention_mask"]).numpy() != 0
    if batch["labels"].shape == used.shape:
        used |= host_values(batch["labels"]).numpy() != IGNORED
    return last_positions(used) + 1


def _select(batch: Batch, samples: list[int], width: int) -> Batch:
    """Return the first `width` tokens of some samples, without waiting for a GPU."""
    part = {}
    for name, value in batch.items():
        on_host = host_values(value)
        on_host = on_host[samples, :width] if value.shape == batch["input_ids"].shape else on_host[samples]
        part[name] = to_device(on_host, value.device)
        keep_host_values(part[name], on_host)
    return part


def _repeat(batch: Batch, samples: int) -> Batch:
    """Repeat a batch's samples until there are this many, and keep the host's copy of their values."""
    repeated = dict(batch)
    for name, value in batch.items():
        if not torch.is_tensor(value) or len(value) >= samples:
            continue
        repeated[name] = _repeat_rows(value, samples)
        if not value.is_cpu and (on_host := known_host_values(value)) is not None:
            keep_host_values(repeated[name], _repeat_rows(on_host, samples))
    return repeated


def _repeat_rows(tensor: torch.Tensor, rows: int) -> torch.Tensor:
    # The result must not be a view, because a micro-batch finds the host's copy through its base tensor.
    return tensor.index_select(0, torch.arange(rows, device=tensor.device) % len(tensor))
