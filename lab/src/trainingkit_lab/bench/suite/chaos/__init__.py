"""Measure the training time lost when hosts are killed, leave, freeze, disconnect, fill their disk or join.

It runs `trainingkit train --hosts MIN:MAX` and `trainingkit join` on simulated hosts with separate disks, beside a
torchrun restart and, if it is installed, torchft. It needs Linux, and root or user namespaces.

Examples:
  trainingkit bench chaos --json chaos.json
  trainingkit bench chaos --parts kills,torchrun --kills 4 --scale tiny
  trainingkit bench chaos --parts kills,leaves,goodput --delay 20ms
  trainingkit bench chaos --parts tunnel,relay
  trainingkit bench chaos --parts overnight --duration 5
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from trainingkit_lab.bench.benchmark import Benchmark, Context
from trainingkit_lab.bench.result import Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import Interval, median_interval
from trainingkit_lab.bench.store import stdlib_digest
from trainingkit_lab.bench.suite.chaos.settings import (
    DEFAULT_PARTS,
    HOSTS,
    INVITED_PARTS,
    JOINS,
    KILL,
    LEAVE,
    OVERNIGHT,
    OVERNIGHT_PARTS,
    OVERNIGHT_PLAIN,
    PARTS,
    SILENCE,
    ChaosSettings,
    Findings,
    Outcome,
)
from trainingkit_lab.bench.workers import TimeLimit, create_log_folder

RIVALS = ("torchrun", "torchft")
NOTES = [
    "A pause is the longest gap between two steps of the remaining hosts, minus their usual step time. It "
    "includes the interrupted step. For a freeze or a partition it includes the grace period.",
    "goodput is the fraction of a minute with one kill and one rejoin that was spent on steps, each counted at its "
    "undisturbed duration on the hosts that trained it. The minute is extended if the rejoin takes longer.",
    "loss_gap is the distance from the undisturbed run of the same seed, divided by the range of all seeds.",
]


def measure(settings: ChaosSettings, context: Context) -> tuple[Findings, TimeLimit]:
    """Run the parts of the benchmark that `--parts` selects, until Ctrl-C or the time limit.

    Raises:
        ConfigError: If `--folder` cannot be created.
        ClusterError: If this machine cannot simulate hosts, or a run does not start.
    """
    from trainingkit_lab.bench.suite.chaos.lab_run import Experiment
    from trainingkit_lab.bench.suite.chaos.parts import MEASURE

    findings, chosen = Findings(), settings.parts or DEFAULT_PARTS
    minutes = settings.minutes + settings.duration * len(settings.overnight_parts)
    with tempfile.TemporaryDirectory(prefix="chaos-") as temporary, TimeLimit(minutes) as limit:
        folder = create_log_folder(settings.folder) if settings.folder else Path(temporary)
        for part in PARTS:
            if part in chosen or (part == "goodput" and "loss" in chosen):
                began_s = time.monotonic()
                MEASURE[part](Experiment(settings, findings, folder, context.show, context.store))
                findings.part_seconds[part] = round(time.monotonic() - began_s)
    context.store.stamp("faults", stdlib_digest())
    return findings, limit


def summarize(settings: ChaosSettings, measured: tuple[Findings, TimeLimit]) -> Result:
    """Build the checks, and one row per fault."""
    findings, limit = measured
    optional = {
        "replica_comparisons": len(findings.comparisons),
        "goodput_of_all_hosts": findings.of_all_hosts,
        "final_loss": findings.loss,
        "undisturbed_losses": findings.seed_losses,
        "overnight_losses": findings.overnight_losses,
    }
    notes = [*(f"A run hung. {hang}" for hang in findings.hangs), *findings.notes]
    notes += NOTES[:1] if settings.overnight_parts and not findings.goodput else NOTES
    if losses := findings.overnight_losses:
        notes.append(f"The final loss was {losses[0]:.7f} with mishaps, and {losses[1]:.7f} without.")
    rows = [_fault_row(outcome) for outcome in findings.outcomes]
    facts = settings.facts() | {name: value for name, value in optional.items() if value}
    facts["part_seconds"] = findings.part_seconds
    checks = [*_overnight_checks(findings, settings.duration), *_build_checks(findings)]
    result = make_result("chaos", checks=checks, rows=rows, facts=facts, notes=notes)
    return limit.annotate(result, "later parts")


def _build_checks(findings: Findings) -> list[Check]:
    ours = [outcome for outcome in findings.outcomes if outcome.series not in RIVALS]
    pauses = {part: [each.pause_s for each in findings.outcomes if each.series == part] for part in PARTS}
    checks = []
    if pauses["kills"]:
        checks.append(make_check("pause_median_s", median_interval(pauses["kills"]), "<= 1.5", unit="s"))
    if pauses["local-kills"]:
        checks.append(_range_check("pause_median_s@local steps", pauses["local-kills"], "<= 1.5", "s"))
    checks += _change_checks([outcome for outcome in ours if outcome.series not in OVERNIGHT_PARTS])
    if ours or findings.hangs:
        checks.append(_zero_count_check("steps_lost", sum(outcome.steps_lost for outcome in ours)))
        checks.append(_zero_count_check("hangs", len(findings.hangs)))
    if findings.comparisons:
        checks.append(_zero_count_check("unequal_replicas", findings.comparisons.count(False)))
    if findings.sample_counts:
        checks.append(_zero_count_check("wrong_data_positions", findings.sample_counts.count(False)))
    if findings.split_steps is not None:
        checks.append(_zero_count_check("steps_of_a_cut_off_host", findings.split_steps))
    if findings.runs_without_hub:
        checks.append(_range_check("runs_without_hub", findings.runs_without_hub, "<= 1", "count"))
        checks.append(_zero_count_check("unsaved_without_hub", sum(findings.unsaved_without_hub)))
    if named := [outcome.named_s for outcome in ours if outcome.named_s is not None]:
        checks.append(_range_check("named_s", named, "<= 5", "s"))
    if findings.goodput:
        checks.append(_range_check("goodput", findings.goodput, ">= 0.9", "ratio"))
    if findings.loss is not None and len(set(losses := findings.seed_losses)) > 1:
        gap = abs(findings.loss - losses[0]) / (max(losses) - min(losses))
        checks.append(_range_check("loss_gap", [gap], "<= 1", "ratio"))
    return checks


def _overnight_checks(findings: Findings, duration: int) -> list[Check]:
    """Build the overnight checks: fault count, finished hosts, pause lengths, and loss against a fault-free run."""
    checks = []
    for part, mishaps in findings.mishaps.items():
        checks.append(_range_check(f"mishaps@{part}", [mishaps], f">= {duration}", "count"))
        checks.append(_range_check(f"finished_hosts@{part}", [findings.finished_hosts[part]], f">= {HOSTS}", "count"))
    own = [each for each in findings.outcomes if each.series == OVERNIGHT]
    for name, prefixes, goal in ((KILL, KILL, "<= 1.5"), ("join", JOINS, "<= 2"), (SILENCE, SILENCE, "<= 15")):
        if pauses := [each.pause_s for each in own if each.fault.startswith(prefixes)]:
            checks.append(_range_check(f"{name}_pause_median_s", [statistics.median(pauses)], goal, "s"))
    if OVERNIGHT_PLAIN in findings.mishaps:
        loss, undisturbed = findings.overnight_losses or (0.0, 1.0)  # a run without a final loss fails the check
        checks.append(_range_check("relative_loss_error", [abs(loss / undisturbed - 1)], "<= 0.0001", "ratio"))
    return checks


def _change_checks(outcomes: Sequence[Outcome]) -> list[Check]:
    """Check how long training pauses when a host joins or leaves, with separate checks for hosts behind NAT."""
    checks = []
    for suffix, is_invited in (("", False), ("@tunnel", True)):
        own = [each for each in outcomes if (each.series in INVITED_PARTS) == is_invited]
        for name, prefixes, goal in (("join_pause_s", JOINS, "<= 2"), ("leave_pause_s", LEAVE, "<= 1.5")):
            if pauses := [each.pause_s for each in own if each.fault.startswith(prefixes)]:
                checks.append(_range_check(name + suffix, pauses, goal, "s"))
    return checks


def _range_check(name: str, values: Sequence[float], goal: str, unit: str) -> Check:
    """Build a check that passes if all `values` meet the goal, for samples too small for a confidence interval."""
    return make_check(name, Interval.spanning(values, statistics.median), goal, unit=unit, bounds="range")


def _zero_count_check(name: str, count: int) -> Check:
    return _range_check(name, [count], "<= 0", "count")


def _fault_row(outcome: Outcome) -> dict[str, Any]:
    return {name: round(value, 3) if isinstance(value, float) else value for name, value in vars(outcome).items()}


BENCHMARK = Benchmark(ChaosSettings, measure, summarize, smallest="--parts kills --kills 1 --scale tiny")
