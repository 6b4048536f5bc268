"""Convert the planner's answer to plain values for JSON output and HTML reports."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from trainingkit.planner.ceiling import ceiling
from trainingkit.planner.failures import MODEL_NOTE
from trainingkit.planner.interface import Answer
from trainingkit.planner.planfile import plan_table

HEADLINE_HOURS = 36.0


def answer_table(answer: Answer, target_tokens: float | None, mtbf_s: float | None = None) -> dict[str, Any]:
    """Return the ranked plans, the alternatives to the best one, the explanations and the cluster's limits."""
    table: dict[str, Any] = {
        "plans": [plan_table(plan) for plan in answer.plans],
        "reasons": answer.reasons(),
        "neighbours": [asdict(neighbour) for neighbour in answer.neighbours()],
        "alternatives": [
            {"name": each.name, "note": each.note, "plan": each.plan and plan_table(each.plan)}
            for each in answer.alternatives()
        ],
        "limits": limits(answer, target_tokens),
    }
    if target_tokens:
        table["target"] = {
            "tokens": target_tokens,
            "days": [plan.days_to(target_tokens) for plan in answer.plans],
            "price": [plan.price_to(target_tokens) for plan in answer.plans],
        }
    if mtbf_s is not None:
        estimates = [asdict(each) for each in answer.failures(mtbf_s)]
        table["failure_model"] = {"note": MODEL_NOTE, "mtbf_s": mtbf_s, "estimates": estimates}
    return table


def limits(answer: Answer, target_tokens: float | None) -> list[str]:
    """Describe the upper bound on throughput, assuming 100% of the GPUs' peak FLOP/s."""
    if answer.cluster.workers is not None or len({host.gpu.name for host in answer.cluster.hosts}) > 1:
        return []
    top = ceiling(answer.job, answer.cluster)
    devices, gpu = answer.cluster.devices, answer.cluster.gpu
    unit = "images" if answer.job.is_conv else "tokens"
    precision = answer.job.precision
    text = [
        f"At 100 % of the data sheet's peak ({gpu.peak_rate(precision) / 1000000000000.0:.0f} TFLOP/s), {devices:,} x "
        f"{gpu.name} process {_abbreviate(top.tokens_in(HEADLINE_HOURS))} {unit} in {HEADLINE_HOURS:.0f} hours. "
        "This is a hard upper limit.",
        f"The fastest large matmuls reach {gpu.rate(precision) / gpu.peak_rate(precision):.0%} of that peak, and no "
        "prediction exceeds this.",
    ]
    if target_tokens:
        days = top.days_for(target_tokens)
        text.append(f"{_abbreviate(target_tokens)} {unit} take at least {days:.3g} days at 100 % of the peak.")
    return text


def _abbreviate(value: float) -> str:
    for size, letter in ((1e12, "T"), (1e9, "B"), (1e6, "M")):
        if value >= size:
            return f"{value / size:.3g} {letter}"
    return f"{value:.3g}"
