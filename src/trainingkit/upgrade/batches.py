"""Give `batch.global` back to the stored recipe of a split model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trainingkit.core.records import last_start
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.toml import Table


def upgrade_batch(stored: Mapping[str, Any], run: RunFolder) -> Table:
    """Return a run's recipe with the samples per step that it has trained with.

    Up to 0.8.0, which had no `parallel.context`, a model-parallel run stored the micro-batches of one rank instead.
    Their size stays as the limit that is known to fit in memory.
    """
    parallel = stored.get("parallel", {})
    batch = stored.get("batch", {})
    is_split = any(parallel.get(axis, 1) > 1 for axis in ("shard", "tensor", "pipeline", "expert"))
    if not is_split or "context" in parallel or "global" in batch or "size" not in batch:
        return dict(stored)
    start = last_start(run.metrics(0))
    if start is None:  # The launcher has stored the user's own settings, and no worker has replaced them.
        return dict(stored)
    step = stored.get("step", {})
    data_ranks = max(1, start.world_size // (parallel.get("tensor", 1) * parallel.get("pipeline", 1)))
    samples = batch["size"] * step.get("accumulate", 1) * data_ranks
    return {**stored, "batch": {**batch, "global": samples}, "step": {**step, "accumulate": 1}}
