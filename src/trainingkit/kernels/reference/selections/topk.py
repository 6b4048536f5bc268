"""The `topk` selection keeps each row's largest magnitudes. Ties go to the lowest index, and NaN ranks like Inf.

Deep Gradient Compression (Lin et al., ICLR 2018, arXiv:1712.01887) selects from the whole tensor. Here every row
(chunk) keeps the same number of values, so that sizes are known in advance and any chunk can be addressed directly.
"""

from __future__ import annotations

import torch
from torch import Tensor

from trainingkit.kernels.reference.selections import SELECTIONS


@SELECTIONS.register("topk")
def select_topk(y: Tensor, keep: int) -> Tensor:
    """Return the selected indices in ascending order, as [rows, keep] int64. A stable sort breaks ties."""
    magnitude = torch.where(y.isfinite(), y.abs(), torch.inf)
    order = magnitude.argsort(dim=1, descending=True, stable=True)
    return order[:, :keep].sort(dim=1).values
