"""Build a model-parallel model directly, for benchmarks and tests."""

from __future__ import annotations

from typing import Any

from torch import nn

from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.parallel_model import ParallelModel, shard_model
from trainingkit.parallel.splitting import split_model


def parallelize(model: nn.Module, mesh: Mesh, **options: Any) -> ParallelModel:
    """Split and shard a model without a recipe. `options` are those of `split_model`."""
    return shard_model(split_model(model, mesh, **options))
