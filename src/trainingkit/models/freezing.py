"""Select modules and parameters by name, freeze them, and record how the checkpoint stores them."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from trainingkit.core.choices import nearest
from trainingkit.core.errors import ModelError

if TYPE_CHECKING:
    import torch
    from torch import nn

_STORED_DTYPES = "_trainingkit_stored_dtypes"


def mark_stored_dtypes(module: nn.Module, dtypes: dict[str, torch.dtype]) -> None:
    """Record the dtype in which the checkpoint stores each of a module's own matrices. uint8 means 4 bits."""
    vars(module)[_STORED_DTYPES] = dtypes


def stored_dtypes(module: nn.Module) -> dict[str, torch.dtype]:
    """Return the checkpoint's dtype of each of a module's own matrices, as recorded by `mark_stored_dtypes`."""
    return vars(module).get(_STORED_DTYPES, {})


def select_names(names: Sequence[str], patterns: Sequence[str], *, field: str) -> list[str]:
    """Return the dotted names that contain one of the glob patterns as whole components.

    For example, `layers.1` selects `model.layers.1.mlp.weight` but not `model.layers.10.mlp.weight`.

    Raises:
        ModelError: If a pattern selects nothing.
    """
    selected: set[str] = set()
    for pattern in patterns:
        matches = [name for name in names if fnmatchcase(f".{name}.", f"*.{pattern}.*")]
        if not matches:
            parts = list(dict.fromkeys(part for name in names for part in name.split(".") if not part.isdecimal()))
            close = nearest(pattern, parts)
            raise ModelError(
                f"A pattern in `{field}` matches nothing in the model.",
                field=field,
                found=repr(pattern),
                expected="a dotted name or glob pattern made of: " + ", ".join(parts[:30]),
                next_step=f"Did you mean {close!r}?" if close else "Correct the pattern or remove it.",
            )
        selected.update(matches)
    return [name for name in names if name in selected]


def freeze(model: nn.Module, patterns: Sequence[str]) -> None:
    """Freeze the parameters that match `patterns`. A tied parameter is frozen if any of its names matches.

    Raises:
        ModelError: If a pattern matches nothing, or no trainable parameter is left.
    """
    parameters = dict(model.named_parameters(remove_duplicate=False))
    for name in select_names(list(parameters), patterns, field="model.freeze"):
        parameters[name].requires_grad_(False)
    if not any(parameter.requires_grad for parameter in parameters.values()):
        raise ModelError(
            "`model.freeze` freezes every parameter, so there is nothing to train.",
            field="model.freeze",
            found=repr(list(patterns)),
            expected="patterns that leave some parameters trainable",
            next_step="Use narrower patterns.",
        )
