"""Summarize a sweep: one row per task and scheme, and checks of the quality reached within fixed bit budgets."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.result import Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.stats import mean_interval
from trainingkit_lab.bench.suite.frontier.forms import FP32_BITS
from trainingkit_lab.bench.suite.frontier.schemes import Scheme, reference_of
from trainingkit_lab.bench.suite.frontier.sweep import UNITS, CachedRun, Point, frontier, gap
from trainingkit_lab.bench.suite.frontier.tasks import find_task

NOTES = [
    "Workers are simulated in one process. Messages decode to the same values as real messages of that size.",
    "Bits are those that one worker sends per trainable parameter and step, averaged over the whole run. They "
    "include the warm-up and 16 bits for each exempt parameter (vectors, tiny tensors, embeddings, heads). Carried "
    "bits count only the compressed tensors, which is what a large model approaches.",
    "The gap is measured against dense fp32 gradients with the same optimizer and seed. Its 90 % interval is "
    "Student's t interval over the seeds, so it needs at least two seeds.",
    "The frontier includes only the rows with the task's largest number of seeds, since other rows may be lucky.",
    "A coder's own random numbers (stochastic rounding, indices, rotation signs) do not depend on the seed.",
    "Presets follow published settings, with these differences. All: four workers, short runs, exempt tensors in "
    "bf16. DGC: AdamW, a final density of 1.56 %, two warm-up densities. SparseLoCo, MuLoCo, DGC: the shard's owner "
    "re-encodes the mean, whereas the papers all-gather. DiLoCo: every 20 steps, with the outer step on compressed "
    "tensors only. 1-bit Adam: no frozen second moment.",
    "Each check uses the scheme with the smallest mean gap within its bit budget. Picking the best of many is "
    "optimistic, and the interval does not correct for that.",
]


@dataclass(frozen=True)
class Claim:
    """A goal for model quality, to be met by a task's best compression scheme within a budget of `max_bits`."""

    name: str
    task: str
    max_bits: float
    goal: str
    unit: str
    is_share: bool = False
    """Whether the goal is a percentage of the baseline's metric rather than a gap."""


CLAIMS = (
    Claim("decoder_gap", "decoder", FP32_BITS / 20, "<= 0.5", "%"),
    Claim("resnet_gap", "resnet", FP32_BITS / 20, "<= 0.3", "points"),
    Claim("bert_gap", "bert", FP32_BITS / 20, "<= 0.3", "points"),
    Claim("resnet_kept_at_87", "resnet", 0.13 * FP32_BITS, ">= 99.2", "% of dense", is_share=True),
    Claim("bert_loss_at_92", "bert", 0.08 * FP32_BITS, "<= 0.3", "points"),
)


def summarize_runs(runs: Sequence[CachedRun], schemes: Mapping[str, Scheme], facts: Mapping[str, Any]) -> Result:
    """Build the result from all runs, including their baselines. `facts` describes the sweep.

    Raises:
        ConfigError: If a value is invalid, or runs of one task used different data.
    """
    _require_same_data(runs)
    rows = [row for task in dict.fromkeys(run.task for run in runs) for row in _rows(task, runs, schemes)]
    checks, chosen, notes = [], {}, list(NOTES)
    for claim in CLAIMS:
        of_task = [row for row in rows if row["task"] == claim.task and row["gap"] is not None]
        if not (eligible := [row for row in of_task if row["bits"] <= claim.max_bits]):
            notes.append(f"{claim.name} is not judged: no scheme in the sweep meets the bit budget on {claim.task}.")
            continue
        best = min(eligible, key=lambda row: (-len(row["gaps"]), row["gap"]))  # among those with the most seeds
        samples = best["gaps"]
        if claim.is_share:
            samples = [100 * value / (value + drop) for value, drop in zip(best["values"], samples, strict=True)]
        checks.append(make_check(claim.name, mean_interval(samples), claim.goal, unit=claim.unit))
        chosen[claim.name] = f"{best['label']}, at most {claim.max_bits:.3g} bits"
    facts = {**facts, "best": chosen, **_facts(runs)}
    return make_result("frontier", checks=checks, rows=rows, facts=facts, notes=notes)


def _require_same_data(runs: Sequence[CachedRun]) -> None:
    """Raise ConfigError if the runs of one task used different data."""
    for task in dict.fromkeys(run.task for run in runs):
        digests = {str(run.facts.get("sha256", "none")): run for run in runs if run.task == task}
        if len(digests) > 1:
            listed = ", ".join(f"{digest[:12]} ({run.scheme}, seed {run.seed})" for digest, run in digests.items())
            raise ConfigError(
                f"The cached runs of {task} did not see the same data.",
                field="--cache",
                found=f"sha256 {listed}",
                expected="one digest for all runs of a task",
                next_step="Pass another folder to --cache to repeat all runs on the current data.",
            )


def _rows(task: str, runs: Sequence[CachedRun], schemes: Mapping[str, Scheme]) -> list[dict[str, Any]]:
    """Return one row per scheme, sorted by decreasing bits."""
    task_runs = sorted((run for run in runs if run.task == task), key=lambda run: (run.scheme, run.seed))
    groups = {name: list(group) for name, group in itertools.groupby(task_runs, key=lambda run: run.scheme)}
    rows = []
    for name, group in groups.items():
        dense = {run.seed: run.value for run in groups[reference_of(schemes[name]).name]}
        rows.append(_row(task, group, dense, schemes[name]))
    seeds = max(len(row["gaps"]) for row in rows)
    judged = [row for row in rows if row["gap"] is not None and len(row["gaps"]) == seeds]
    points = [Point(row["scheme"], row["bits"], row["gap"]) for row in judged]
    line = {point.scheme for point in frontier(points)}
    for row in rows:
        row["on_frontier"] = row["scheme"] in line
    return sorted(rows, key=lambda row: -row["bits"])


def _row(task: str, runs: Sequence[CachedRun], baseline: Mapping[int, float | None], scheme: Scheme) -> dict[str, Any]:
    metric = find_task(task).metric
    gaps = [gap(metric, run.value, baseline[run.seed]) for run in runs]
    finite = [seed_gap for seed_gap in gaps if seed_gap is not None]
    interval = mean_interval(finite if len(finite) == len(gaps) else [])  # One diverged seed leaves no gap.
    baselines = [value for run in runs if (value := baseline[run.seed]) is not None]
    bits = statistics.fmean(run.bits for run in runs)
    return {
        "task": task,
        "scheme": scheme.name,
        "label": scheme.label,
        "side": scheme.side,
        "optimizer": scheme.optimizer,
        "bits": bits,
        "carried_bits": statistics.fmean(run.carried_bits for run in runs),
        "ratio": FP32_BITS / bits,
        "metric": metric,
        "values": [run.value for run in runs],
        "gaps": gaps,
        **interval_columns(interval, "gap", "gap_low", "gap_high"),
        "unit": UNITS[metric],
        "diverged": len(gaps) - len(finite),
        "on_frontier": False,
        "preset": scheme.preset,
        "spec": scheme.spec if scheme.in_package else None,
        "dense_mean": statistics.fmean(baselines) if baselines else None,
    }


def _facts(runs: Sequence[CachedRun]) -> dict[str, Any]:
    """Describe each task's settings, model size and data."""
    first = {run.task: run for run in reversed(runs)}
    return {
        name: {
            "title": find_task(name).title,
            **run.settings,
            "parameters": run.parameters,
            "carried_parameters": run.carried_parameters,
            "data": run.facts,
            "torch": ", ".join(sorted({other.torch for other in runs if other.task == name})),
        }
        for name, run in sorted(first.items())
    }
