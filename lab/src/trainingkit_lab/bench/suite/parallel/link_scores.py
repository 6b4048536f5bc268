"""Score the planner's current cost model against the step times that `bench parallel --links` measured."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from trainingkit.core.errors import ConfigError
from trainingkit.planner.calibration import ObservedRun, calibrate
from trainingkit.planner.cluster import Cluster, probed_cluster
from trainingkit.planner.cluster.spec import fastest_hosts
from trainingkit.planner.explain import FASTEST_ALONE
from trainingkit.planner.layout import Layout, TrainingJob
from trainingkit.planner.search import Plan
from trainingkit.planner.search.ranking import timed_plan
from trainingkit_lab.bench.result import Check, Result, make_check, make_result, read
from trainingkit_lab.bench.stats import worst_prediction_error

ERROR_GOAL, REGRET_GOAL = "<= 0.15", "<= 0.05"
WORST_LAYOUT = "the 90 % interval of the worst layout"
NOTES = [
    "plan_error: the relative error of the calibrated step time against the measured median, for the worst layout. "
    "Two netlab hosts with one CPU worker each train a decoder of 0.9 million parameters.",
    "The planner starts from `trainingkit probe` and is calibrated with one run per rate. That run is not scored, and "
    "differs from all scored layouts in codec (int8) and batch size. Its steps alternate with theirs.",
    "plan_regret: how much slower the planner's first choice among the measured layouts is than the fastest of them. "
    "The worse of two choices counts: among the layouts without LoRA, and among the lossless ones on both hosts.",
    "The single host is timed first, while the machine's other core is idle.",
]
RESCORED = "The predictions were recomputed from stored measurements, which the cost model may have been fitted to."


@dataclass(frozen=True)
class _Case:
    job: TrainingJob
    layout: Layout
    measured_s: list[float]

    @property
    def step_s(self) -> float:
        return statistics.median(self.measured_s)

    def plan(self, cluster: Cluster) -> Plan:
        return timed_plan(self.job, fastest_hosts(cluster, self.layout.devices), self.layout)


def score_links(raw: Mapping[str, Any]) -> Result:
    """Compare predicted with measured step times. The result keeps the measurements in `facts["raw"]`."""
    checks: list[Check] = []
    rows: list[dict[str, Any]] = []
    notes = list(NOTES)
    for rate, measured in raw.get("rates", {}).items():
        tables = {name: {**raw["cases"][name], "measured_s": each} for name, each in measured["measured_s"].items()}
        tables |= {FASTEST_ALONE: raw["alone"]} if "alone" in raw else {}
        cases = TypeAdapter(dict[str, _Case]).validate_python(tables)
        run = TypeAdapter(ObservedRun).validate_python(measured["calibration_run"])
        probed = probed_cluster(measured["probe"])
        calibrated = calibrate(run, probed)
        error, uncalibrated, unprobed = (
            worst_prediction_error((case.plan(cluster).step_s, case.measured_s) for case in cases.values())
            for cluster in (calibrated, probed, calibrate(run))
        )
        regret = max(_slowdowns_vs_best(list(cases.values()), calibrated))
        checks += [
            make_check(f"plan_error@{rate}", error, ERROR_GOAL, bounds=WORST_LAYOUT),
            make_check(f"plan_regret@{rate}", regret, REGRET_GOAL, bounds="the value itself"),
        ]
        on_both = [case for case in cases.values() if case.layout.devices > 1]
        both = worst_prediction_error((case.plan(calibrated).step_s, case.measured_s) for case in on_both)
        notes.append(
            f"At {rate}, plan_error is {uncalibrated.value:.3f} uncalibrated, and {unprobed.value:.3f} when calibrated "
            f"without the probe. The calibrated layouts on both hosts are within {both.value:.3f}."
        )
        for name, case in cases.items():
            predicted_s = case.plan(calibrated).step_s
            times = {"step_s": case.step_s, "predicted_s": predicted_s, "of_measured": predicted_s / case.step_s}
            rows.append({"link": rate, "mesh": name, **times, "uncalibrated_s": case.plan(probed).step_s})
    return make_result("parallel-links", checks=checks, rows=rows, facts={"raw": raw}, notes=notes)


def rescore(path: Path) -> Result:
    """Repeat the predictions of a stored result, keeping its date and machine.

    Raises:
        ConfigError: If the file does not have the measurements.
    """
    stored = read(path)
    try:
        new = score_links(stored.facts["raw"])
    except (LookupError, TypeError, ValueError) as error:
        raise ConfigError(
            "This result has no usable link measurements.",
            field="--rescore",
            found=str(path),
            expected="the JSON of `trainingkit bench parallel --links`",
            next_step="Measure again: trainingkit bench parallel --links --json FILE",
        ) from error
    return stored.model_copy(update={"checks": new.checks, "rows": new.rows, "notes": [RESCORED, *new.notes]})


def _slowdowns_vs_best(cases: list[_Case], cluster: Cluster) -> Iterator[float]:
    full = [case for case in cases if not case.job.lora_rank]
    for choices in (full, [case for case in full if case.layout.codec == "none" and case.layout.devices > 1]):
        first = min(choices, key=lambda case: case.plan(cluster).merit_s)
        yield first.step_s / min(case.step_s for case in choices) - 1
