"""Run the benchmark with changing link rates and build its result."""

from __future__ import annotations

from typing import Any

from trainingkit.bench.changes.spec import ChangesMeasurements, ChangesSpec, Phase
from trainingkit.bench.jobs import run_in_lab
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import job_folder
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.spec import UNSHAPED, parse_rate

WORKER = "trainingkit.bench.changes.worker"
START_S = 300.0
STEP_S = 30.0
"""The mean step time assumed when computing the job's deadline."""
REST_STEPS = 50


def run(spec: ChangesSpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Args:
        command: The command that reproduces the result.
        show: Receives progress updates.

    Raises:
        ClusterError: If the lab cannot be created or a worker fails.
        ConfigError: If the settings are invalid.
    """
    spec.network().job()
    for rate in spec.rates:
        parse_rate(rate, field="--rates")
    deadline_s = START_S + STEP_S * spec.steps * len(spec.rates)
    with Lab(LabSpec(hosts=spec.hosts, link=UNSHAPED)) as lab, job_folder(spec.model_dump_json()) as folder:
        run_in_lab(lab, WORKER, folder, deadline_s=deadline_s, on_report=Pace(show))
        measured = ChangesMeasurements.from_json(folder.measured.read_text(encoding="utf-8"))
    return result_of(spec, measured, command=command)


def result_of(spec: ChangesSpec, measured: ChangesMeasurements, *, command: str) -> Result:
    """Build the checks and one row for each phase."""
    checks = [check for phase in measured.phases for check in _checks(phase)]
    checks += [
        make_check("same_decisions", _exact(float(measured.same_decisions)), ">= 1"),
        make_check("replay_same_bits", _exact(float(measured.same_bits)), ">= 1"),
    ]
    return make_result(
        "changes",
        command=command,
        checks=checks,
        rows=[_row(phase) for phase in measured.phases],
        aa={},
        facts={"hosts": spec.hosts, "steps_per_rate": spec.steps, **measured.facts},
        notes=[
            "The right level is the one that the cost model picks for the configured link rate. behind is the "
            "predicted step time of the chosen level divided by that of the right one. Counts and bitwise "
            "comparisons have no interval."
        ],
    )


def _checks(phase: Phase) -> list[Check]:
    after = [step for step, *_ in phase.moves if step - phase.first_step > 30]
    share = len(after) / max(1.0, (phase.last_step - phase.first_step - 30) / REST_STEPS)
    return [
        make_check(f"steps_to_rung@{phase.rate}", _exact(float(phase.steps_to_level)), "<= 30"),
        make_check(f"behind_right@{phase.rate}", _exact(phase.behind), "<= 1.05"),
        make_check(f"moves_per_50_after@{phase.rate}", _exact(float(share)), "<= 1"),
    ]


def _row(phase: Phase) -> dict[str, Any]:
    return {
        "rate": phase.rate,
        "steps": f"{phase.first_step + 1} to {phase.last_step}",
        "rung": phase.level,
        "right": phase.right,
        "behind": phase.behind,
        "steps_to_rung": phase.steps_to_level,
        "moves": "; ".join(f"step {step + 1}: {reason}" for step, _, reason in phase.moves),
    }


def _exact(value: float) -> Interval:
    return Interval(value, value, value)
