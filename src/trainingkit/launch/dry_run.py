"""Refuse in a dry run what the workers would refuse at the start, without loading any weights.

The launcher's own checks are in `checks.py`. This module calls the workers' checks on a model on the meta device.
"""

from __future__ import annotations

import socket
from pathlib import Path

import torch
from torch import nn

from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import AUTO_BALANCE, is_adaptive_split
from trainingkit.config.shares import check_shares
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.models.kinds.python import PythonSection
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.context import check_context_split
from trainingkit.parallel.splitting import check_cuts
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.parallel.tensor import find_parallel_plans
from trainingkit.precision.matmuls import check_fp8
from trainingkit.sync.every import Stream
from trainingkit.sync.local_steps.fragment import assign_layers
from trainingkit.sync.parameters import trainable_by_name
from trainingkit.trainer.balance.known_speeds import check_probed_device, probed_speeds
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss
from trainingkit.trainer.memory.check import host_memory
from trainingkit.trainer.memory.footprint import build_on_meta
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import SAMPLE_CANDIDATES, model_features
from trainingkit.trainer.setup.sync_checks import check_sync

MAX_TRIED_CUTS = 3
"""Each cut of a pipeline takes one forward pass, which is slow for a large model."""


def check_worker_setup(recipe: Recipe, world_size: int, *, is_new: bool) -> None:
    """Raise the error with which the workers would refuse this recipe.

    Args:
        is_new: Whether the run has no snapshot. A resumed run tolerates shares that do not fit its ranks.

    Raises:
        ConfigError, ModelError: The first problem found.
    """
    degrees = recipe.degrees(world_size)
    corpus = open_data(recipe)
    device = torch.device("cuda", 0) if host_memory(recipe).gpus else torch.device("cpu")
    section = recipe.model_section()
    if isinstance(section, PythonSection) and not recipe.parallel.spreads:
        section.bind(corpus.info)  # The user's function is not called, because it may download or need real weights.
    else:
        model = build_on_meta(lambda: recipe.build_model(corpus.info, weights=False))
        check_compatibility(recipe, world_size=world_size, observed=model_features(model))
        find_parallel_plans(model, degrees)
        if degrees.context > 1:
            placeholders = recipe.build_model(corpus.info, weights=False, deferred=True)
            check_context_split(placeholders, next(eval_batches(corpus.train, 1, limit=1)), degrees)
        if degrees.pipeline > 1:
            _check_pipeline(recipe, corpus, model)
        local_steps = recipe.sync.setting.local_steps
        if local_steps is not None and not isinstance(local_steps.every, Stream):
            assign_layers(list(trainable_by_name(model)), local_steps.every.fragments)
    if recipe.precision.compute == "fp8" and not recipe.precision.emulate:
        check_fp8(device)
    check_sync(recipe.sync, degrees.replicate)
    if is_new and (recipe.parallel.spreads or not recipe.data_section().per_host):
        check_shares(recipe.balance, degrees)
        if degrees.replicate > 1 and is_adaptive_split(recipe.balance) and recipe.balance != AUTO_BALANCE:
            check_probed_device(device.type)
            probed_speeds(Path(str(recipe.balance)), [socket.gethostname()])


def _check_pipeline(recipe: Recipe, corpus: Corpus, meta_model: nn.Module) -> None:
    """Check the cuts with a forward pass, which needs values. Placeholders replace the large matrices."""
    section = recipe.parallel
    tokens = corpus.info.seq_len or 0
    stages = plan_stages(
        meta_model, outline_model(meta_model), section.schedule, section.pipeline, chunks=section.chunks, tokens=tokens
    )
    starts = [part.start for part in stages.ranges[1:]]
    model = recipe.build_model(corpus.info, weights=False, deferred=True)
    outline = outline_model(model)
    assert outline is not None
    sample = max(eval_batches(corpus.train, 1, limit=SAMPLE_CANDIDATES), key=count_targets)
    stride = -(-len(starts) // MAX_TRIED_CUTS)
    check_cuts(model, outline, starts, sample, find_loss, tried=starts[::stride])
