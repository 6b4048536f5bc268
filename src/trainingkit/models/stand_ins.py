"""Link a proxy tensor that an optimizer updates, such as a local shard or an fp32 copy, to its model parameter."""

from __future__ import annotations

from typing import TypeVar

from torch import Tensor

TensorT = TypeVar("TensorT", bound=Tensor)
TIED = "tied_across_stages"
STANDS_FOR = "stands_for"
"""The attribute of a proxy tensor that refers to the model parameter."""


def stand_in(tensor: TensorT, parameter: Tensor) -> TensorT:
    """Mark `tensor` as a proxy for `parameter` and return it. A proxy of a proxy refers to the original parameter."""
    setattr(tensor, STANDS_FOR, parameter_of(parameter))
    return tensor


def parameter_of(tensor: Tensor) -> Tensor:
    """Return the model parameter behind a proxy tensor, or the tensor itself if it is not a proxy."""
    return getattr(tensor, STANDS_FOR, tensor)


def mark_tied(tensor: Tensor) -> None:
    """Record that another pipeline stage holds the same parameter, so that both must be updated identically."""
    setattr(tensor, TIED, True)


def is_tied(tensor: Tensor) -> bool:
    """Return whether `mark_tied` was called on the tensor."""
    return TIED in tensor.__dict__
