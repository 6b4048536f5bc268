"""Detect a script's writes to its weights. Version counters would miss those through `.data`.

A tensor is summarized by its norm and a sample of its elements. The norm shows a change to a few elements, and the
sample shows a change of signs or of the order. Recording never waits for a GPU, and comparing waits once.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.tensors import stacked_norms
from trainingkit.sync.parameters import SUPPORTED_DTYPES

SAMPLE_ELEMENTS = 64
"""Number of evenly spaced elements compared per tensor."""


class Summary(NamedTuple):
    """The norms of some tensors followed by their samples, as one flat fp32 tensor, and the size of each sample."""

    values: Tensor
    sizes: dict[str, int]

    def split(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Return each tensor's norm and sample, on the host."""
        norms, *samples = self.values.cpu().split([len(self.sizes), *self.sizes.values()])
        return dict(zip(self.sizes, zip(norms, samples, strict=True), strict=True))


def summarize(named: Mapping[str, Tensor]) -> Summary:
    """Return the summary of one or more tensors, on the device of the first."""
    tensors = [
        tensor.detach() if tensor.dtype in SUPPORTED_DTYPES else tensor.detach().real.float()
        for tensor in named.values()
    ]
    by_device = itertools.groupby(tensors, key=lambda tensor: tensor.device)
    norms = [stacked_norms(list(same_device), torch.float32) for _, same_device in by_device]
    samples = [sample_view(tensor) for tensor in tensors]
    values = torch.cat([part.to(tensors[0].device, torch.float32) for part in (*norms, *samples)])
    return Summary(values, dict(zip(named, map(len, samples), strict=True)))


class WriteDetector:
    """Finds the tensors that have changed since they were recorded."""

    def __init__(self) -> None:
        self._recorded: Summary | None = None

    def record(self, named: Mapping[str, Tensor]) -> None:
        """Take the current values as the reference."""
        self._recorded = summarize(named)

    def digest(self) -> str:
        """Return a digest of the recorded values."""
        return combined_digest([] if self._recorded is None else [tensor_digest(self._recorded.values)])

    def find_written(self, named: Mapping[str, Tensor]) -> set[str]:
        """Return the names of the changed tensors. Before the first `record`, there are none."""
        if self._recorded is None:
            return set()
        current = summarize(named)
        has_moved = current.values.device != self._recorded.values.device  # Another device rounds a norm differently.
        if not has_moved and same_bits(current.values, self._recorded.values):
            return set()
        recorded = self._recorded.split()
        written = set(named) - set(recorded)
        for name, (norm, sample) in current.split().items():
            old_norm, old_sample = recorded.get(name, (norm, sample))
            if not same_bits(sample, old_sample) or not (has_moved or same_bits(norm, old_norm)):
                written.add(name)
        return written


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
