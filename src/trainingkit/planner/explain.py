"""Explain the best plan by comparing it with other ways to train.

Its neighbors are the layouts that differ from it in one setting. Its alternatives use fewer hosts or, on a slow link, a
codec, local steps or LoRA.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.planner.cluster.spec import Cluster, fastest_hosts, with_link
from trainingkit.planner.cost.step import StepTime
from trainingkit.planner.layout import Layout, TrainerSettings, TrainingJob, lora_trainable, trainable_counts
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.schedule.registry import PipeShape
from trainingkit.planner.search import Plan, Space, search
from trainingkit.planner.search.ranking import SearchResult, batch_shares, timed_plan
from trainingkit.planner.search.space import FIXABLE_SETTINGS, RULES, FixedChoices, is_offered

STEP_PARTS = {
    "busy_s": "work",
    "bubble_s": "the pipeline bubble",
    "exchange_s": "communication",
    "update_s": "the optimizer step",
    "straggle_s": "the slowest device",
}

SLOW_LINK_CODEC = "all|int4(block=64)"
EVERY, TAU = 4, 2
"""Together with `SLOW_LINK_CODEC`, these local-step settings match a default level of `sync.codec = "auto"`."""
LORA_RANK = 8
FAST_GBIT = 50.0
"""A host link of at least this rate never counts as slow."""
MIN_SPEEDUP = 1.05
"""A setting that changes the training is offered only if it gains this much over the alternatives before it."""
MANY_DEVICES = 64
"""Larger alternatives keep the best plan's tensor-parallel degree, which shortens their search."""
LARGE_EAGER_BYTES = 4e9
"""The planner does not know a GPU host's RAM, so it mentions a rank's need from this size."""
FASTEST_ALONE, WITHOUT_SLOWEST = "fastest host alone", "without the slowest host"


@dataclass(frozen=True)
class Neighbor:
    """A layout that differs from the best in one setting. `lost` is its relative slowdown, or None if it cannot run."""

    change: str
    lost: float | None
    why: str


def reasons(result: SearchResult) -> list[str]:
    """Return sentences on why the best plan wins, what it costs, and which rules excluded other layouts."""
    plan = result.plans[0]
    time = plan.time
    share = {word: getattr(time, name) / time.step_s for name, word in STEP_PARTS.items()}
    breakdown = ", ".join(f"{value:.0%} {word}" for word, value in share.items() if value >= 0.005)
    text = [f"Step time breakdown: {breakdown}."]
    text += [*plan.cluster.calibration.notes, *cautions(result)]
    text += [alone] if (alone := single_device_advice(plan)) else []
    too_big = f", and at least {result.too_big:,} do not fit in memory" if result.too_big else ""
    text.append(
        f"{result.considered:,} layouts are legal; {result.timed:,} were simulated{too_big}. Any others were pruned "
        "because even their lower bound is slower than the last plan shown."
    )
    cut = sorted(result.cut.items(), key=lambda item: -item[1])
    text += [f"Excluded {count} times: {RULES[name]}." for name, count in cut]
    return text


def cautions(result: SearchResult) -> Iterator[str]:
    """Yield warnings about hosts that differ from each other and about plans that may not fit in memory."""
    plan = result.plans[0]
    shares, factor = batch_shares(plan.job, plan.cluster, plan.layout)
    rates = [host.device_rate for host in plan.cluster.hosts]
    if factor < 1:
        yield f'With balance = "auto", the ranks take about {", ".join(map(str, shares))} samples per micro-batch.'
    elif rates and max(rates) > 1.1 * min(rates):
        yield "The hosts differ in speed, and this prediction assumes the pace of the slowest."
    eager_bytes = plan.job.trainer.eager_bytes if plan.job.trainer else 0
    if plan.cluster.workers is None and eager_bytes >= LARGE_EAGER_BYTES:
        yield (
            f"Every rank first builds the whole model (see model.init), so a host also needs "
            f"{format_bytes(plan.cluster.per_node * eager_bytes)} of RAM."
        )
    if plan.verdict == "tight":
        yield "No plan is certain to fit in memory, so the tight ones are shown. Try a few steps first."
    if tight := result.faster_tight:
        fix = ",".join(f"{name}={getattr(tight.layout, name)}" for name in FIXABLE_SETTINGS).lower()
        yield f"A plan with tight memory takes {format_seconds(tight.step_s)} per step: --fix {fix}"


def single_device_advice(plan: Plan) -> str:
    """Return advice for the case that the model fits on a single device."""
    layout = Layout(dp=plan.layout.devices, micro_batch=1)
    if peak_memory(plan.job, plan.cluster, layout).high > plan.cluster.gpu.memory_bytes:
        return ""
    if plan.layout.tp == plan.layout.pp == plan.layout.cp == 1:
        return "This model fits one device: use data parallel only."
    return "This model fits one device; data parallel alone would work, and this is faster."


def neighbors(plan: Plan, space: Space) -> list[Neighbor]:
    """Return the layouts that differ in one setting, fastest first and infeasible ones last."""
    evaluated = [
        _evaluate_neighbor(plan, change, layout)
        for change, layout in _neighboring_layouts(plan)
        if layout.dp * layout.cp % layout.shard_over == 0 and is_offered(plan.job, space, layout)
    ]
    return sorted(evaluated, key=lambda n: (n.lost is None, n.lost or 0.0))


def _neighboring_layouts(plan: Plan) -> Iterator[tuple[str, Layout]]:
    best = plan.layout
    for shard in sorted({0, 1, 2, 3} - {best.shard}) if best.dp * best.cp > 1 else ():
        yield f"shard {shard}", replace(best, shard=shard, shard_group=0)
    for micro in {best.micro_batch * 2, max(1, best.micro_batch // 2)} - {best.micro_batch}:
        yield f"micro-batch {micro}", replace(best, micro_batch=micro)
    if plan.job.is_conv:
        return
    for name, other in (("tp", "dp"), ("pp", "dp"), ("tp", "pp"), ("cp", "dp")):
        for first, second in ((name, other), (other, name)):
            if getattr(best, second) % 2 == 0 and not (first == "cp" and best.cp == 1):
                values = {first: getattr(best, first) * 2, second: getattr(best, second) // 2}
                yield f"{first} {values[first]}, {second} {values[second]}", _with_degrees(plan, values)
    for mode in ("none", "selective", "full"):
        if mode != best.recompute:
            yield f"recompute {mode}", replace(best, recompute=mode)
    if best.tp > 1 and plan.job.software.sequence_parallel:
        toggled = not best.sequence_parallel
        yield f"sequence parallel {toggled}", replace(best, sequence_parallel=toggled)
    for schedule, virtual in (("1f1b", 1), ("zb-h1", 1), ("zb-v", 2), ("interleaved", 2)):
        if best.pp > 1 and schedule != best.schedule:
            yield schedule, replace(best, schedule=schedule, virtual=virtual)


def _with_degrees(plan: Plan, degrees: dict[str, Any]) -> Layout:
    """Change some degrees of a plan's layout, and the settings that follow from them."""
    layout = replace(plan.layout, **degrees)
    if layout.pp == 1:
        layout = replace(layout, schedule="1f1b", virtual=1)
    if plan.job.trainer:
        layout = replace(layout, sequence_parallel=layout.tp > 1 and plan.job.software.sequence_parallel)
    return layout


def _evaluate_neighbor(plan: Plan, change: str, layout: Layout) -> Neighbor:
    if layout.replicas == 1:
        layout = replace(layout, codec="none", every=1, tau=0)
    violation = find_violated_rule(plan, layout)
    if violation:
        return Neighbor(change, None, violation)
    memory = peak_memory(plan.job, plan.cluster, layout)
    capacity = plan.cluster.gpu.memory_bytes
    if memory.high > capacity:
        needed = f"up to {format_bytes(memory.high)} of {format_bytes(capacity)}"
        return Neighbor(change, None, f"{memory.verdict(capacity)}: {needed}")
    other = timed_plan(plan.job, plan.cluster, layout, memory)
    return Neighbor(change, other.step_s / plan.step_s - 1, _describe_slowdown(plan.time, other.time))


def find_violated_rule(plan: Plan, layout: Layout) -> str:
    """Return the description of the rule that a layout violates, or "" if it is valid."""
    job, model = plan.job, plan.job.model
    checks = {
        "batch": job.global_batch % (layout.dp * layout.micro_batch) != 0,
        "tp island": layout.tp > plan.cluster.island,
        "shard pp": layout.shard > 1 and layout.pp > 1 and not job.trainer,
    }
    if isinstance(model, Transformer):
        checks["tp heads"] = model.heads % layout.tp != 0
        checks["pp layers"] = model.layers < layout.pp * layout.virtual
        checks["ep"] = (layout.dp * layout.cp) % layout.ep != 0
    else:
        checks["pp layers"] = layout.pp > 1 or layout.tp > 1
    shape = PipeShape(layout.pp, layout.micro_batches(job.global_batch), layout.virtual)
    checks["interleaved"] = layout.pp > 1 and not SCHEDULES.get(layout.schedule).legal(shape)
    return next((RULES[name] for name, broken in checks.items() if broken), "")


def _describe_slowdown(best: StepTime, other: StepTime) -> str:
    """Describe the part of the step whose time increased most."""
    increase = {word: getattr(other, name) - getattr(best, name) for name, word in STEP_PARTS.items()}
    word = max(increase, key=lambda w: increase[w])
    return f"{format_seconds(increase[word])} more for {word}" if increase[word] > 0 else "the same or less memory"


@dataclass(frozen=True)
class Alternative:
    """A training setup to compare with the best plan, such as fewer hosts, compression or LoRA.

    Args:
        plan: Its best plan, or None if it has none.
        note: What it changes, or why it has no plan.
    """

    name: str
    plan: Plan | None
    note: str


def alternatives(best: Plan, space: Space) -> list[Alternative]:
    """Return alternatives to a multi-host plan: fewer hosts and, on a slow link, `train` setups with less traffic."""
    job, cluster = best.job, best.cluster
    if cluster.host_count == 1:
        return []
    options: list[Alternative] = []
    if is_link_slow(best):
        baseline = best
        if job.trainer is None or not job.trainer.overrides_recipe:
            settings = replace(job.trainer or TrainerSettings(auto_boundary=True), overrides_recipe=True)
            job = replace(job, trainer=settings)
        if best.job.trainer is None:
            note = "the best layout that `train` runs as predicted"
            options.append(_search_alternative("all hosts", job, cluster, space, note))
            baseline = options[0].plan
        options += _low_traffic_alternatives(job, cluster, space, baseline)
    for name, count in ((FASTEST_ALONE, 1), (WITHOUT_SLOWEST, cluster.host_count - 1)):
        fewer = fastest_hosts(cluster, count)
        note = ", ".join(host.name for host in fewer.hosts) or f"{count} of {cluster.host_count} equal hosts"
        fixed = (("tp", str(best.layout.tp)),) if fewer.devices > MANY_DEVICES and job is best.job else ()
        options.append(_search_alternative(name, job, fewer, space, f"uses {note}", fixed))
    return options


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


def _low_traffic_alternatives(
    job: TrainingJob, cluster: Cluster, space: Space, baseline: Plan | None
) -> Iterator[Alternative]:
    """Yield alternatives that reduce network traffic, starting with the one that changes training least."""
    assert job.trainer is not None
    pretrained = job.trainer.pretrained
    job = replace(job, trainer=replace(job.trainer, keeps_sync=False))
    compressed = replace(space, codecs=(SLOW_LINK_CODEC,), everys=(1,), tau=0)
    local = replace(compressed, everys=(EVERY,), tau=TAU)
    rounds = f"averages the weights every {EVERY} steps, in 4 bits"
    counts = trainable_counts(job)
    groups = [[("4-bit gradients", job, compressed, "lossy, with error feedback"), ("local steps", job, local, rounds)]]
    if counts.embeddings and not job.compress_embeddings:
        everything = replace(job, compress_embeddings=True)
        groups[0].append(("local steps, 4-bit embeddings", everything, local, "also compresses embeddings and head"))
    if pretrained and not counts.lora_rank and not job.is_conv:
        lora = replace(job, trainable=lora_trainable(job.model, LORA_RANK))
        note = f"fine-tunes adapters of rank {LORA_RANK}"
        groups.append([("LoRA", lora, compressed, note), ("LoRA, local steps", lora, local, rounds)])
    for group in groups:
        to_beat = baseline.tokens_per_s if baseline else 0.0
        for name, changed, options, note in group:
            option = _search_alternative(name, changed, cluster, options, note)
            if option.plan is None or (option.plan.layout.replicas == 1 and changed.trainable == job.trainable):
                continue  # one replica has no exchange to compress
            if option.plan.tokens_per_s > MIN_SPEEDUP * to_beat:
                to_beat = option.plan.tokens_per_s
                yield option


def _search_alternative(
    name: str, job: TrainingJob, cluster: Cluster, space: Space, note: str, fixed: FixedChoices = ()
) -> Alternative:
    """Find an alternative's best plan, after rounding the global batch to a multiple of the device count."""
    state_bytes = job.model.params() * (job.width + job.trained_share * job.state_bytes)
    if state_bytes > cluster.devices * cluster.gpu.memory_bytes:
        return Alternative(name, None, "No plan fits in memory.")
    batch = max(1, round(job.global_batch / cluster.devices)) * cluster.devices
    if batch != job.global_batch:
        note += f"; {batch:,} samples per step"
    try:
        result = search(replace(job, global_batch=batch), cluster, space, top=1, fixed=fixed, advise=False)
    except ConfigError as error:
        return Alternative(name, None, error.problem)
    return Alternative(name, result.plans[0], note)
