"""Compile a split replica's blocks before it asks to join, with a forward and backward pass that is discarded.

Blocks compile in their first training pass. If that were the step after the admission, all members would wait for it.
Until then the replica is a job of its own, so the pass involves only its siblings. See docs/design/replicas.md.
"""

from __future__ import annotations

import numpy as np

from trainingkit.cluster.messages import all_gather_json
from trainingkit.config.recipe import Recipe
from trainingkit.data.batch import collate_for, read_eval_samples
from trainingkit.data.contract import Source
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.models.forward_wrappers import Slot, is_wrapped
from trainingkit.parallel.blocks import preserve_buffers
from trainingkit.parallel.pipeline import Pipeline
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.loss import call_model, find_loss
from trainingkit.trainer.state.rng import preserved_random_state
from trainingkit.trainer.state.train_state import TrainState


def needs_warm_up(state: TrainState) -> bool:
    """Return whether this is a split replica with compiled blocks. The result is the same on all siblings.

    An eager model gains nothing, because its first pass takes hardly longer than a later one.
    """
    # The budget's activation checkpointing begins only with the loop, so the pass could exceed it.
    if state.parallel is None or state.config.memory.budget is not None:
        return False
    return any(is_wrapped(module, Slot.COMPILE) for module in state.model.modules())


def warm_up(state: TrainState, source: Source, *, running_ranks: int) -> None:
    """Compute one micro-batch, and leave the state and the random generators as they were. All siblings call this.

    Args:
        source: The training data. It is read without a loader, so no data position changes.
        running_ranks: The number of members, which determines the size of a micro-batch after the join.
    """
    parallel = state.parallel
    recipe = state.config
    assert parallel is not None and isinstance(recipe, Recipe)
    mesh = parallel.mesh
    running_ranks = max(all_gather_json(running_ranks, mesh.replica_group()))  # Siblings hear of changes separately.
    replicas = running_ranks // mesh.replica_ranks + 1
    size = recipe.with_mesh_batches(replicas * mesh.degrees.shard).batch.size
    source = getattr(source, "excerpt", None) or source  # The samples of a stream would have to be downloaded.

    model = state.model
    precision = state.compute.state_dict()
    model.train()
    with preserved_random_state(), preserve_buffers(model), state.compute.weights():
        samples = read_eval_samples(source, np.arange(size) % len(source))
        batch = to_device(collate_for(source, samples), parallel.device)
        with state.compute.forward():
            loss = find_loss(call_model(model, batch))
        loss.backward()

    model.zero_grad()
    parallel.reshard()
    parallel.shards.refresh_views()
    state.compute.load_state_dict(precision)  # This drops the operands that "auto" has sampled.
    for head in chunked_heads(model):
        head.expire()
    if isinstance(model, Pipeline):  # The first step's record would include these.
        model.link.take_sent_bytes()
        model.take_token_counts()
