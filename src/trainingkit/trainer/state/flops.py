"""Count the model FLOPs of a rank's batches, without waiting for the GPU."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn

from trainingkit.device.streams import known_host_values
from trainingkit.models.parameters import describe_model
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.planner.models.training_flops import TrainingFlops, count_training_flops

TEXT_INPUTS = frozenset(("input_ids", "attention_mask", "position_ids", "token_type_ids", "labels"))
IMAGE_INPUTS = frozenset(("pixel_values", "labels"))
"""A batch with other inputs may take further passes, such as through a reference model or a vision encoder."""
RECOUNT_EVERY = 100
"""The number of batches after which the model is inspected again, because a script may unfreeze layers."""


class FlopCounter:
    """Counts one forward and one backward pass per batch. Padding does not count.

    Args:
        model: The whole model, if its trained weights can change.
        replica_ranks: The number of ranks that share the work on each batch.
    """

    def __init__(self, costs: TrainingFlops, model: nn.Module | None, replica_ranks: int = 1) -> None:
        self._costs = costs
        self._model = model
        self._replica_ranks = replica_ranks
        self._batches = 0

    @staticmethod
    def build(model: nn.Module, parallel: ParallelModel | None) -> FlopCounter | None:
        """Return a counter, or None if the planner does not know the model."""
        if parallel is not None:
            costs = parallel.summary.get("flops")
            degrees = parallel.mesh.degrees
            return FlopCounter(TrainingFlops(**costs), None, degrees.ranks // degrees.data_ranks) if costs else None
        costs = _inspect(model)
        return FlopCounter(costs, model) if costs else None

    def count(self, batch: Any) -> float:
        """Return this rank's FLOPs for a batch, or NaN if they are unknown."""
        rows = self.count_rows(batch)
        return math.nan if rows is None else sum(rows)

    def count_rows(self, batch: Any) -> list[float] | None:
        """Return this rank's FLOPs for each row of a batch, or None if they are unknown."""
        self._batches += 1
        if self._model is not None and self._batches % RECOUNT_EVERY == 0:
            self._costs = _inspect(self._model) or self._costs
        if not isinstance(batch, Mapping):
            return None
        costs = self._costs
        if costs.patch_values or costs.per_pixel_value:
            images = batch.get("pixel_values")
            if not (isinstance(images, Tensor) and images.dim() == 4 and IMAGE_INPUTS.issuperset(batch)):
                return None
            return [costs.of_image(math.prod(images.shape[1:])) / self._replica_ranks] * len(images)
        lengths = _sequence_lengths(batch)
        if lengths is None:
            return None
        return [sum(map(costs.of_sequence, row)) / self._replica_ranks for row in lengths]


def _inspect(model: nn.Module) -> TrainingFlops | None:
    return count_training_flops(model, describe_model(model)["parameters"])


def _sequence_lengths(batch: Mapping[str, Any]) -> list[list[int]] | None:
    """Return the lengths of the sequences in each row, or None if reading them would wait for the GPU."""
    tokens = batch.get("input_ids")
    if not (isinstance(tokens, Tensor) and tokens.dim() == 2 and TEXT_INPUTS.issuperset(batch)):
        return None
    name = next((name for name in ("attention_mask", "position_ids") if batch.get(name) is not None), None)
    if name is None:
        return [[tokens.shape[1]]] * len(tokens)
    values = known_host_values(batch[name]) if type(batch[name]) is Tensor else None
    if values is None or values.shape != tokens.shape or values.is_floating_point():
        return None
    if name == "attention_mask":
        return [[length] for length in np.count_nonzero(values.numpy(), axis=1).tolist()]
    # The positions of a packed row restart with each sequence.
    return [np.diff(np.flatnonzero(row[1:] == 0) + 1, prepend=0, append=len(row)).tolist() for row in values.numpy()]
