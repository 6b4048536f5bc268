"""Let a transformers classifier train on class probabilities, which mixup and label smoothing produce.

The model's own loss would take float labels for a multi-label problem, and would record that in its configuration.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from trainingkit.models.forward_wrappers import Forward, Slot, wrap_forward


def accept_soft_labels(model: nn.Module) -> None:
    """Make `model` return the cross-entropy for `labels` of [batch, classes] probabilities, as well as for indices."""
    wrap_forward(model, Slot.SOFT_LABELS, _forward_with_soft_labels)


def _forward_with_soft_labels(forward: Forward, /, *args: Any, labels: Tensor | None = None, **kwargs: Any) -> Any:
    if labels is None or not labels.is_floating_point():
        return forward(*args, labels=labels, **kwargs)
    output = forward(*args, **kwargs)
    return replace(output, loss=cross_entropy(output.logits.float(), labels.float()))
