"""Compare a recipe's predicted memory with the limit per rank, and suggest remedies if it does not fit."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trainingkit.cluster.machine import available_memory
from trainingkit.config.sections import BUDGET
from trainingkit.device import unreserved_bytes

if TYPE_CHECKING:
    import torch

    from trainingkit.config.recipe import Recipe
    from trainingkit.trainer.memory.accounting import Remedy
    from trainingkit.trainer.memory.predict import Prediction

GPU_SHARE = 0.9
"""Usable fraction of free GPU memory. The rest is for library workspaces and fragmentation."""


@dataclass(frozen=True)
class MemoryFit:
    """A memory prediction and the limit that applies to it.

    Args:
        limit: Bytes available to one rank, including the process overhead.
        limited_by: A description of where the limit comes from.
        least: Peak bytes with all blocks checkpointed, or None if that was not predicted.
        remedies: Suggested remedies if the recipe does not fit.
        host_limit: Free host memory per rank, which limits the host tensors of a GPU run.
    """

    prediction: Prediction
    limit: int
    limited_by: str
    least: int | None
    remedies: Sequence[Remedy]
    host_limit: int = 0

    @property
    def fits(self) -> bool:
        """Whether the recipe fits, if necessary with activation checkpointing."""
        return min(self.prediction.total, self.least or self.prediction.total) <= self.limit

    @property
    def host_fits(self) -> bool:
        """Whether the host tensors of a GPU run fit."""
        return self.prediction.host <= self.host_limit


def check_fit(recipe: Recipe, *, ranks: int, device: torch.device, hosts: int = 1) -> MemoryFit:
    """Predict peak memory and compare it with each rank's part of the free memory, or a smaller `memory.budget`.

    Raises:
        ConfigError, DataError, ModelError: In the same cases as `predict`.
    """
    from trainingkit.trainer.memory.accounting import find_remedies
    from trainingkit.trainer.memory.budget import USABLE_FRACTION
    from trainingkit.trainer.memory.predict import predict

    limit, limited_by = _free_memory(ranks // hosts, device)
    if (budget := recipe.memory.budget_bytes) is not None and budget <= limit:
        limit, limited_by = budget, BUDGET
    prediction, least = predict(recipe, ranks=ranks, device=device, hosts=hosts), None
    if prediction.total > limit and limited_by == BUDGET and prediction.blocks:
        least = predict(recipe, ranks=ranks, device=device, hosts=hosts, checkpointed=True).total
    excess = prediction.total - limit
    blocks = 0 if least is not None else prediction.blocks
    remedies = (
        find_remedies(prediction.parts, recipe, ranks=ranks, blocks=blocks, missing=excess, limit=limit)
        if excess > 0
        else []
    )
    return MemoryFit(
        prediction,
        limit,
        limited_by,
        least,
        remedies if least is None or least > USABLE_FRACTION * limit else [],
        available_memory() * hosts // ranks,
    )


def _free_memory(ranks: int, device: torch.device) -> tuple[int, str]:
    """Return the free bytes of each of a host's `ranks`, and a description of that limit."""
    if device.type == "cuda":
        free = unreserved_bytes(device)  # excludes the CUDA context, which a worker needs too
        return int(GPU_SHARE * free), f"{GPU_SHARE:.0%} of the GPU's free memory"
    return (
        available_memory() // ranks,
        f"free memory of this machine, shared by {ranks}" if ranks > 1 else "free memory",
    )
