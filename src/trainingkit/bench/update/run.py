"""The entry point of the update benchmark: large-model updates, loop overhead, and the quality of 8-bit states."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path
from typing import Any

from trainingkit.bench.paired import aa
from trainingkit.bench.result import Check, Result, describe_aa, make_check, make_result
from trainingkit.bench.update import around, large, small_states
from trainingkit.core.status import Pace, Show, ignore

SHARES = {"large": 0.4, "around": 0.2}
"""The fractions of the time limit for the first two parts. The training runs get the remainder."""
NOTES = ["Recipes use torch's fused optimizer kernel, so they can match its speed but not exceed it."]


def run(*, models: tuple[str, ...], minutes: float, seeds: int, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Args:
        models: Keys of `large.MODELS`.
        minutes: The total time budget.
        seeds: The number of seeds for comparing 8-bit and fp32 optimizer states.
        command: The command that reproduces the result.
        show: Called with the progress.
    """
    began_s, pace = time.monotonic(), Pace(show)
    checks: list[Check] = []
    notes = list(NOTES)
    rows: list[dict[str, Any]] = []
    for number, name in enumerate(models):
        pace(f"updates of {name}", 0.0)
        measured = large.measure(name, budget_s=60 * minutes * SHARES["large"] / len(models))
        checks += large.checks(name, measured)
        rows += large.rows(name, measured)
        pace(f"updates of {name}", (number + 1) / len(models))
    with tempfile.TemporaryDirectory() as folder:
        pace("steps of 30 ms", 0.0)
        share = SHARES["around"] if models or seeds else 1.0
        plan, turns, facts = around.measure(Path(folder), budget_s=60 * minutes * share)
        cost = turns.ratio(around.KIT, around.PLAIN)
        checks.append(make_check("step_cost", cost, "<= 1.01"))
        rows += [{"part": "step", "way": name, "median_s": turns.median_s(name)} for name in plan.core]
        left_s = 60 * minutes - (time.monotonic() - began_s)
        losses = small_states.measure(Path(folder), seeds=seeds, budget_s=left_s, report=pace)
    if losses:
        gap = small_states.gap(losses)
        checks.append(make_check("state_loss_gap", gap, "<= 0.005", bounds="90 % interval of the mean over seeds"))
        apart = f"{100 * small_states.noise(losses):.2f} %"
        notes.append(
            f"Noise level: two fp32 runs whose initial weights differ by one part in a million end {apart} apart."
        )
    return make_result(
        "update",
        command=command,
        checks=checks,
        rows=rows + losses,
        aa=describe_aa(aa(plan, turns), turns.rounds, around.PLAIN),
        facts={"models": ", ".join(models), **facts},
        notes=notes,
    )
