"""Render a plan as an HTML report.

Besides summary cards and tables, it plots the pipeline schedule, the memory per stage, and the time breakdown of the
best plans.
"""

from __future__ import annotations

import datetime
from typing import Any

from trainingkit.cluster.machine import describe_versions
from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.planner import Answer
from trainingkit.planner.cluster.spec import describe_hosts
from trainingkit.planner.explain import cautions
from trainingkit.planner.memory import stage_memory
from trainingkit.planner.output import describe_layout, fit_answer, limits, runs_with_train, train_sentence
from trainingkit.planner.schedule.events import Event, simulate
from trainingkit.planner.search import Plan
from trainingkit.planner.search.ranking import sharded_costs
from trainingkit.report import plan_tables
from trainingkit.report.cards import Card
from trainingkit.report.figures.style import Figure, axes, label, numbers
from trainingkit.report.page import render_template
from trainingkit.report.tables import Table

WORK_COLORS = {"F": "#56b4e9", "B": "#0072b2", "W": "#009e73"}
WORK_NAMES = {"F": "forward", "B": "backward", "W": "backward, weights"}
MEMORY_COLORS = {
    "weights": "#0072b2",
    "gradients": "#56b4e9",
    "states": "#009e73",
    "activations": "#e69f00",
    "logits": "#f0e442",
    "buffers": "#cc79a7",
    "outside": "#999999",
}
TIME_COLORS = {
    "busy_s": ("work", "#0072b2"),
    "bubble_s": ("pipeline bubble", "#d55e00"),
    "exchange_s": ("communication", "#e69f00"),
    "update_s": ("update", "#cc79a7"),
    "straggle_s": ("slowest device", "#999999"),
}
MAX_MICRO_BATCHES, MAX_STAGES = 16, 16


def render_plan(answer: Answer, target_tokens: float | None, mtbf_s: float | None = None) -> str:
    """Return the plan's report as HTML that loads no external resources."""
    plan = answer.best
    plots = [memory_by_stage(plan), step_time_breakdown(answer.plans)]
    if plan.layout.pp > 1:
        plots.append(timeline(plan))
    tables = [plan_tables.plans_table(answer, target_tokens)]
    tables += [plan_tables.alternatives_table(answer)] if answer.alternatives() else []
    tables += [] if mtbf_s is None else [plan_tables.failures_table(answer, mtbf_s)]
    warnings = list(cautions(answer.found))
    remarks = [("search", line) for line in answer.reasons()[1:] if line not in warnings]
    remarks += [("limit", line) for line in limits(answer, target_tokens)]
    notes = Table("About this prediction", ("topic", "note"), tuple(remarks))
    cluster = answer.cluster
    devices = describe_hosts(cluster) if cluster.hosts else f"{cluster.devices:,} x {cluster.gpu.name}"
    return render_template(
        "figures.html",
        plots,
        kind="plan",
        pictures="Charts",
        name=f"{answer.job.model.name} on {devices}",
        date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
        command=describe_layout(plan),
        status="done",
        status_words="predicted, not measured",
        cards=plan_cards(answer, target_tokens),
        warnings=warnings,
        plots=plots,
        tables=[*tables, plan_tables.neighbors_table(answer), memory_table(plan), notes],
        trainingkit_version=describe_versions()["trainingkit"],
    )


def plan_cards(answer: Answer, target_tokens: float | None) -> list[Card]:
    """Return the summary cards for memory, the trainer, speed, duration and cost."""
    plan = answer.best
    low, high = plan.bar_s
    unit = "images" if answer.job.is_conv else "tokens"
    verdict, needs = fit_answer(plan)
    cards = [
        Card("Does it fit?", verdict, (needs,)),
        Card(
            "Does TrainingKit run it?",
            "Yes" if runs_with_train(plan) else "No",
            (train_sentence(plan).replace("`", ""),),
        ),
        Card(
            "How long is a step?",
            format_seconds(plan.step_s),
            (f"Between {format_seconds(low)} and {format_seconds(high)} in nine of ten runs.", answer.reasons()[0]),
        ),
        Card(
            "What is the throughput?",
            format_count(plan.tokens_per_s),
            (f"{plan.mfu:.1%} of the data sheet's peak, {plan.of_achievable:.1%} of the achievable matmul rate.",),
            unit=f"{unit}/s",
        ),
    ]
    if target_tokens:
        price = plan.price_to(target_tokens)
        more = () if price is None else (f"At the cluster's price: {price:,.0f}.",)
        sentence = f"For {format_count(target_tokens)} {unit}, assuming no failures."
        cards.append(
            Card("How long does training take?", f"{plan.days_to(target_tokens):.3g}", (sentence, *more), unit="days")
        )
    return cards


def timeline(plan: Plan) -> Figure:
    """Plot one step's pipeline schedule. With many micro-batches, show only its start and end."""
    layout = plan.layout
    title = "Pipeline schedule"
    all_micros = layout.micro_batches(plan.job.global_batch)
    micros = min(all_micros, max(layout.pp, MAX_MICRO_BATCHES - MAX_MICRO_BATCHES % layout.pp))
    costs = sharded_costs(plan.job, plan.cluster, layout)
    events = [e for e in simulate(layout.schedule, costs, micros) if e.stage < MAX_STAGES]
    data = []
    for kind, name in WORK_NAMES.items():
        if of_kind := [e for e in events if e.work.kind == kind]:
            data.append(_schedule_bars(kind, name, of_kind))
    plot_layout = axes("seconds", "stage") | {"barmode": "overlay", "bargap": 0.15}
    plot_layout["yaxis"] |= {"autorange": "reversed", "dtick": 1}
    micros_note = "" if micros == all_micros else f" Only {micros} of {all_micros:,} micro-batches are drawn."
    stages_note = "" if layout.pp <= MAX_STAGES else f" Only {MAX_STAGES} of {layout.pp} stages are drawn."
    caption = f"Each bar is one micro-batch in one chunk of layers; gaps are idle time.{micros_note}{stages_note}"
    return Figure("timeline", title, caption, data, plot_layout, height=min(620, 120 + 34 * min(layout.pp, MAX_STAGES)))


def _schedule_bars(kind: str, name: str, events: list[Event]) -> dict[str, Any]:
    return {
        "type": "bar",
        "orientation": "h",
        "name": name,
        "y": [e.stage for e in events],
        "base": numbers(e.start_s for e in events),
        "x": numbers(e.end_s - e.start_s for e in events),
        "marker": {"color": WORK_COLORS[kind], "line": {"width": 0.5, "color": "#ffffff"}},
        "text": [label(f"micro-batch {e.work.micro}, chunk {e.work.chunk}") for e in events],
        "textposition": "none",
        "hovertemplate": "%{text}<br>%{x:.3g} s<extra>" + name + "</extra>",
    }


def memory_by_stage(plan: Plan) -> Figure:
    """Plot the memory of one rank per stage against the device's capacity."""
    stages = list(range(plan.layout.pp))
    memories = [stage_memory(plan.job, plan.cluster, plan.layout, stage) for stage in stages]
    data: list[dict[str, Any]] = [
        {
            "type": "bar",
            "name": part,
            "x": stages,
            "y": numbers(getattr(memory, part) / 1e9 for memory in memories),
            "marker": {"color": color, "line": {"width": 0}},
        }
        for part, color in MEMORY_COLORS.items()
    ]
    high = {
        "mode": "markers",
        "type": "scatter",
        "name": "upper bound",
        "marker": {"symbol": "line-ew-open", "size": 14},
    }
    data.append({**high, "x": stages, "y": numbers(memory.high / 1e9 for memory in memories)})
    capacity_gb = plan.cluster.gpu.memory_bytes / 1e9
    line = {"dash": "dash", "color": "#d55e00"}
    edge = {"type": "scatter", "mode": "lines", "name": "device capacity", "line": line}
    data.append({**edge, "x": [-0.5, len(stages) - 0.5], "y": [capacity_gb, capacity_gb]})
    plot_layout = axes("stage", "GB per rank", rangemode="tozero") | {"barmode": "stack", "bargap": 0.2}
    plot_layout["xaxis"] |= {"tickformat": "d", "range": [-0.5, len(stages) - 0.5]}
    plot_layout["xaxis"] |= {"dtick": 1} if len(stages) <= MAX_STAGES else {}
    caption = "A plan fits if its upper bound does."
    if len(stages) > 1:
        caption += " Early stages hold more micro-batches, and the last holds the logits."
    return Figure("memory", "Memory by stage", caption, data, plot_layout, height=360)


def step_time_breakdown(plans: list[Plan]) -> Figure:
    """Plot the step time breakdown of the best plans."""
    names = [str(place) for place in range(1, len(plans) + 1)]
    data = [
        {
            "type": "bar",
            "name": word,
            "x": names,
            "y": numbers(getattr(plan.time, part) for plan in plans),
            "marker": {"color": color, "line": {"width": 0}},
            "text": [label(describe_layout(plan)) for plan in plans],
            "textposition": "none",
            "hovertemplate": "%{text}<br>%{y:.3g} s<extra>" + word + "</extra>",
        }
        for part, (word, color) in TIME_COLORS.items()
    ]
    plot_layout = axes("plan", "seconds per step", rangemode="tozero") | {"barmode": "stack", "bargap": 0.2}
    plot_layout["xaxis"]["type"] = "category"
    caption = f"The best plan takes {format_seconds(plans[0].step_s)}; hover for the layout."
    return Figure("parts", "Step time breakdown of the best plans", caption, data, plot_layout, height=340)


def memory_table(plan: Plan) -> Table:
    """Break down the memory of the rank that uses the most."""
    memory = plan.memory
    names = ("weights", "gradients", "states", "activations", "logits", "buffers", "outside")
    rows = tuple((name, format_bytes(getattr(memory, name))) for name in names)
    total = f"{format_bytes(memory.total)}, from {format_bytes(memory.low)} to {format_bytes(memory.high)}"
    note = f"Total: {total}; the device has {format_bytes(plan.cluster.gpu.memory_bytes)}."
    return Table("Peak memory per rank", ("part", "bytes"), rows, note)
