"""Find the features that a configuration uses, and apply the compatibility rules (`rules.py`) to them.

The launcher, `attach`, the planner and restarts all decide through these functions. Does not import torch.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from trainingkit.compat.versions import PARALLEL_PLANS, RECIPES, Requirement, installed_version
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.config.rules import (
    BUDGET_OVERRIDES_RECOMPUTE,
    RULES,
    SELECTIVE_BECOMES_FULL,
    Feature,
    Status,
    check_features,
)
from trainingkit.config.sections import is_adaptive_split
from trainingkit.core.errors import ConfigError
from trainingkit.parallel.section import ParallelSection


def features_of(config: KitConfig, world_size: int) -> set[Feature]:
    """Return the features that `config` uses on this many ranks."""
    parallel = config.parallel if isinstance(config, Recipe) else None
    data_ranks = world_size // (parallel.context * parallel.tensor * parallel.pipeline) if parallel else world_size
    replicas = data_ranks // parallel.shard if parallel else data_ranks
    setting = config.sync.setting
    precision = config.precision
    run = config.run
    used = {
        Feature.BUDGET: config.memory.budget is not None,
        Feature.CODEC: replicas > 1 and not (setting.is_auto or setting.is_plain or setting.local_steps),
        Feature.AUTO_CODEC: replicas > 1 and setting.is_auto,
        Feature.LOCAL_STEPS: replicas > 1 and setting.local_steps is not None,
        Feature.STREAM: replicas > 1 and setting.streams,
        Feature.HIDDEN: replicas > 1 and config.sync.hidden,
        Feature.ADAPTIVE_FORMATS: replicas > 1 and config.sync.adaptive,
        Feature.JOURNAL: config.journal.steps != "off",
        Feature.AUTO_BALANCE: data_ranks > 1 and is_adaptive_split(config.balance),
        Feature.FIXED_BALANCE: not isinstance(config.balance, str),
        Feature.SINGLE_REPLICA: replicas == 1 and world_size > 1,
        Feature.SINGLE_SPLIT_REPLICA: replicas == 1 and parallel is not None and parallel.spreads,
        Feature.BF16: precision.compute == "bf16",
        Feature.FP16: precision.compute in ("fp16", "loss-rate"),
        Feature.FP8: precision.compute == "fp8" or (precision.compute == "auto" and precision.fp8),
        Feature.BF16_WEIGHTS: precision.weights == "bf16",
        Feature.INT8: precision.frozen == "int8",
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


def check_compatibility(config: KitConfig, *, world_size: int, observed: Collection[Feature] = ()) -> list[str]:
    """Check a configuration and return a notice for each feature combination that works only with limits.

    Args:
        observed: Features of the model, device or entry point that the configuration does not show.

    Raises:
        ConfigError: If a combination is refused, or the mesh does not fit `world_size`.
    """
    if isinstance(config, Recipe):
        config.degrees(world_size)
        for requirement in (*RECIPES, *_requirements(config.parallel)):
            requirement.check()
    return check_features({*features_of(config, world_size), *observed})


def allows_layout(recipe: Recipe, layout: Mapping[str, Any], observed: Collection[Feature] = ()) -> bool:
    """Return whether the compatibility rules allow the recipe with `layout` as its `[parallel]` overrides."""
    parallel = recipe.parallel.model_copy(update=layout)
    if any(each.rules_out(installed_version(each.package)) for each in _requirements(parallel)):
        return False
    ranks = (parallel.replicate or 1) * parallel.replica_ranks
    used = {*features_of(recipe.model_copy(update={"parallel": parallel}), ranks), *observed}
    return not any(rule.status is Status.REFUSED and rule.matches(used) for rule in RULES)


def _requirements(parallel: ParallelSection) -> list[Requirement]:
    return [PARALLEL_PLANS] if parallel.tensor > 1 or parallel.expert > 1 else []


def checkpointing_mode(config: KitConfig) -> str:
    """Return the value of `parallel.recompute` that takes effect."""
    used = features_of(config, 1)
    if not isinstance(config, Recipe) or BUDGET_OVERRIDES_RECOMPUTE.matches(used):
        return "none"
    return "full" if SELECTIVE_BECOMES_FULL.matches(used) else config.parallel.recompute


def continues_in_process(config: KitConfig, host_of_rank: Sequence[int] = ()) -> bool:
    """Return whether replicas can join or leave without a restart.

    Args:
        host_of_rank: The hosts with which the run starts. If they share a single replica, any failure would end an
            elastic run, while a restart can replace a worker.
    """
    replica_ranks = config.parallel.replica_ranks if isinstance(config, Recipe) else 1
    shares_one_replica = len(host_of_rank) == replica_ranks and len(set(host_of_rank)) > 1
    return config.membership.on_failure == "continue" and not shares_one_replica


def has_independent_workers(config: KitConfig) -> bool:
    """Return whether any worker can continue by itself and save the whole model, as an open run requires."""
    parallel = config.parallel if isinstance(config, Recipe) else None
    has_mesh = parallel is not None and (parallel.spreads or parallel.auto or parallel.replicate is not None)
    return continues_in_process(config) and not has_mesh


def restart_hosts(recipe: Recipe, host_of_rank: Sequence[int], lost: Collection[int], fewest: int) -> list[int]:
    """Return each rank's host after a restart without the `lost` hosts, or an empty list if none is possible.

    More hosts are dropped until the mesh is valid, starting with those whose shards are also on another host's disk.
    Host 0 coordinates restarts, so it must remain.

    Args:
        fewest: MIN of `--hosts MIN:MAX`, or 0 for a fixed number of hosts.
    """
    replica_ranks = recipe.parallel.replica_ranks
    holders: dict[int, int] = {}
    for rank, host in enumerate(host_of_rank):
        if host not in lost:
            holders.setdefault(rank % replica_ranks, host)
    hosts = sorted(set(host_of_rank) - set(lost), key=lambda host: (host not in holders.values(), host))
    for count in range(len(hosts), fewest - 1, -1) if fewest and 0 in hosts else ():
        remaining = [host for host in host_of_rank if host in hosts[:count]]
        try:
            check_compatibility(recipe, world_size=len(remaining))
        except ConfigError:
            continue
        return remaining
    return []


def restart_world_size(recipe: Recipe, workers: int, lost: int) -> int:
    """Return how many workers to start after `lost` of `workers` have died.

    This is the largest valid count from `run.min_workers` up to the number of survivors. If there is none, as few lost
    workers as possible are started again.
    """
    min_workers = min(workers, recipe.run.min_workers or recipe.workers)
    survivors = max(min_workers, workers - lost)
    for count in (*range(survivors, min_workers - 1, -1), *range(survivors + 1, workers)):
        try:
            check_compatibility(recipe, world_size=count)
        except ConfigError:
            continue
        return count
    return workers


def _recipe_features(recipe: Recipe) -> dict[Feature, bool]:
    parallel = recipe.parallel
    return {
        Feature.SHARD: parallel.shard > 1,
        Feature.CONTEXT: parallel.context > 1,
        Feature.TENSOR: parallel.tensor > 1,
        Feature.PIPELINE: parallel.pipeline > 1,
        Feature.EXPERT: parallel.expert > 1,
        Feature.ZBV: parallel.pipeline > 1 and parallel.schedule == "zbv",
        Feature.BOUNDARY: parallel.boundary not in ("auto", "none"),
        Feature.RECOMPUTE: parallel.recompute != "none",
        Feature.SELECTIVE: parallel.recompute == "selective",
        Feature.SMALL_STATES: getattr(recipe.optimizer_section(), "states", None) == "8bit",
        Feature.MUON: recipe.optimizer.get("kind") == "muon",
        Feature.GPU_ATTENTION: recipe.model.get("attn_implementation") not in (None, "sdpa", "eager"),
        Feature.PER_HOST_DATA: recipe.data_section().per_host,
        Feature.PACKING: recipe.batch.packing != "off",
        Feature.GLOBAL_BATCH: recipe.batch.global_size is not None,
        Feature.ACCUMULATE: recipe.step.accumulate > 1,
        Feature.LORA: recipe.lora.rank > 0,
        Feature.QUANTIZED: recipe.quantization is not None,
    }
