"""Report how much memory or how many hosts are needed when no plan fits."""

from __future__ import annotations

from collections import Counter

from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Job, Layout
from trainingkit.planner.memory.rank import peak_memory
from trainingkit.planner.search.space import Space, layouts

HOST_MULTIPLES = (2, 4, 8, 16, 32, 64, 128, 256)
"""Multiples of the host count to try. Small hosts need the high ones, because they limit tensor parallelism."""


def too_little_memory(
    job: Job, cluster: Cluster, space: Space, every: list[Layout], *, advise: bool = True
) -> ConfigError:
    """Build the error for a search in which no layout fits in memory. `advise` searches for enough hosts."""
    if not advise:
        return ConfigError("No plan fits in memory.", field="cluster", next_step="Use more devices.")
    need, layout = min(((peak_memory(job, cluster, one).high, one) for one in every), key=lambda pair: pair[0])
    nodes = nodes_that_fit(job, cluster, space)
    advice = "a device with more memory, or a smaller model"
    lora = "" if job.lora_rank or job.is_conv else " For fine-tuning, try --lora 8."
    return ConfigError(
        "No plan fits into the memory of these devices.",
        field="cluster",
        found=f"{format_bytes(cluster.gpu.memory_bytes)} each on {cluster.devices} devices; the smallest of "
        f"{len(every):,} plans needs {format_bytes(need)} (tp {layout.tp}, pp {layout.pp}, dp {layout.dp}, "
        f"cp {layout.cp}, ep {layout.ep}, shard {layout.shard}, recompute {layout.recompute})",
        expected=f"devices with {format_bytes(need)}, or more of them",
        next_step=f"Use {nodes} nodes, on which a plan fits; or {advice}.{lora}"
        if nodes is not None
        else f"Use {advice}: even {HOST_MULTIPLES[-1]} times as many nodes would not be enough.{lora}",
    )


def nodes_that_fit(job: Job, cluster: Cluster, space: Space) -> int | None:
    """Return the smallest tried host count on which a plan fits, or None.

    Only layouts with a micro-batch size of 1 and full activation checkpointing are considered.
    """
    for times in HOST_MULTIPLES:
        larger = cluster.model_copy(update={"nodes": times * cluster.nodes, "hosts": ()})
        lean = (one for one in layouts(job, larger, space, Counter()) if _is_lean(one, job))
        if any(peak_memory(job, larger, one).high <= larger.gpu.memory_bytes for one in lean):
            return larger.nodes
    return None


def _is_lean(layout: Layout, job: Job) -> bool:
    return layout.micro_batch == 1 and (job.is_conv or layout.recompute == "full")
