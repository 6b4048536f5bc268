"""Estimate the inputs of a forecast from a recipe. Its model is built on the meta device, so any size will do."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from trainingkit.advise.codec_bytes import CodecTraffic, read_recipe_codec
from trainingkit.advise.facts import ForecastInputs, StatedWorkload, combine_inputs
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE
from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.core.pyref import load_ref
from trainingkit.planner.cluster.catalog import gpu_named
from trainingkit.sync.auto.levels import all_levels
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit.sync.parameters import compressed_names, matrix_shapes, trainable_by_name
from trainingkit.sync.section import SyncSection
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.planning import plan_recipe

FP32_BYTES = 4


def build_meta_model(recipe: Recipe) -> nn.Module:
    """Build the recipe's model without allocating it. Raise `ModelError` if its code needs real tensors."""
    info = open_data(recipe).info
    if "ref" in recipe.model:
        load_ref(recipe.model["ref"], field="model.ref")  # Tensors that the import creates must be real.
    try:
        with torch.device("meta"):
            return recipe.build_model(info, weights=False)
    except (RuntimeError, TypeError) as error:
        raise ModelError(
            "The model cannot be built without its weights.",
            field="model",
            found=str(error).partition("\n")[0],
            expected="a model that can be built on the meta device",
            next_step="Replace the recipe by its number of trainable parameters, for example --params 21e6.",
        ) from error


def plan_step_alone(recipe: Recipe, gpu: str, ranks: int) -> float:
    """Return the planner's seconds for one `gpu` to compute the global batch that `ranks` ranks would share."""
    global_batch = recipe.with_equal_batches(ranks).samples_per_step(ranks)
    try:
        cluster = {"gpu": gpu_named(gpu).name, "nodes": 1, "per_node": 1}
        alone = recipe.model_copy(update={"balance": NO_BALANCE})  # Its shares are those of several ranks.
        answer = plan_recipe(alone, cluster, global_batch=global_batch)
    except (ConfigError, ModelError) as error:
        # The planner's own advice names options that only `trainingkit plan` has.
        next_step = "Name another GPU, or replace --gpu by the measured time of a step, for example --step-alone 1.7s."
        raise ConfigError(
            error.problem, field="--gpu", found=error.found, expected=error.expected, next_step=next_step
        ) from error
    return answer.best.step_s


def estimate_model_inputs(workload: StatedWorkload, model: nn.Module, sync: SyncSection) -> ForecastInputs:
    """Return the forecast inputs for the levels of "auto" and for the codec of `sync`, from the model's tensors."""
    embeddings = sync.embeddings is not False
    levels = all_levels(sync.max_period, embeddings=embeddings)
    compressed = compressed_names(model, with_embeddings=embeddings)
    traffics = [CodecTraffic.from_levels(levels, compressed, workload.ranks, shapes=matrix_shapes(model))]

    own = None
    if (codec := read_recipe_codec(sync)) is not None:
        own = codec.index_in(levels, compress_more=compressed != compressed_names(model))
        if own.added:
            traffics.append(codec.traffic(model, workload.ranks))

    shapes = _fill_buckets(model, bucket_size_mb(workload.params, sync.bucket_mb))
    loads = [load for traffic in traffics for load in traffic.exchange_loads(shapes)]
    inputs = combine_inputs(workload, [level for traffic in traffics for level in traffic.levels], loads, len(shapes))
    return replace(inputs, situation=replace(inputs.situation, own=own))


def _fill_buckets(model: nn.Module, bucket_mb: float) -> list[BucketShape]:
    """Group the trainable parameters as DDP does: in the order of backward, until a bucket reaches its size."""
    buckets: list[dict[str, int]] = [{}]
    for name, parameter in reversed(trainable_by_name(model).items()):
        if FP32_BYTES * sum(buckets[-1].values()) >= bucket_mb * 2**20:
            buckets.append({})
        buckets[-1][name] = parameter.numel()
    return [BucketShape(tuple(sizes), sizes) for sizes in buckets]
