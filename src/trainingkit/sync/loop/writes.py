"""Detect what user code writes to the weights. Version counters would miss writes through `.data`.

A tensor is summarized by the sums of its rows and a sample of its elements. The sums show a change to a few elements,
and the sample shows how large a change is. Summarizing never waits for a GPU, and comparing waits once.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.sync.parameters import SUPPORTED_DTYPES

SAMPLE_ELEMENTS = 64
"""Number of evenly spaced elements compared per tensor."""
REINITIALIZED_DISTANCE = 0.75
"""Relative to a tensor's norm, zeroing it moves it by 1, and drawing new values by about 1.4."""
MAX_EXACT_ELEMENTS = 2**16
"""A vector of up to this length counts as a column, so that all of its elements are compared."""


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


def summarize(named: Mapping[str, Tensor]) -> Summary:
    """Return the summary of some tensors, on the device of the first."""
    if not named:
        return Summary([], torch.zeros(0), [])
    tensors = [
        tensor.detach() if tensor.dtype in SUPPORTED_DTYPES else tensor.detach().real.float()
        for tensor in named.values()
    ]
    pieces = [*map(_sum_rows, tensors), *map(sample_view, tensors)]
    values = torch.cat([piece.to(tensors[0].device, torch.float32) for piece in pieces])
    return Summary(list(named), values, [piece.numel() for piece in pieces])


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


def sample_view(tensor: Tensor) -> Tensor:
    """Return a view of evenly spaced elements in storage order."""
    if 0 in tensor.stride():  # An expanded tensor has less storage than elements.
        tensor = tensor.contiguous()
    elements = tensor.numel()
    count = min(SAMPLE_ELEMENTS, elements)
    return tensor.detach().as_strided((count,), (max(1, elements // SAMPLE_ELEMENTS),))


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Compare two fp32 tensors bitwise, so that NaN equals NaN."""
    return torch.equal(one.view(torch.int32), other.view(torch.int32))


def _sum_rows(tensor: Tensor) -> Tensor:
    if tensor.dim() > 1:
        return tensor.sum(tuple(range(1, tensor.dim())), dtype=torch.float32)
    if tensor.numel() > MAX_EXACT_ELEMENTS:
        return tensor.sum(dtype=torch.float32).reshape(1)
    return tensor.reshape(-1)
