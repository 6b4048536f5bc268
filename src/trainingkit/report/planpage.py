"""Render a plan as an HTML report with summary cards, a timeline, memory use and tables."""

from __future__ import annotations

import datetime

from markupsafe import Markup

from trainingkit.cluster.machine import describe_versions
from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.planner import Answer
from trainingkit.planner.answer_table import limits
from trainingkit.planner.cluster.hosts import describe_hosts
from trainingkit.planner.planfile import train_sentence
from trainingkit.report.assets import asset, plotly, template
from trainingkit.report.figures.plan import describe, memory_by_stage, parts_of_plans, timeline
from trainingkit.report.headline import Card
from trainingkit.report.page import drawing, script_json
from trainingkit.report.plantables import (
    alternatives_table,
    failures_table,
    memory_table,
    neighbours_table,
    plans_table,
)


def render_plan(answer: Answer, target_tokens: float | None, mtbf_s: float | None = None) -> str:
    """Return the plan's report as HTML that loads no external resources."""
    plan = answer.best
    plots = [timeline(plan), memory_by_stage(plan), parts_of_plans(answer.plans)]
    optional = [alternatives_table(answer)] if answer.alternatives() else []
    optional += [] if mtbf_s is None else [failures_table(answer, mtbf_s)]
    cluster = answer.cluster
    devices = describe_hosts(cluster) if cluster.hosts else f"{cluster.devices:,} x {cluster.gpu.name}"
    return template("figures.html").render(
        kind="plan",
        pictures="Charts",
        name=f"{answer.job.model.name} on {devices}",
        date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
        command=describe(plan),
        status="done",
        status_words="predicted, not measured",
        cards=cards_of(answer, target_tokens),
        warnings=[*limits(answer, target_tokens), train_sentence(plan), *answer.reasons()[1:]],
        plots=plots,
        tables=[plans_table(answer, target_tokens), *optional, neighbours_table(answer), memory_table(plan)],
        trainingkit_version=describe_versions()["trainingkit"],
        css=Markup(asset("page.css")),
        script=Markup(asset("page.js")),
        plotly=plotly(),
        figures_json=Markup(script_json([drawing(plot) for plot in plots if plot.data])),
    )


def cards_of(answer: Answer, target_tokens: float | None) -> list[Card]:
    """Return the summary cards for speed, memory, duration and cost."""
    plan = answer.best
    low, high = plan.bar_s
    unit = "images" if answer.job.is_conv else "tokens"
    cards = [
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
        Card(
            "Does it fit?",
            format_bytes(plan.memory.total),
            (
                f"Up to {format_bytes(plan.memory.high)} of {format_bytes(plan.cluster.gpu.memory_bytes)} on the rank "
                f"that needs the most: {plan.verdict}.",
            ),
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
