"""Detect what user code writes to the weights. Version counters would miss writes through `.data`.

A tensor is summarized by the sums of its rows and a sample of its elements. The sums show a change to a few elements,
and the sample shows how large a change is. Summarizing never waits for a GPU, and comparing waits once.

Small tensors with rows of the same shape are concatenated, and summarized as one. The number of operators therefore
depends on the shapes and the size of a model, and not on its number of tensors. A sum is rounded in the same way only
within the same batch, so a part of the model must be compared through `Summarizer.summarize_part`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.device import to_device
from trainingkit.sync.batches import full_batch_elements, split_into_batches
from trainingkit.sync.parameters import SUPPORTED_DTYPES

SAMPLE_ELEMENTS = 64
"""Number of evenly spaced elements compared per tensor."""
REINITIALIZED_DISTANCE = 0.75
"""Relative to a tensor's norm, zeroing it moves it by 1, and drawing new values by about 1.4."""
MAX_EXACT_ELEMENTS = 2**16
"""A vector of up to this length counts as a column, so that all of its elements are compared."""
_FORM = attrgetter("shape", "dtype", "device")


class TensorSummary(NamedTuple):
    """The sums of a tensor's rows and a sample of its elements, both flat."""

    sums: Tensor
    sample: Tensor

    def equals(self, other: TensorSummary, *, has_moved: bool) -> bool:
        """Compare bitwise. After a move to another device, which rounds sums differently, use only the sample."""
        return same_bits(self.sample, other.sample) and (has_moved or same_bits(self.sums, other.sums))


class Summary(NamedTuple):
    """The summaries of some tensors.

    Attributes:
        values: The sums of all tensors followed by their samples, in fp32.
        sizes: The lengths of those pieces.
    """

    names: list[str]
    values: Tensor
    sizes: list[int]

    @property
    def sample_sizes(self) -> list[int]:
        """The length of each tensor's sample."""
        return self.sizes[len(self.names) :]

    @property
    def samples(self) -> Tensor:
        """The samples of all tensors."""
        return self.values[len(self.values) - sum(self.sample_sizes) :]

    def split(self) -> dict[str, TensorSummary]:
        """Return each tensor's summary, on the host."""
        pieces = self.values.cpu().split(self.sizes)
        count = len(self.names)
        return {name: TensorSummary(pieces[index], pieces[count + index]) for index, name in enumerate(self.names)}

    def digest(self) -> str:
        """Return a digest that ranks can compare."""
        return combined_digest([tensor_digest(self.values)])

    def find_changed(self, earlier: Summary) -> set[str]:
        """Return the names of the tensors that are new or different since `earlier`."""
        has_moved = self.values.device != earlier.values.device
        if not has_moved and same_bits(self.values, earlier.values):
            return set()
        recorded = earlier.split()
        changed = set(self.names) - set(recorded)
        for name, current in self.split().items():
            if not current.equals(recorded.get(name, current), has_moved=has_moved):
                changed.add(name)
        return changed


class _Batch:
    """Tensors that are summarized as one. They have the same dtype and device, and differ only in their length."""

    def __init__(self, named: Mapping[str, Tensor]) -> None:
        self.names = list(named)
        self.sum_sizes = [_count_sums(tensor) for tensor in named.values()]
        self.sample_sizes = []
        positions = []
        start = 0
        for tensor in named.values():
            elements = tensor.numel()
            count = min(SAMPLE_ELEMENTS, elements)
            self.sample_sizes.append(count)
            positions.append(start + max(1, elements // SAMPLE_ELEMENTS) * np.arange(count))
            start += elements
        first = named[self.names[0]]
        self._positions = to_device(torch.from_numpy(np.concatenate(positions)), first.device)
        self._is_long_vector = _is_long_vector(first)
        self._forms = list(map(_FORM, named.values()))

    def fits(self, named: Mapping[str, Tensor]) -> bool:
        """Return whether this batch's tensors still exist, with the same shapes, dtypes and devices."""
        return self._forms == [_FORM(named[name]) for name in self.names if name in named]

    def select(self, values: Tensor, name: str) -> TensorSummary:
        """Return one tensor's part of the values of a `Summary` of only this batch."""
        index = self.names.index(name)
        sums_start = sum(self.sum_sizes[:index])
        sample_start = sum(self.sum_sizes) + sum(self.sample_sizes[:index])
        sums = values.narrow(0, sums_start, self.sum_sizes[index])
        return TensorSummary(sums, values.narrow(0, sample_start, self.sample_sizes[index]))

    def summarize(self, named: Mapping[str, Tensor], device: torch.device) -> TensorSummary:
        """Return the concatenated sums and samples of this batch's tensors, in fp32 on `device`."""
        joined = _join([named[name] for name in self.names])
        if joined.dtype not in SUPPORTED_DTYPES:
            joined = joined.real.float()
        if joined.dim() > 1:
            sums = joined.sum(tuple(range(1, joined.dim())), dtype=torch.float32)
        elif self._is_long_vector:
            sums = joined.sum(0, keepdim=True, dtype=torch.float32)
        else:
            sums = joined
        sample = joined.take(self._positions)
        return TensorSummary(sums.to(device, torch.float32), sample.to(device, torch.float32))


class Summarizer:
    """Summarizes the same tensors again and again. It plans their batches anew only if their forms have changed."""

    def __init__(self) -> None:
        self._planned_for: list[tuple[str, Any]] = []
        self._batches: list[_Batch] = []
        self._batch_of: dict[str, _Batch] = {}
        self._names: list[str] = []
        self._sizes: list[int] = []

    def summarize(self, named: Mapping[str, Tensor]) -> Summary:
        """Return the summary of some tensors, on the device of the first."""
        self._plan(named)
        return Summary(self._names, _compute_values(self._batches, named), self._sizes)

    def summarize_part(self, named: Mapping[str, Tensor], name: str) -> TensorSummary:
        """Return one tensor's part of `summarize` on the host. It reads only the tensors of one batch."""
        batch = self._batch_of.get(name)
        if batch is None or not batch.fits(named):
            batch = _Batch({name: named[name]})
        return batch.select(_compute_values([batch], named).cpu(), name)

    def _plan(self, named: Mapping[str, Tensor]) -> None:
        named_forms = list(zip(named, map(_FORM, named.values()), strict=True))
        if named_forms == self._planned_for:
            return
        self._planned_for = named_forms
        self._batches = [_Batch({name: named[name] for name in names}) for names in _assign_batches(named)]
        self._batch_of = {name: batch for batch in self._batches for name in batch.names}
        self._names = list(self._batch_of)
        sum_sizes = [size for batch in self._batches for size in batch.sum_sizes]
        sample_sizes = [size for batch in self._batches for size in batch.sample_sizes]
        self._sizes = sum_sizes + sample_sizes


def summarize(named: Mapping[str, Tensor]) -> Summary:
    """Return the summary of some tensors that are summarized only once."""
    return Summarizer().summarize(named)


def _assign_batches(named: Mapping[str, Tensor]) -> list[list[str]]:
    """Return the names of each batch. Their overall order is the same on all kinds of devices."""
    groups: dict[object, dict[str, Tensor]] = {}
    for name, tensor in named.items():
        # A buffer that a script adds, such as a mask, must not change how the sums of the parameters are rounded.
        kind = isinstance(tensor, nn.Parameter), tensor.dim(), tensor.shape[1:], tensor.dtype, tensor.device
        groups.setdefault(name if _is_long_vector(tensor) else kind, {})[name] = tensor
    batches = []
    for group in groups.values():
        tensors = list(group.values())
        batches += [list(group)[span] for span in split_into_batches(tensors, full_batch_elements(tensors[0]))]
    return batches


@torch.no_grad()
def _compute_values(batches: Sequence[_Batch], named: Mapping[str, Tensor]) -> Tensor:
    if not batches:
        return torch.zeros(0)
    device = named[batches[0].names[0]].device
    parts = [batch.summarize(named, device) for batch in batches]
    return torch.cat([*(part.sums for part in parts), *(part.sample for part in parts)])


def _join(tensors: list[Tensor]) -> Tensor:
    """Concatenate tensors along their first dimension. A single one is not copied, because it may be large."""
    if not tensors[0].dim():
        return torch.stack(tensors)
    return tensors[0].detach() if len(tensors) == 1 else torch.cat(tensors)


def _is_long_vector(tensor: Tensor) -> bool:
    return tensor.dim() == 1 and len(tensor) > MAX_EXACT_ELEMENTS


def _count_sums(tensor: Tensor) -> int:
    return 1 if not tensor.dim() or _is_long_vector(tensor) else len(tensor)


class StepSizes:
    """Remembers how far the optimizer has moved each tensor of a summary in its largest step."""

    def __init__(self, like: Summary) -> None:
        self._layout = like.names, like.sizes
        owners = torch.repeat_interleave(torch.tensor(like.sample_sizes, dtype=torch.int64))
        self._owners = owners.to(like.values.device)
        self._largest = like.values.new_zeros(len(like.names))
        self._latest = self._largest

    def fits(self, summary: Summary) -> bool:
        """Return whether a summary describes the same tensors, on the same device."""
        return self._layout == (summary.names, summary.sizes) and summary.values.device == self._largest.device

    def add_step(self, before: Summary, after: Summary) -> None:
        """Record an optimizer step, without waiting for a GPU."""
        self._latest = self._measure(before, after).nan_to_num(0.0, 0.0, 0.0)
        self._largest = torch.maximum(self._largest, self._latest)

    def find_stepped(self) -> set[str]:
        """Return the names of the tensors that the latest step has moved."""
        names, _ = self._layout
        return {name for name, distance in zip(names, self._latest.tolist(), strict=True) if distance}

    def find_moved(self, before: Summary, after: Summary, steps: float) -> set[str]:
        """Return the names of the tensors that have moved by more than `steps` times their largest step."""
        distances = self._measure(before, after).nan_to_num(math.inf)  # The script may have replaced NaN.
        flags = (distances > steps * self._largest).tolist()
        return {name for name, has_moved in zip(after.names, flags, strict=True) if has_moved}

    def _measure(self, before: Summary, after: Summary) -> Tensor:
        return torch.zeros_like(self._largest).index_add_(0, self._owners, (after.samples - before.samples).abs())


def find_reinitialized(before: Summary, after: Summary) -> set[str]:
    """Return the names of the tensors that have changed by about their own size. The layouts must be equal."""
    names = set()
    for (name, old), new in zip(before.split().items(), after.split().values(), strict=True):
        if old.sample.dist(new.sample) > REINITIALIZED_DISTANCE * old.sample.norm():
            names.add(name)
    return names


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Compare two fp32 tensors bitwise, so that NaN equals NaN."""
    return torch.equal(one.view(torch.int32), other.view(torch.int32))
