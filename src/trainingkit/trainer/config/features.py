"""The features that compatibility rules refer to, and which of them a configuration uses. Does not import torch."""

from __future__ import annotations

from trainingkit.parallel.section import ParallelSection
from trainingkit.sync.every import takes_local_steps
from trainingkit.trainer.balance.setting import is_adaptive_split
from trainingkit.trainer.config.recipe import KitConfig, Recipe
from trainingkit.trainer.config.rules import Feature


def features_of(config: KitConfig, world_size: int) -> set[Feature]:
    """Return the features that `config` uses on this many ranks."""
    parallel = config.parallel if isinstance(config, Recipe) else None
    data_ranks = world_size // (parallel.tensor * parallel.pipeline) if parallel else world_size
    replicas = data_ranks // parallel.shard if parallel else data_ranks
    codec, precision, run = config.sync.codec, config.precision, config.run
    used = {
        Feature.BUDGET: config.memory.budget is not None,
        Feature.CODEC: replicas > 1 and codec not in ("auto", "none") and not takes_local_steps(codec),
        Feature.AUTO_CODEC: replicas > 1 and codec == "auto",
        Feature.LOCAL_STEPS: replicas > 1 and takes_local_steps(codec),
        Feature.JOURNAL: config.journal.steps != "off",
        Feature.AUTO_BALANCE: data_ranks > 1 and is_adaptive_split(config.balance),
        Feature.FIXED_BALANCE: not isinstance(config.balance, str),
        Feature.BF16: precision.compute == "bf16",
        Feature.FP16: precision.compute in ("fp16", "loss-rate"),
        Feature.FP8: precision.compute == "fp8" or (precision.compute == "auto" and precision.fp8),
        Feature.BF16_WEIGHTS: precision.weights == "bf16",
        Feature.SPIKES: config.step.spikes == "undo",
        Feature.TUNE: run.tune,
        Feature.COMPILE: run.compile == "on",
        Feature.AUTO_COMPILE: run.compile == "auto" and run.tune,
        Feature.FUSED: run.fused_kernels != "off",
        Feature.RESTARTS: run.restarts > 0,
        Feature.MIN_WORKERS: run.min_workers is not None,
        Feature.MIN_HOSTS: config.membership.min_hosts > 0,
        Feature.RESTART_ON_FAILURE: config.membership.on_failure == "restart",
        Feature.GRACE: run.grace_s != type(run).model_fields["grace_s"].default,
    }
    if isinstance(config, Recipe):
        used |= _recipe_features(config)
    return {feature for feature, is_used in used.items() if is_used}


def is_fixed_layout(parallel: ParallelSection) -> bool:
    """Return whether the layout is chosen for one number of ranks."""
    return bool(parallel.auto) or parallel.replicate is not None


def _recipe_features(recipe: Recipe) -> dict[Feature, bool]:
    parallel = recipe.parallel
    return {
        Feature.SHARD: parallel.shard > 1,
        Feature.TENSOR: parallel.tensor > 1,
        Feature.PIPELINE: parallel.pipeline > 1,
        Feature.EXPERT: parallel.expert > 1,
        Feature.FIXED_LAYOUT: is_fixed_layout(parallel) and not parallel.spreads,
        Feature.ZBV: parallel.pipeline > 1 and parallel.schedule == "zbv",
        Feature.BOUNDARY: parallel.boundary != "none",
        Feature.RECOMPUTE: parallel.recompute != "none",
        Feature.SELECTIVE: parallel.recompute == "selective",
        Feature.SMALL_STATES: getattr(recipe.optimizer_section(), "states", None) == "8bit",
        Feature.MUON: recipe.optimizer.get("kind") == "muon",
        Feature.PER_HOST_DATA: recipe.data_section().per_host,
        Feature.PACKING: recipe.batch.packing != "off",
        Feature.LORA: recipe.lora.rank > 0,
        Feature.QUANTIZED: recipe.quantization is not None,
    }
