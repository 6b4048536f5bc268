"""The features that compatibility rules refer to, and which of them a configuration uses. Does not import torch."""

from __future__ import annotations

import enum

from trainingkit.parallel.section import ParallelSection
from trainingkit.sync.every import takes_local_steps
from trainingkit.trainer.balance.setting import is_adaptive_split
from trainingkit.trainer.config.recipe import KitConfig, Recipe


class Feature(enum.Enum):
    """A setting or circumstance of a run. The value is its label in messages and in the documentation."""

    SHARD = "parallel.shard"
    TENSOR = "parallel.tensor"
    PIPELINE = "parallel.pipeline"
    EXPERT = "parallel.expert"
    ZBV = "parallel.schedule = 'zbv'"
    BOUNDARY = "parallel.boundary"
    RECOMPUTE = "parallel.recompute"
    SELECTIVE = "parallel.recompute = 'selective'"
    BUDGET = "memory.budget"
    CODEC = "a fixed sync.codec"
    AUTO_CODEC = "sync.codec = 'auto'"
    LOCAL_STEPS = "sync.codec = 'every(H)'"
    JOURNAL = "journal.steps"
    AUTO_BALANCE = "balance = 'auto'"
    FIXED_BALANCE = "balance = [...]"
    BF16 = "precision.compute = 'bf16'"
    FP16 = "precision.compute = 'fp16'"
    FP8 = "fp8 matmuls"
    BF16_WEIGHTS = "precision.weights = 'bf16'"
    SMALL_STATES = "optimizer.states = '8bit'"
    MUON = "optimizer.kind = 'muon'"
    LORA = "lora.rank"
    QUANTIZED = "model.quantization"
    PER_HOST_DATA = "data.per_host"
    SPIKES = "step.spikes = 'undo'"
    TUNE = "run.tune"
    COMPILE = "run.compile = 'on'"
    AUTO_COMPILE = "run.compile = 'auto'"
    PACKING = "batch.packing"
    FUSED = "run.fused_kernels"
    RESTARTS = "run.restarts"
    MIN_WORKERS = "run.min_workers"
    GRACE = "run.grace_s"
    MIN_HOSTS = "membership.min_hosts"
    RESTART_ON_FAILURE = "membership.on_failure = 'restart'"
    FIXED_LAYOUT = "parallel.replicate or parallel.auto"

    # The configuration alone does not determine these. The code that observes one passes it in.
    ATTACH = "attach()"
    COMPRESS = "compress()"
    NO_OPTIMIZER = "compress() without an optimizer"
    HOST_RANGE = "--hosts MIN:MAX"
    OWN_LAUNCHER = "workers that TrainingKit starts"
    ISLANDS = "sync.islands"
    CHANGING_FORMATS = "fp16 or emulated formats that precision.compute chooses at run time"
    NO_BLOCKS = "a model without repeated blocks"
    NO_TENSOR_PLAN = "a model without a tensor-parallel plan"
    TIED = "tied embeddings"
    SIDE_LOSS = "a custom auxiliary loss"

    @property
    def is_setting(self) -> bool:
        """Whether the label starts with a recipe key."""
        return "." in self.value.partition(" ")[0] or " = " in self.value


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
