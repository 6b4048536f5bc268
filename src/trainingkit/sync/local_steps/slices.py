"""Slices of parameters, which let all fragments of `stream(H)` have the same size.

A slice's key is its parameter's name, followed by a range of row-major elements if it is not the whole parameter:
"lm_head.weight[0:4096]". Buckets and recorded messages use these keys. A saved state holds whole parameters instead, so
that it can be loaded with other fragments.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import NamedTuple

import torch
from torch import Tensor, nn

from trainingkit.compat.tensors import add_all, copy_by_dtype, split_like

WHOLE = slice(0, None)
_KEY = re.compile(r"(.+)\[(\d+):(\d+)\]")
_DTYPE_AND_DEVICE = attrgetter("dtype", "device")


class WeightSlice(NamedTuple):
    """The row-major elements `span` of the parameter `name`. If that is not contiguous, they are whole rows."""

    name: str
    parameter: nn.Parameter
    span: slice

    @property
    def values(self) -> Tensor:
        """A view of the elements. It is not stored, because the parameter may get another storage."""
        whole = self.parameter.detach()
        if self.span == WHOLE:
            return whole
        if whole.is_contiguous():
            return whole.view(-1)[self.span]
        row_elements = whole[0].numel()
        return whole[self.span.start // row_elements : self.span.stop // row_elements]


class Window(NamedTuple):
    """A range of some concatenated tensors, with each tensor or the view of its elements in that range.

    Its methods take a flat tensor of its length. They dispatch the same few operators for any number of tensors.
    """

    span: slice
    tensors: list[Tensor]

    @property
    def elements(self) -> int:
        """The length of the range."""
        return self.span.stop - self.span.start

    @torch.no_grad()
    def gather(self, flat: Tensor) -> None:
        """Copy the tensors into `flat`."""
        copy_by_dtype(self.tensors, split_like(flat, self.tensors))

    @torch.no_grad()
    def scatter(self, flat: Tensor) -> None:
        """Overwrite the tensors from `flat`."""
        copy_by_dtype(split_like(flat, self.tensors), self.tensors)

    @torch.no_grad()
    def add(self, flat: Tensor) -> None:
        """Add `flat` to the tensors, and round each sum once."""
        if set(map(_DTYPE_AND_DEVICE, self.tensors)) == {(flat.dtype, flat.device)}:
            add_all(split_like(flat, self.tensors), self.tensors)
            return
        # A foreach kernel can convert while it copies, but not while it adds.
        sums = torch.empty_like(flat)
        views = split_like(sums, self.tensors)
        copy_by_dtype(self.tensors, views)
        sums.add_(flat)
        copy_by_dtype(views, self.tensors)


def split_into_windows(tensors: Iterable[Tensor], limit: float) -> Iterator[Window]:
    """Divide concatenated tensors into windows of at most `limit` elements, or one row if a tensor is strided."""
    members: list[Tensor] = []
    start = 0
    stop = 0
    for tensor in filter(Tensor.numel, tensors):
        for part in _cut(tensor, limit):
            if members and stop - start + part.numel() > limit:
                yield Window(slice(start, stop), members)
                members = []
                start = stop
            members.append(part)
            stop += part.numel()
    yield Window(slice(start, stop), members)


def _cut(tensor: Tensor, limit: float) -> tuple[Tensor, ...]:
    if tensor.numel() <= limit:
        return (tensor,)
    if tensor.is_contiguous():
        return tensor.detach().view(-1).split(int(limit))
    return tensor.detach().split(max(1, int(limit) // (tensor.numel() // len(tensor))))


def parse_key(key: str) -> tuple[str, slice]:
    """Return the parameter's name and the range of its elements.

    >>> parse_key("head.weight[8:24]")
    ('head.weight', slice(8, 24, None))
    """
    match = _KEY.fullmatch(key)
    if match is None:
        return key, WHOLE
    return match[1], slice(int(match[2]), int(match[3]))


def find_slice(parameters: Mapping[str, nn.Parameter], key: str) -> WeightSlice:
    """Return the slice with this key."""
    name, span = parse_key(key)
    return WeightSlice(name, parameters[name], span)


def select(tensors: Mapping[str, Tensor], key: str) -> Tensor:
    """Return a view of a slice, given flat tensors by parameter name."""
    name, span = parse_key(key)
    return tensors[name] if span == WHOLE else tensors[name][span]


def join_slices(by_key: Mapping[str, Tensor], new_whole: Callable[[str], Tensor]) -> dict[str, Tensor]:
    """Return flat tensors by parameter name. Only parameters that were cut are copied.

    Args:
        new_whole: Returns a new flat tensor for a parameter's name, into which its slices are written.
    """
    by_name: dict[str, Tensor] = {}
    for key, values in by_key.items():
        name, span = parse_key(key)
        if span == WHOLE:
            by_name[name] = values
            continue
        if name not in by_name:
            by_name[name] = new_whole(name)
        by_name[name][span].copy_(values)
    return by_name


def split_evenly(parameters: Mapping[str, nn.Parameter], fragments: int) -> list[list[str]]:
    """Cut the concatenated parameters into runs of equal length, and return the keys of each run."""
    total = sum(parameter.numel() for parameter in parameters.values())
    keys: list[list[str]] = [[] for _ in range(fragments)]
    offset = 0
    for name, parameter in parameters.items():
        size = parameter.numel()
        unit = 1 if parameter.is_contiguous() else size // len(parameter)
        if not size:
            keys[0].append(name)
        start = 0
        for fragment in range(fragments):
            boundary = (fragment + 1) * total // fragments - offset
            stop = min(size, boundary // unit * unit)
            if stop > start:
                keys[fragment].append(name if stop - start == size else f"{name}[{start}:{stop}]")
                start = stop
        offset += size
    return keys
