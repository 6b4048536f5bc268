"""View a collated micro-batch as a sequence of samples, which can be counted, weighted and sliced."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from trainingkit.compat import trainer as private
from trainingkit.device import HostCopy, host_buffer, host_values, is_gpu, keep_host_values, to_device
from trainingkit.integrations.unchanged.batches import MicroBatch
from trainingkit.integrations.unchanged.media import locate_media
from trainingkit.trainer.batch import IGNORED

WHOLE = "whole"
SUM = "sum"
SAMPLES = "samples"
NEXT_LABELS = "labels after the first"
"""The rules for weighting a part. Any other rule is the name of the labels or the mask whose entries it counts."""
PAIRED_TRAINERS = {"DPOTrainer", "RewardTrainer"}
"""Their batches hold all chosen rows, followed by all rejected rows."""
TOKEN_METRICS = ("entropy", "mean_token_accuracy", "logits/", "kl", "clip_ratio/", "cispo_clip_ratio")


class Part(NamedTuple):
    """Some samples of the step's micro-batch `number`, and the rule that weights them."""

    number: int
    indices: Sequence[int]
    rule: str


class Samples:
    """A micro-batch as a sequence of samples. One whose layout is unknown counts as a single sample.

    Attributes:
        counts: Each sample's part of the loss's denominator, by rule.
        costs: Each sample's number of tokens, or 1.
        width: The padded number of tokens per sample, or 1.
    """

    def __init__(self, trainer: Any, batch: MicroBatch) -> None:
        self.batch = batch
        fields = dict(batch.inputs) if isinstance(batch.inputs, Mapping) else {}
        self._sliced = {
            name: each for name, each in fields.items() if isinstance(each, list) or getattr(each, "ndim", 0)
        }
        media = locate_media(trainer.model, self._sliced)
        self._media = media or {}
        for name in self._media:
            del self._sliced[name]
        self._rows_per_sample = 2 if private.trl_names(trainer) & PAIRED_TRAINERS else 1
        lengths = set(map(len, self._sliced.values()))
        self.size = max(lengths, default=0) // self._rows_per_sample
        is_nested = any(isinstance(each, Mapping | tuple) for each in fields.values())
        has_axes_first = getattr(fields.get("position_ids"), "ndim", 0) == 3  # M-RoPE has [axes, rows, tokens].
        is_unknown = is_nested or has_axes_first or media is None
        if is_unknown or not self.size or not lengths <= {self.size, self.size * self._rows_per_sample}:
            self.size = 1
            self._sliced = {}
            self._media = {}
        self._tensors = {name: each for name, each in self._sliced.items() if isinstance(each, Tensor)}
        self._on_host = {
            name: host_values(each) for name, each in self._tensors.items() if _is_read_on_host(name, each)
        }
        self._marks = {name: each != 0 for name, each in self._on_host.items() if name.endswith("mask")}
        labels = self._on_host.get("labels")
        if labels is not None and not labels.is_floating_point():
            self._marks["labels"] = labels != IGNORED
            if labels.dim() == 2:
                self._marks[NEXT_LABELS] = labels[:, 1:] != IGNORED
        self._row_counts = {name: each.reshape(len(each), -1).sum(1) for name, each in self._marks.items()}
        self.counts: dict[str, list[int]] = {SAMPLES: [1] * self.size}
        self.counts |= {name: each.view(-1, self.size).sum(0).tolist() for name, each in self._row_counts.items()}
        masks = ["attention_mask"] if "attention_mask" in self.counts else ["prompt_mask", "completion_mask"]
        masks = [name for name in masks if name in self.counts]
        self.costs = [max(1, sum(self.counts[name][index] for name in masks)) for index in range(self.size)]
        self.width = max(1, sum(self._marks[name].numel() // self.size for name in masks))

    def select(self, indices: Sequence[int]) -> MicroBatch:
        """Return a micro-batch of these samples, with the same padding. The loss may pop or overwrite its fields."""
        if not isinstance(self.batch.inputs, Mapping):
            return self.batch
        inputs: Any = copy.copy(self.batch.inputs)
        for name, values in self._sliced.items():
            rows = self._rows(indices, len(values))
            if isinstance(values, list):
                inputs[name] = [values[row] for row in rows]
            elif isinstance(values, Tensor) and rows == list(range(len(values))):
                inputs[name] = values.clone()
            elif isinstance(values, Tensor):  # Indexing with a list would wait for a GPU.
                index = torch.tensor(rows, dtype=torch.int64, device="cpu")
                inputs[name] = values[to_device(index, values.device)]
            else:
                inputs[name] = values[rows]
            if name in self._on_host and is_gpu(inputs[name].device):
                keep_host_values(inputs[name], self._on_host[name][rows])
        for name, offsets in self._media.items():
            values = inputs.pop(name)
            pieces = [values[offsets[row] : offsets[row + 1]] for row in self._rows(indices, len(offsets) - 1)]
            if any(map(len, pieces)):  # A processor also omits the field for chats without media.
                inputs[name] = torch.cat(pieces)
        return self.batch._replace(inputs=inputs)

    def _rows(self, indices: Sequence[int], row_count: int) -> list[int]:
        return [start + index for start in range(0, row_count, self.size) for index in indices]

    def weight(self, rule: str, part: Sequence[int], whole: Sequence[int] | None = None) -> float:
        """Return the factor with which a part's loss enters that of `whole`, by default the micro-batch."""
        if rule in (WHOLE, SUM) or len(part) == self.size:
            return 1.0
        counts = self.counts[rule]
        return sum(counts[each] for each in part) / max(1, sum(counts[each] for each in whole or range(self.size)))

    def metric_weight(self, name: str, part: Sequence[int]) -> int:
        """Return the number of tokens or samples in a part over which TRL averages a metric."""
        rows = self._row_counts.get("completion_mask", self._row_counts.get(NEXT_LABELS))
        if rows is None or not name.startswith(TOKEN_METRICS):
            return len(part)
        sides = rows.view(-1, self.size)[:, list(part)].sum(1)
        if name.endswith(("chosen", "accuracy")):
            return int(sides[0])
        return int(sides[-1] if name.endswith("rejected") else sides.sum())

    def by_length(self) -> list[int]:
        """Return the samples that can have a gradient, the shortest first."""
        labels = self.counts.get("labels", self.counts[SAMPLES])
        advantages = self._tensors.get("advantages")
        useful = [each for each in range(self.size) if labels[each] and (advantages is None or advantages[each].any())]
        return sorted(useful, key=self.costs.__getitem__)

    def select_short(self, count: int) -> MicroBatch:
        """Return a few short samples of unequal length, for a check."""
        order = self.by_length()
        distinct = {self.costs[each]: each for each in order}
        chosen = list(dict.fromkeys([*distinct.values(), *order, *range(self.size)]))[:count]
        return _trim_padding(self.select(chosen))

    def cost(self, indices: Sequence[int]) -> int:
        """Return the summed `costs` of these samples."""
        return sum(self.costs[index] for index in indices)


def read_samples(trainer: Any, batches: Sequence[MicroBatch]) -> list[Samples]:
    """Return the samples of a step's micro-batches. Their tokens, masks and labels reach the host in one wait."""
    fields = [field for batch in batches if isinstance(batch.inputs, Mapping) for field in batch.inputs.items()]
    tensors = [value for name, value in fields if _is_read_on_host(name, value) and is_gpu(value.device)]
    buffers = [host_buffer(each.shape, each.dtype, each.device) for each in tensors]
    last_copies = {each.device: HostCopy(each, buffer) for each, buffer in zip(tensors, buffers, strict=True)}
    for last_copy in last_copies.values():
        last_copy.wait()
    for tensor, buffer in zip(tensors, buffers, strict=True):
        keep_host_values(tensor, buffer)
    return [Samples(trainer, each) for each in batches]


def _is_read_on_host(name: str, value: Any) -> bool:
    return isinstance(value, Tensor) and (name in ("input_ids", "labels") or name.endswith(("mask", "grid_thw")))


def _trim_padding(batch: MicroBatch) -> MicroBatch:
    """Cut the trailing columns that hold only padding, except one, which shows whether the loss reads padding."""
    mask = batch.inputs.get("attention_mask") if isinstance(batch.inputs, Mapping) else None
    if isinstance(mask, Tensor) and mask.dim() == 2 and mask.any() and "input_ids" in batch.inputs:
        length = int(mask.any(0).nonzero()[-1]) + 2
        inputs: Any = batch.inputs
        for name, values in list(inputs.items()):
            if isinstance(values, Tensor) and values.shape[:2] == mask.shape:
                inputs[name] = values[:, :length].contiguous()
    return batch
