"""Files of `torch.save(model)` name these hooks of a mixture of experts by this path. New models use `experts`."""

from __future__ import annotations

from typing import Any

from trainingkit.models.experts.balancing_loss import loss_coefficient
from trainingkit.models.experts.balancing_loss import omit_in_inference as _omit_in_generation

__all__ = ["_omit_in_generation", "_subtract_in_evaluation"]


def _subtract_in_evaluation(model: Any, _args: Any, output: Any) -> None:
    """Leave only the cross-entropy."""
    if not model.training and all(getattr(output, name, None) is not None for name in ("loss", "aux_loss")):
        output.loss = output.loss - loss_coefficient(model) * output.aux_loss
