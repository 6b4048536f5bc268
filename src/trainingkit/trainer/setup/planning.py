"""Plan a parallel layout for a recipe, considering only layouts that `trainingkit train` can run with it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import nn

from trainingkit.config.compatibility import allows_layout
from trainingkit.config.recipe import Recipe
from trainingkit.config.rules import Feature
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import ModelError
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.planner import Answer
from trainingkit.planner import plan as ask
from trainingkit.planner.cluster import Cluster
from trainingkit.planner.interface import find_cluster
from trainingkit.planner.layout import Job, Layout, Trainable, TrainerSettings
from trainingkit.planner.models import find_model
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.search import Space
from trainingkit.planner.search.space import trainer_space
from trainingkit.planner.stack import Stack
from trainingkit.sync.auto.levels import PLAIN, Level, initial_level
from trainingkit.sync.every import parse_every, takes_local_steps
from trainingkit.sync.parameters import compressed_names
from trainingkit.sync.section import AUTO_CODEC, NO_ISLANDS
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import model_features

BOUNDARY_BYTES = {"bf16": 2.0, "int8": 1.06, "int4": 0.56}
"""Bytes per activation for each `parallel.boundary`, including block scales."""
SAMPLED_BATCHES = 32


def plan_recipe(
    recipe: Recipe,
    cluster: str | Path | Mapping[str, Any] | Cluster,
    *,
    seq: int | None = None,
    global_batch: int | None = None,
    precision: str | None = None,
    space: Space | None = None,
    stack: Stack | None = None,
    **more: Any,
) -> Answer:
    """Call `planner.plan` with the recipe's model and adapters, and its other settings as defaults.

    The default global batch is that of plain data parallelism on all devices. Unless `space` names codecs or local
    steps, the recipe's `sync.codec` is assumed.

    Raises:
        ConfigError, ModelError: If the request is invalid or the planner does not support the model.
    """
    corpus = open_data(recipe)
    model, where, space = _meta_model(recipe, corpus), find_cluster(cluster), space or Space()
    keeps_sync = space.codecs == (PLAIN,) and space.everys == (1,)
    if keeps_sync:
        space = _with_recipe_codec(space, recipe)
    compute = recipe.precision.compute
    return ask(
        model,
        where,
        seq=seq or corpus.info.seq_len or None,
        global_batch=global_batch or recipe.batch.size * recipe.step.accumulate * where.devices,
        precision=precision or (compute if compute in ("fp32", "fp16", "fp8") else "bf16"),
        space=replace(trainer_space(space), accepts=_layout_filter(recipe, model)),
        stack=trainer_stack(recipe, stack),
        adapt=lambda job: _with_recipe(job, recipe, model, 1.0 if seq else _fill(recipe, corpus), keeps_sync),
        **more,
    )


def recipe_job(recipe: Recipe, global_batch: int, precision: str, stack: Stack | None = None) -> Job:
    """Return the planner's description of what a recipe trains."""
    corpus = open_data(recipe)
    model = _meta_model(recipe, corpus)
    shape, software = find_model(model), trainer_stack(recipe, stack).software(precision)
    job = Job(shape, corpus.info.seq_len or getattr(shape, "seq", 1), global_batch, precision, software)
    return _with_recipe(job, recipe, model, _fill(recipe, corpus), keeps_sync=False)


def trainer_stack(recipe: Recipe, stack: Stack | None) -> Stack:
    """Fill in the software features that the user has not stated with those of the trainer."""
    stated = stack.stated() if stack else {}
    parallel = bool(stated.get("tp_overlap"))
    return replace(Stack(sequence_parallel=parallel, tp_overlap=False, compile=recipe.run.compile == "on"), **stated)


def fixed_level(codec: str) -> Level:
    """Split a value of `sync.codec` other than "auto" into its codec and local steps."""
    if codec == PLAIN or not takes_local_steps(codec):
        return Level(codec)
    spec = parse_every(codec)
    return Level(str(spec.codec or PLAIN), every=spec.every.steps, tau=spec.every.lag)


def _with_recipe_codec(space: Space, recipe: Recipe) -> Space:
    """Limit a space to the recipe's codec. "auto" gets the better of no compression and its initial level."""
    sync = recipe.sync
    if sync.codec == AUTO_CODEC:
        first = initial_level(max_ratio=sync.max_ratio, min_density=sync.min_density)
        return replace(space, codecs=tuple(dict.fromkeys((PLAIN, first.codec))))
    level = fixed_level(sync.codec)
    return replace(space, codecs=(level.codec,), everys=(level.every,), tau=level.tau)


def _meta_model(recipe: Recipe, corpus: Corpus) -> nn.Module:
    with torch.device("meta"):
        model = recipe.build_model(corpus.info, weights=False)
    if not hasattr(model, "config"):
        raise ModelError(
            "The planner does not support this model.",
            field="model.kind",
            found=type(model).__name__,
            expected="a transformers model, whose configuration gives its sizes",
            next_step="Set [parallel] yourself (see docs/parallel.md); `shard` works with any model.",
        )
    return model


def _with_recipe(job: Job, recipe: Recipe, model: nn.Module, fill: float, keeps_sync: bool) -> Job:
    sizes = {name: each.numel() for name, each in model.named_parameters() if each.requires_grad}
    inner, matrices = (
        sum(sizes.get(name, 0) for name in compressed_names(model, with_embeddings=flag)) for flag in (False, True)
    )
    total, sync = max(1, sum(sizes.values())), recipe.sync
    weight_bytes = 2 if recipe.precision.weights == "bf16" else 4
    moment_bytes = 2 if getattr(recipe.optimizer_section(), "states", None) == "8bit" else 8
    return replace(
        job,
        state_bytes=moment_bytes + (4 if weight_bytes == 4 else 0),
        trainable=Trainable(total, matrices - inner, total - matrices, recipe.lora.rank),
        compress_embeddings=sync.compresses_embeddings,
        trainer=TrainerSettings(
            balanced=recipe.balance != NO_BALANCE and not recipe.data.get("per_host"),
            islands=sync.islands != NO_ISLANDS,
            keeps_sync=keeps_sync,
            pretrained=recipe.model_section().is_pretrained(),
            weight_bytes=weight_bytes,
            boundary_bytes=BOUNDARY_BYTES.get(recipe.parallel.boundary, weight_bytes),
            fill=fill,
        ),
    )


def _fill(recipe: Recipe, corpus: Corpus) -> float:
    """Return the mean padded length of some batches, as a fraction of the longest sample."""
    if not corpus.info.variable_length or not corpus.info.seq_len:
        return 1.0
    batches = eval_batches(corpus.train, recipe.batch.size, limit=SAMPLED_BATCHES * recipe.batch.size)
    return min(1.0, fmean(batch["input_ids"].shape[1] for batch in batches) / corpus.info.seq_len)


def _layout_filter(recipe: Recipe, model: nn.Module) -> Callable[[Layout], bool]:
    """Return a predicate that accepts the layouts that are compatible with this model and recipe."""
    sync = recipe.sync
    needs_gradients = sync.normalise or sync.adaptive or sync.warmup_steps is not None or sync.replay is not None
    observed = model_features(model)
    if not getattr(model.config, "base_model_tp_plan", None):
        observed.add(Feature.NO_TENSOR_PLAN)  # a plan that covers only the head would not give the predicted gain

    @functools.cache
    def allowed(shard: int, tensor: int, pipeline: int, expert: int, schedule: str) -> bool:
        degrees = {"shard": shard, "tensor": tensor, "pipeline": pipeline, "expert": expert}
        return allows_layout(recipe, {**degrees, "schedule": schedule}, observed)

    def accepts(layout: Layout) -> bool:
        if layout.every > 1 and needs_gradients:
            return False
        trained = SCHEDULES.get(layout.schedule).trained
        return allowed(layout.shard_over, layout.tp, layout.pp, layout.ep, trained.name if trained else "1f1b")

    return accepts
