"""Explain the best plan by comparing it with the layouts that differ from it in one setting."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.planner.cost.step import StepTime
from trainingkit.planner.layout import Layout
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import Transformer
from trainingkit.planner.schedule import SCHEDULES
from trainingkit.planner.schedule.registry import Shape
from trainingkit.planner.search import Plan
from trainingkit.planner.search.balance import batch_shares
from trainingkit.planner.search.fixed_choices import NAMES
from trainingkit.planner.search.search import Found, timed_plan
from trainingkit.planner.search.space import RULES

PARTS = {
    "busy_s": "work",
    "bubble_s": "the pipeline bubble",
    "exchange_s": "communication",
    "update_s": "the optimizer step",
    "straggle_s": "the slowest device",
}


@dataclass(frozen=True)
class Neighbour:
    """A layout that differs from the best in one setting. `lost` is its relative slowdown, or None if it cannot run."""

    change: str
    lost: float | None
    why: str


def neighbours(plan: Plan) -> list[Neighbour]:
    """Return the layouts that differ in one setting, fastest first and infeasible ones last."""
    found = [
        _evaluate(plan, change, layout)
        for change, layout in _single_changes(plan)
        if layout.dp * layout.cp % layout.shard_over == 0
    ]
    return sorted(found, key=lambda n: (n.lost is None, n.lost or 0.0))


def _single_changes(plan: Plan) -> Iterator[tuple[str, Layout]]:
    one = plan.layout
    yield from _other_shards(one)
    for micro in {one.micro_batch * 2, max(1, one.micro_batch // 2)} - {one.micro_batch}:
        yield f"micro-batch {micro}", replace(one, micro_batch=micro)
    if plan.job.is_conv:
        return
    for name, other in (("tp", "dp"), ("pp", "dp"), ("tp", "pp"), ("cp", "dp")):
        for first, second in ((name, other), (other, name)):
            if getattr(one, second) % 2 == 0 and not (first == "cp" and one.cp == 1):
                values = {first: getattr(one, first) * 2, second: getattr(one, second) // 2}
                yield f"{first} {values[first]}, {second} {values[second]}", replace(one, **values)
    for mode in ("none", "selective", "full"):
        if mode != one.recompute:
            yield f"recompute {mode}", replace(one, recompute=mode)
    if one.tp > 1 and plan.job.software.sequence_parallel:
        yield (
            f"sequence parallel {not one.sequence_parallel}",
            replace(one, sequence_parallel=not one.sequence_parallel),
        )
    for schedule, virtual in (("1f1b", 1), ("zb-h1", 1), ("zb-v", 2), ("interleaved", 2)):
        if one.pp > 1 and schedule != one.schedule:
            yield schedule, replace(one, schedule=schedule, virtual=virtual)


def _other_shards(one: Layout) -> Iterator[tuple[str, Layout]]:
    for shard in sorted({0, 1, 2, 3} - {one.shard}) if one.dp * one.cp > 1 else ():
        yield f"shard {shard}", replace(one, shard=shard, shard_group=0)


def _evaluate(plan: Plan, change: str, layout: Layout) -> Neighbour:
    if layout.replicas == 1:
        layout = replace(layout, codec="none", every=1, tau=0)
    refusal = find_violated_rule(plan, layout)
    if refusal:
        return Neighbour(change, None, refusal)
    memory = peak_memory(plan.job, plan.cluster, layout)
    have = plan.cluster.gpu.memory_bytes
    if memory.high > have:
        return Neighbour(
            change, None, f"{memory.verdict(have)}: up to {format_bytes(memory.high)} of {format_bytes(have)}"
        )
    other = timed_plan(plan.job, plan.cluster, layout, memory)
    return Neighbour(change, other.step_s / plan.step_s - 1, _describe_slowdown(plan.time, other.time))


def find_violated_rule(plan: Plan, layout: Layout) -> str:
    """Return the description of the rule that a layout violates, or "" if it is valid."""
    job, model = plan.job, plan.job.model
    checks = {
        "batch": job.global_batch % (layout.dp * layout.micro_batch) != 0,
        "tp island": layout.tp > plan.cluster.island,
        "shard pp": layout.shard > 1 and layout.pp > 1,
    }
    if isinstance(model, Transformer):
        checks["tp heads"] = model.heads % layout.tp != 0
        checks["pp layers"] = model.layers < layout.pp * layout.virtual
        checks["ep"] = (layout.dp * layout.cp) % layout.ep != 0
    else:
        checks["pp layers"] = layout.pp > 1 or layout.tp > 1
    shape = Shape(layout.pp, layout.micro_batches(job.global_batch), layout.virtual)
    checks["interleaved"] = layout.pp > 1 and not SCHEDULES.get(layout.schedule).legal(shape)
    return next((RULES[name] for name, broken in checks.items() if broken), "")


def _describe_slowdown(best: StepTime, other: StepTime) -> str:
    """Describe the part of the step whose time increased most."""
    grown = {word: getattr(other, name) - getattr(best, name) for name, word in PARTS.items()}
    word = max(grown, key=lambda w: grown[w])
    return f"{format_seconds(grown[word])} more for {word}" if grown[word] > 0 else "the same or less memory"


def reasons(found: Found) -> list[str]:
    """Return sentences on why the best plan wins, what it costs, and which rules excluded other layouts."""
    plan = found.plans[0]
    time = plan.time
    share = {word: getattr(time, name) / time.step_s for name, word in PARTS.items()}
    spent = ", ".join(f"{value:.0%} {word}" for word, value in share.items() if value >= 0.005)
    text = [f"Step time breakdown: {spent}."]
    text += [*plan.cluster.calibration.notes, *_cautions(found)]
    text += [alone] if (alone := one_device(plan)) else []
    too_big = f", and at least {found.too_big:,} do not fit in memory" if found.too_big else ""
    text.append(
        f"{found.considered:,} layouts are legal; {found.timed:,} were simulated{too_big}. Any others were pruned "
        "because even their lower bound is slower than the last plan shown."
    )
    cut = sorted(found.cut.items(), key=lambda item: -item[1])
    text += [f"Excluded {count} times: {RULES[name]}." for name, count in cut]
    return text


def _cautions(found: Found) -> Iterator[str]:
    """Describe unequal hosts and tight memory."""
    plan = found.plans[0]
    shares, factor = batch_shares(plan.job, plan.cluster, plan.layout)
    rates = [host.device_rate for host in plan.cluster.hosts]
    if factor < 1:
        yield f'With balance = "auto", the ranks take about {", ".join(map(str, shares))} samples per micro-batch.'
    elif rates and max(rates) > 1.1 * min(rates):
        yield "The hosts differ in speed, and this prediction assumes the pace of the slowest."
    if plan.verdict == "tight":
        yield "No plan is certain to fit in memory, so the tight ones are shown. Try a few steps first."
    if tight := found.faster_tight:
        fix = ",".join(f"{name}={getattr(tight.layout, name)}" for name in NAMES).lower()
        yield f"A plan with tight memory takes {format_seconds(tight.step_s)} per step: --fix {fix}"


def one_device(plan: Plan) -> str:
    """Return advice for the case that the model fits on a single device."""
    layout = Layout(dp=plan.layout.devices, micro_batch=1)
    fits = peak_memory(plan.job, plan.cluster, layout).high <= plan.cluster.gpu.memory_bytes
    if not fits:
        return ""
    if plan.layout.tp == plan.layout.pp == plan.layout.cp == 1:
        return "This model fits one device: use data parallel only."
    return "This model fits one device; data parallel alone would work, and this is faster."
