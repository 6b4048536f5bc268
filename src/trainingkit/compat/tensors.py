"""The private parts of PyTorch's tensors, pytrees, dispatcher and autograd."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only

__all__ = ["TorchDispatchMode", "tree_flatten", "tree_leaves", "tree_map_only"]
"""Names that PyTorch documents for extensions, but keeps in private modules."""


def version(tensor: Tensor) -> int:
    """Return the counter that autograd increments on each in-place change, the only way to notice one for free."""
    return tensor._version


def view_base(tensor: object) -> Tensor | None:
    """Return the tensor that `tensor` is a view of, or None."""
    return getattr(tensor, "_base", None)


def storage_key(storage: torch.UntypedStorage) -> int:
    """Return a number that identifies a live storage. Unlike `data_ptr`, it also works for fake and empty tensors."""
    return storage._cdata


def sparse_parts(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and values of a sparse COO tensor. The public accessors require it to be coalesced."""
    return tensor._indices(), tensor._values()
