"""The internals of `torch.distributed.checkpoint` (DCP). Importing this module does not import DCP.

DCP loads in place into the `state_dict` of a live object, and does not tell that object what the checkpoint holds. An
object whose entries depend on the run that saved it has to find that out from the call stack.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import torch
from torch.utils import _pytree

PLANNER = "torch.distributed.checkpoint.default_planner"
STATE_DICT_HELPERS = "torch.distributed.checkpoint.state_dict"


def find_stored_entries(state: dict[str, Any]) -> tuple[str, dict[str, Any]] | None:
    """While DCP plans a load into `state`, return its key prefix and placeholders for the entries stored under it.

    Returns:
        The flattened name of `state`, and the stored entries as a nested dict in which tensors are uninitialized and
        other values are None.
    """
    if PLANNER not in sys.modules:
        return None
    code = sys.modules[PLANNER].DefaultLoadPlanner.set_up_planner.__code__
    arguments = next((frame.f_locals for frame in _callers() if frame.f_code is code), {})
    metadata, prefix = arguments.get("metadata"), _find_path(arguments.get("state_dict"), state)
    if metadata is None or metadata.planner_data is None or prefix is None:
        return None
    from torch.distributed.checkpoint._traverse import set_element

    entries: dict[str, Any] = {}
    for name, stored in metadata.state_dict_metadata.items():
        path = tuple(metadata.planner_data.get(name, ()))
        if path[: len(prefix)] == prefix and len(path) > len(prefix):
            is_tensor = hasattr(stored, "properties")
            value = torch.empty(stored.size, dtype=stored.properties.dtype, device="cpu") if is_tensor else None
            set_element(entries, path[len(prefix) :], value)
    return ".".join(map(str, prefix)), entries


def is_initializing_optimizer() -> bool:
    """Return whether the current `optimizer.step()` is the empty one with which DCP's helpers create its state."""
    return STATE_DICT_HELPERS in sys.modules and any(
        frame.f_code.co_name == "_init_optim_state" for frame in _callers()
    )


def safetensors_dtype(name: str) -> torch.dtype:
    """Return the dtype that a safetensors header calls `name`. Raise KeyError if there is none."""
    from safetensors.torch import _TYPES

    return _TYPES[name]


def register_dict_subclass(kind: type[dict[str, Any]]) -> None:
    """Make PyTorch's tree functions traverse a subclass of dict, which they would otherwise take for a leaf."""
    _pytree.register_pytree_node(
        kind,
        lambda state: (list(state.values()), list(state)),
        lambda values, keys: kind(zip(keys, values, strict=True)),
    )


def _callers() -> Iterator[FrameType]:
    frame = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _find_path(tree: object, target: object) -> tuple[str | int, ...] | None:
    """Return the keys that lead to `target`, spelled as DCP stores them. This never calls `items`."""
    if tree is target:
        return ()
    children: list[tuple[str | int, object]] = []
    if isinstance(tree, Mapping):
        children = [(str(key), tree[key]) for key in tree]
    elif isinstance(tree, list):
        children = list(enumerate(tree))
    for key, child in children:
        if (rest := _find_path(child, target)) is not None:
            return (key, *rest)
    return None
