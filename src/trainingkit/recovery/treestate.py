"""Split a nested state into named tensors and JSON values, and rejoin them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from trainingkit.core.errors import CheckpointError

PLACE = "$tensor"
"""Key of the placeholder that replaces a tensor."""


def detach_tensors(state: Any, prefix: str) -> tuple[dict[str, Tensor], Any]:
    """Return a state's tensors, named `prefix/key/...`, and the state with placeholders for them.

    Args:
        state: Nested dicts, lists and tuples of plain values and tensors. Keys must be strings other than `PLACE`.

    Raises:
        CheckpointError: If two tensors would get the same name, because a key contains a slash or is not a string.
    """
    tensors: dict[str, Tensor] = {}
    return tensors, _detach(state, prefix, tensors)


def _detach(value: Any, name: str, tensors: dict[str, Tensor]) -> Any:
    """Move tensors into `tensors`. A recursive closure would keep them alive until the next garbage collection."""
    if isinstance(value, Tensor):
        if name in tensors:
            raise CheckpointError(
                "Two tensors of a state have the same name.",
                field=name,
                found="keys that are identical when joined by '/'",
                expected="another path for each tensor",
                next_step="Rename a key.",
            )
        tensors[name] = value
        return {PLACE: name}
    if isinstance(value, Mapping):
        return {key: _detach(item, f"{name}/{key}", tensors) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)([_detach(item, f"{name}/{index}", tensors) for index, item in enumerate(value)])
    return value


def attach_tensors(plain: Any, tensors: Mapping[str, Tensor]) -> Any:
    """Replace the placeholders from `detach_tensors` with their tensors."""
    if isinstance(plain, Mapping):
        if set(plain) == {PLACE}:
            return tensors[plain[PLACE]]
        return {key: attach_tensors(item, tensors) for key, item in plain.items()}
    if isinstance(plain, (list, tuple)):
        return type(plain)([attach_tensors(item, tensors) for item in plain])
    return plain
