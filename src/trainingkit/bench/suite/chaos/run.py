"""Run the parts of the chaos benchmark and evaluate its checks."""

from __future__ import annotations

import contextlib
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.scales import SCALES
from trainingkit.bench.stats import Interval, median_interval
from trainingkit.bench.suite.chaos.parts import (
    GRACE_S,
    measure_faults,
    measure_goodput,
    measure_kills,
    measure_seeds,
    measure_torchft,
    measure_torchrun,
)
from trainingkit.bench.suite.chaos.settings import (
    BATCH_SIZE,
    CODEC,
    LOCAL_CODEC,
    PARTS,
    ChaosSettings,
    Findings,
    Outcome,
    Part,
)
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.core.errors import ConfigError
from trainingkit.core.status import Show, ignore

MEASURE: dict[Part, Callable[[ChaosSettings, Findings, Path, Show], None]] = {
    "kills": partial(measure_kills, local=False),
    "local-kills": partial(measure_kills, local=True),
    "faults": measure_faults,
    "goodput": measure_goodput,
    "loss": measure_seeds,
    "torchrun": measure_torchrun,
    "torchft": measure_torchft,
}
RIVALS = ("torchrun", "torchft")
RANGE = "range"
NOTES = [
    "A pause is the longest gap between two steps of the remaining hosts, minus their usual step time. It "
    "includes the interrupted step. For a freeze or a partition it includes the grace period.",
    "goodput is the fraction of a minute with one kill and one rejoin that was spent on steps, each counted at its "
    "undisturbed duration on the hosts that trained it. The minute is extended if the rejoin takes longer.",
    "loss_gap is the distance from the undisturbed run of the same seed, divided by the range of all seeds.",
]


def run(spec: ChaosSettings, *, command: str, folder: Path | None = None, show: Show = ignore) -> Result:
    """Run the benchmark. After Ctrl-C or the time limit, return a partial result.

    Args:
        folder: A new folder that keeps the hosts' logs and records. The default is a temporary one.

    Raises:
        ConfigError: If `folder` cannot be created.
        ClusterError: If this machine cannot simulate hosts, or a run does not start.
    """
    findings, seconds = Findings(), {}
    parts: list[Part] = [part for part in PARTS if part in spec.parts or (part == "goodput" and "loss" in spec.parts)]
    with contextlib.ExitStack() as stack:
        place = _created(folder) if folder else Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="chaos-")))
        with TimeLimit(spec.minutes) as limit:
            for part in parts:
                began_s = time.monotonic()
                MEASURE[part](spec, findings, place, show)
                seconds[part] = round(time.monotonic() - began_s)
    return limit.noted(result_of(spec, findings, command=command, part_seconds=seconds), "later parts")


def result_of(spec: ChaosSettings, findings: Findings, *, command: str, **more_facts: Any) -> Result:
    """Build the checks, and one row per fault."""
    scale = SCALES[spec.scale]
    facts = {"link": spec.link, "scale": spec.scale, "batch": f"{BATCH_SIZE} x {scale.seq_len} per host"}
    facts |= {"codec": CODEC, "local_codec": LOCAL_CODEC, "grace_s": GRACE_S, "seed": spec.seed, "steps": spec.steps}
    measured = {
        "replica_comparisons": len(findings.comparisons),
        "goodput_of_all_hosts": findings.of_all_hosts,
        "final_loss": findings.loss,
        "undisturbed_losses": findings.seed_losses,
    }
    notes = [*(f"A run hung. {hang}" for hang in findings.hangs), *findings.notes, *NOTES]
    rows = [_row(outcome) for outcome in findings.outcomes]
    all_facts = facts | {name: value for name, value in measured.items() if value} | more_facts
    return make_result("chaos", command=command, checks=_checks(findings), rows=rows, facts=all_facts, notes=notes)


def _checks(findings: Findings) -> list[Check]:
    ours = [outcome for outcome in findings.outcomes if outcome.series not in RIVALS]
    pauses = {part: [each.pause_s for each in findings.outcomes if each.series == part] for part in PARTS}
    checks = []
    if pauses["kills"]:
        checks.append(make_check("pause_median_s", median_interval(pauses["kills"]), "<= 1.5", unit="s"))
    if pauses["local-kills"]:
        checks.append(_spread("pause_median_s@local steps", pauses["local-kills"], "<= 1.5", "s"))
    if ours or findings.hangs:
        checks.append(_count("steps_lost", sum(outcome.steps_lost for outcome in ours)))
        checks.append(_count("hangs", len(findings.hangs)))
    if findings.comparisons:
        checks.append(_count("unequal_replicas", findings.comparisons.count(False)))
    if findings.sample_counts:
        checks.append(_count("wrong_data_positions", findings.sample_counts.count(False)))
    if findings.split_steps is not None:
        checks.append(_count("steps_of_a_cut_off_host", findings.split_steps))
    if named := [outcome.named_s for outcome in ours if outcome.named_s is not None]:
        checks.append(_spread("named_s", named, "<= 5", "s"))
    if findings.goodput:
        checks.append(_spread("goodput", findings.goodput, ">= 0.9", "ratio"))
    if findings.loss is not None and len(set(losses := findings.seed_losses)) > 1:
        gap = abs(findings.loss - losses[0]) / (max(losses) - min(losses))
        checks.append(_spread("loss_gap", [gap], "<= 1", "ratio"))
    return checks


def _spread(name: str, values: Sequence[float], goal: str, unit: str) -> Check:
    """Judge a few values by their worst, since they are too few for a confidence interval."""
    return make_check(
        name, Interval(statistics.median(values), min(values), max(values)), goal, unit=unit, bounds=RANGE
    )


def _count(name: str, count: int) -> Check:
    return _spread(name, [count], "<= 0", "count")


def _row(outcome: Outcome) -> dict[str, Any]:
    return {name: round(value, 3) if isinstance(value, float) else value for name, value in vars(outcome).items()}


def _created(folder: Path) -> Path:
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(
            f"The folder cannot be created: {error.strerror}.",
            field="--folder",
            found=str(folder),
            next_step="Name a folder that does not exist yet.",
        ) from error
    return folder.resolve()
