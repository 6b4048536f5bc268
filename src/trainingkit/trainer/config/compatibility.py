"""Apply the compatibility rules for the launcher, `attach`, the planner and restarts. Does not import torch."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.trainer.config.features import features_of, is_fixed_layout
from trainingkit.trainer.config.recipe import KitConfig, Recipe
from trainingkit.trainer.config.rules import (
    BUDGET_OVERRIDES_RECOMPUTE,
    RULES,
    SELECTIVE_BECOMES_FULL,
    Feature,
    Status,
    check_features,
)


def check_compatibility(config: KitConfig, *, world_size: int, observed: Collection[Feature] = ()) -> list[str]:
    """Check a configuration and return a notice for each degraded combination in it.

    Args:
        observed: Features of the model, device or entry point that the configuration does not show.

    Raises:
        ConfigError: If a combination is refused, or the mesh does not fit `world_size`.
    """
    if isinstance(config, Recipe):
        config.degrees(world_size)
    return check_features({*features_of(config, world_size), *observed})


def allows_layout(recipe: Recipe, layout: Mapping[str, Any], observed: Collection[Feature] = ()) -> bool:
    """Return whether no rule refuses the recipe when `layout` overrides its `[parallel]` settings."""
    parallel = recipe.parallel.model_copy(update=layout)
    ranks = (parallel.replicate or 1) * parallel.shard * parallel.tensor * parallel.pipeline
    used = {*features_of(recipe.model_copy(update={"parallel": parallel}), ranks), *observed}
    return not any(rule.status is Status.REFUSED and rule.matches(used) for rule in RULES)


def checkpointing_mode(config: KitConfig) -> str:
    """Return the value of `parallel.recompute` that takes effect."""
    used = features_of(config, 1)
    if not isinstance(config, Recipe) or BUDGET_OVERRIDES_RECOMPUTE.matches(used):
        return "none"
    return "full" if SELECTIVE_BECOMES_FULL.matches(used) else config.parallel.recompute


def continues_in_process(config: KitConfig) -> bool:
    """Return whether the workers of an elastic run change members without restarting. That needs whole replicas."""
    parallel = config.parallel if isinstance(config, Recipe) else None
    has_mesh = parallel is not None and (parallel.spreads or is_fixed_layout(parallel))
    return config.membership.on_failure == "continue" and not has_mesh


def restart_hosts(recipe: Recipe, host_of_rank: Sequence[int], lost: Collection[int], fewest: int) -> list[int]:
    """Return each rank's host after a restart without the `lost` hosts, or an empty list if none is possible.

    More hosts are left out until the mesh is valid, first those whose shards an earlier host also has on its disk.
    Host 0 coordinates restarts, so it must remain.

    Args:
        fewest: MIN of `--hosts MIN:MAX`, or 0 for a fixed number of hosts.
    """
    replica_ranks = recipe.parallel.shard * recipe.parallel.tensor * recipe.parallel.pipeline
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
    least = min(workers, recipe.run.min_workers or recipe.workers)
    survivors = max(least, workers - lost)
    for count in (*range(survivors, least - 1, -1), *range(survivors + 1, workers)):
        try:
            check_compatibility(recipe, world_size=count)
        except ConfigError:
            continue
        return count
    return workers
