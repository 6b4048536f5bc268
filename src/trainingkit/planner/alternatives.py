"""Compare the best plan with using fewer hosts and, on a slow link, with a codec, local steps and LoRA."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from trainingkit.core.errors import ConfigError
from trainingkit.planner.cluster.hosts import fastest_hosts, with_link
from trainingkit.planner.cluster.spec import Cluster
from trainingkit.planner.layout import Job, Layout, TrainerSettings
from trainingkit.planner.search import Plan, Space, search
from trainingkit.planner.search.fixed_choices import FixedChoices
from trainingkit.planner.search.search import timed_plan
from trainingkit.planner.search.space import trainer_space
from trainingkit.planner.trainable import lora_trainable, trainable_of

CODEC = "all|int4(block=64)"
EVERY, TAU = 4, 2
"""Together with `CODEC`, these local-step settings match a default level of `sync.codec = "auto"`."""
LORA_RANK = 8
FAST_GBIT = 50.0
"""A host link of at least this rate never counts as slow."""
MIN_SPEEDUP = 1.05
"""A setting that changes the training is offered only if it gains this much over the alternatives before it."""
MANY_DEVICES = 64
"""Larger alternatives keep the best plan's tensor-parallel degree, which shortens their search."""
FASTEST_ALONE, WITHOUT_SLOWEST = "fastest host alone", "without the slowest host"


@dataclass(frozen=True)
class Alternative:
    """Another way to train.

    Args:
        plan: Its best plan, or None if it has none.
        note: What it changes, or why it has no plan.
    """

    name: str
    plan: Plan | None
    note: str


def is_link_slow(best: Plan) -> bool:
    """Return whether the network noticeably delays the plan, or would delay plain data parallelism."""
    cluster = best.cluster
    if cluster.host_count == 1 or cluster.far_gbit * cluster.per_node >= FAST_GBIT:
        return False
    ideal = with_link(cluster, 1e6)
    return any(
        timed_plan(best.job, cluster, layout).step_s > MIN_SPEEDUP * timed_plan(best.job, ideal, layout).step_s
        for layout in (best.layout, Layout(dp=cluster.devices))
    )


def alternatives(best: Plan, space: Space) -> list[Alternative]:
    """Return the alternatives to a plan on several hosts. On a slow link, `trainingkit train` can run all of them."""
    job, cluster = best.job, best.cluster
    if cluster.host_count == 1:
        return []
    found: list[Alternative] = []
    if is_link_slow(best):
        baseline = best
        if job.trainer is None:
            job, space = replace(job, trainer=TrainerSettings()), _space_without_recipe(job, space)
            found.append(
                _search_alternative("all hosts", job, cluster, space, "the best layout that `train` runs as predicted")
            )
            baseline = found[0].plan
        found += _low_traffic_alternatives(job, cluster, space, baseline)
    for name, count in ((FASTEST_ALONE, 1), (WITHOUT_SLOWEST, cluster.host_count - 1)):
        fewer = fastest_hosts(cluster, count)
        note = ", ".join(host.name for host in fewer.hosts) or f"{count} of {cluster.host_count} equal hosts"
        fixed = (("tp", str(best.layout.tp)),) if fewer.devices > MANY_DEVICES and job is best.job else ()
        found.append(_search_alternative(name, job, fewer, space, f"uses {note}", fixed))
    return found


def _space_without_recipe(job: Job, space: Space) -> Space:
    """Exclude the layouts that `train` may refuse for this model, judging by its shape alone."""
    tied = getattr(job.model, "tied", False)
    has_tensor_plan = getattr(job.model, "gated", False)  # transformers has plans for the Llama-like families

    def accepts(layout: Layout) -> bool:
        refused = (tied and layout.schedule == "zb-v") or (layout.tp * layout.ep > 1 and not has_tensor_plan)
        return not refused and (space.accepts is None or space.accepts(layout))

    return replace(trainer_space(space), accepts=accepts)


def _low_traffic_alternatives(job: Job, cluster: Cluster, space: Space, baseline: Plan | None) -> Iterator[Alternative]:
    """Yield the settings that send less, starting with the smallest change to the training."""
    assert job.trainer is not None
    pretrained = job.trainer.pretrained
    job = replace(job, trainer=replace(job.trainer, keeps_sync=False))
    coded = replace(space, codecs=(CODEC,), everys=(1,), tau=0)
    local = replace(coded, everys=(EVERY,), tau=TAU)
    rounds = f"averages the weights every {EVERY} steps, in 4 bits"
    counts = trainable_of(job)
    groups = [[("4-bit gradients", job, coded, "lossy, with error feedback"), ("local steps", job, local, rounds)]]
    if counts.embeddings and not job.compress_embeddings:
        everything = replace(job, compress_embeddings=True)
        groups[0].append(("local steps, 4-bit embeddings", everything, local, "also compresses embeddings and head"))
    if pretrained and not counts.lora_rank and not job.is_conv:
        lora = replace(job, trainable=lora_trainable(job.model, LORA_RANK))
        note = f"fine-tunes adapters of rank {LORA_RANK}"
        groups.append([("LoRA", lora, coded, note), ("LoRA, local steps", lora, local, rounds)])
    for group in groups:
        to_beat = baseline.tokens_per_s if baseline else 0.0
        for name, changed, options, note in group:
            found = _search_alternative(name, changed, cluster, options, note)
            if found.plan is None or (found.plan.layout.replicas == 1 and changed.trainable == job.trainable):
                continue  # one replica has no exchange to compress
            if found.plan.tokens_per_s > MIN_SPEEDUP * to_beat:
                to_beat = found.plan.tokens_per_s
                yield found


def _search_alternative(
    name: str, job: Job, cluster: Cluster, space: Space, note: str, fixed: FixedChoices = ()
) -> Alternative:
    """Search with the nearest global batch that the devices can share equally."""
    if (
        job.model.params() * (job.width + job.trained_share * job.state_bytes)
        > cluster.devices * cluster.gpu.memory_bytes
    ):
        return Alternative(name, None, "No plan fits in memory.")
    batch = max(1, round(job.global_batch / cluster.devices)) * cluster.devices
    if batch != job.global_batch:
        note += f"; {batch:,} samples per step"
    try:
        found = search(replace(job, global_batch=batch), cluster, space, top=1, fixed=fixed, advise=False)
    except ConfigError as error:
        return Alternative(name, None, error.problem)
    return Alternative(name, found.plans[0], note)
