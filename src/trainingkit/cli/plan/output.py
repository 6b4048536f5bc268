"""Print the ranked plans and their explanation."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from trainingkit.cli.tables import print_table
from trainingkit.planner.alternatives import FASTEST_ALONE, MIN_SPEEDUP, WITHOUT_SLOWEST
from trainingkit.planner.answer_table import limits
from trainingkit.planner.planfile import train_options
from trainingkit.report.plantables import alternatives_table, failures_table, neighbours_table, plans_table

if TYPE_CHECKING:
    from trainingkit.planner import Answer


def print_answer(answer: Answer, target_tokens: float | None, *, explain: bool, mtbf_s: float | None = None) -> None:
    """Print the plans. `explain` adds similar layouts and the rules that excluded others."""
    print_table(plans_table(answer, target_tokens))
    _print_fewer_hosts(answer)
    reasons = answer.reasons()
    if explain:
        print_table(neighbours_table(answer))
    shown = reasons if explain else [line for line in reasons if not line.startswith("Excluded ")]
    for line in (*shown, *limits(answer, target_tokens)):
        sys.stdout.write(line + "\n")
    if answer.alternatives():
        sys.stdout.write("\n")
        print_table(alternatives_table(answer))
    if mtbf_s is not None:
        sys.stdout.write("\n")
        print_table(failures_table(answer, mtbf_s))
    _print_train_options(answer)
    if not explain:
        sys.stdout.write("Add --explain to compare similar layouts and see why others were excluded.\n")


def _print_fewer_hosts(answer: Answer) -> None:
    """Point out an alternative that is faster because it uses fewer hosts."""
    speedups = {
        each.name: each.plan.tokens_per_s / answer.best.tokens_per_s
        for each in answer.alternatives()
        if each.plan and each.name in (FASTEST_ALONE, WITHOUT_SLOWEST)
    }
    name, speedup = max(speedups.items(), key=lambda item: item[1], default=("", 0.0))
    if speedup > MIN_SPEEDUP:
        sys.stdout.write(f'These plans use all hosts. The alternative "{name}" is {speedup:.1f} times as fast.\n')


def _print_train_options(answer: Answer) -> None:
    """Print the options of the plans that were predicted for `trainingkit train`."""
    named = [("plan 1", answer.best), *((each.name, each.plan) for each in answer.alternatives())]
    lines = [f"  {name}: {train_options(plan)}\n" for name, plan in named if plan and plan.job.trainer]
    if lines:
        sys.stdout.write("\nOptions for `trainingkit train RECIPE` on the first host:\n" + "".join(lines))
