"""Decide which tensors a pretrained checkpoint may lack, and report those that are initialized randomly."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_names

NEW_TENSORS = "trainingkit_new_tensors"
"""The model attribute that names the tensors which its pretrained checkpoint did not provide."""
CLASSIFIER_HEADS = ("classifier", "score")
"""The heads of classes that do not name their backbone, such as `CLIPForImageClassification`."""

_HAS_SNAPSHOT = ContextVar("has_snapshot", default=False)


@contextlib.contextmanager
def restoring_snapshot() -> Iterator[None]:
    """Build a model whose randomly initialized tensors a snapshot will replace, without checking or reporting them."""
    token = _HAS_SNAPSHOT.set(True)
    try:
        yield
    finally:
        _HAS_SNAPSHOT.reset(token)


def head_names(model: Any) -> list[str]:
    """Return the top-level modules with parameters outside the model's backbone."""
    backbone = model.base_model
    if backbone is model:
        return []
    return [name for name, child in model.named_children() if child is not backbone and list(child.parameters())]


def report_new_tensors(
    model: Any, path: Path, info: DataInfo, *, missing: Sequence[str], resized: Sequence[str], unused: Sequence[str]
) -> None:
    """Log the tensors in which the model differs from its checkpoint.

    Args:
        missing: The model's tensors that the checkpoint lacks. transformers does not count tied ones.
        resized: The tensors of a head that was trained for another number of classes.
        unused: The checkpoint's tensors that the model lacks.

    Raises:
        ModelError: If a missing tensor does not belong to a new head.
    """
    if _HAS_SNAPSHOT.get():
        return
    if lost := _lost_tensors(model, info, missing):
        others = f"; it has others that the model lacks: {format_names(unused, 3)}" if unused else ""
        raise ModelError(
            f"The checkpoint lacks {len(lost)} of the model's tensors, which would be random.",
            field="model.path",
            found=f"{path}, without {format_names(lost, 3)}{others}",
            expected=f"every tensor of {type(model).__name__}, except those of a head that is new",
            next_step="Fetch config.json and the weights again, from one place. If the checkpoint has no such head, "
            'name the class that saved it under "architectures" in config.json.',
        )
    for problem, names in (
        ("are not in the checkpoint and are randomly initialized", missing),
        (f"do not match the data's {info.classes} classes and are randomly initialized", resized),
        ("are not used", unused),
    ):
        if names:
            LOG.warning("%s: %d tensors %s: %s", path, len(names), problem, ", ".join(names[:5]))


def _lost_tensors(model: Any, info: DataInfo, missing: Sequence[str]) -> list[str]:
    """Return the missing tensors that pretraining must have learned."""
    # Integer buffers, such as BatchNorm's counter, are neither learned nor random.
    integers = {name for name, buffer in model.named_buffers() if not buffer.is_floating_point()}
    learned = [name for name in missing if name not in integers]

    saved_by = model.config.architectures
    has_new_head = type(model).__name__ not in saved_by if saved_by else info.classes is not None
    if not has_new_head:
        return learned
    heads = {*head_names(model), *CLASSIFIER_HEADS}
    # A pooler lies inside the backbone, but only classifiers have one.
    return [name for name in learned if name.partition(".")[0] not in heads and "pooler" not in name.split(".")]
