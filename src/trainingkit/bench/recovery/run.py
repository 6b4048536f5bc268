"""Run the recovery benchmark and build its checks."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from trainingkit.bench.jobs import run_here
from trainingkit.bench.recovery.losses import Losses, measure_losses
from trainingkit.bench.recovery.spec import RecoveryMeasurements, RecoverySpec, Round
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import FEWEST, Interval, figure_interval
from trainingkit.core.status import Pace, Show, ignore
from trainingkit.launch.jobfolder import job_folder

WORKER = "trainingkit.bench.recovery.worker"
OVERHEAD_GOAL, RATE_GOAL, BYTES_GOAL, SIGMA_GOAL = "<= 0.02", ">= 10", "<= 0.6", "<= 2"
NOTES = [
    "cpu_overhead is the extra CPU time of all threads and ranks, as a fraction of the training time. The journal "
    "and a snapshot are each timed in consecutive trials of the same run, with and without them, and the snapshot's "
    "cost is spread over the interval. The two medians are added. The goal applies to the first interval.",
    "replay_rate counts reading, checking and decoding; it has no interval.",
    "loss_sigmas is the distance between the loss of a killed and resumed run and the mean loss of uninterrupted "
    "runs, in standard deviations. The worst seed is shown.",
]


def run(spec: RecoverySpec, *, command: str, show: Show = ignore) -> Result:
    """Run the benchmark and return its result.

    Raises:
        ClusterError: If a worker failed.
        StepError: If a run of the loss comparison failed for a reason other than the injected kill.
    """
    with job_folder(spec.model_dump_json()) as folder:
        run_here(WORKER, folder, workers=spec.ranks, on_report=Pace(show))
        measured = RecoveryMeasurements.from_json(folder.measured.read_text(encoding="utf-8"))
        losses = measure_losses(spec, folder.path / "losses", show=show) if spec.seeds else None
    return result_of(spec, measured, losses, command=command)


def result_of(spec: RecoverySpec, measured: RecoveryMeasurements, losses: Losses | None, *, command: str) -> Result:
    """Build the checks and one row per snapshot interval and seed."""
    first = spec.intervals_s[0]
    checks = [make_check("cpu_overhead", cpu_overhead(measured.rounds, first), OVERHEAD_GOAL)]
    checks += [
        make_check("replay_rate", _exact(measured.replayed_per_s / measured.trained_per_s), RATE_GOAL),
        make_check("journal_vs_wire", _exact(measured.journal_bytes / measured.wire_bytes), BYTES_GOAL),
    ]
    rows = [_row(measured.rounds, interval_s) for interval_s in spec.intervals_s]
    if losses is not None:
        checks.append(_loss_check(losses))
        rows += losses.rows()
    facts = {
        **measured.facts,
        "journal_bytes_per_step": round(measured.journal_bytes),
        "wire_bytes_per_step": round(measured.wire_bytes),
        "trained_steps_per_s": measured.trained_per_s,
        "replayed_steps_per_s": measured.replayed_per_s,
        "replayed_steps": measured.replayed_steps,
    }
    return make_result("recovery", command=command, checks=checks, rows=rows, facts=facts, notes=NOTES)


def _loss_check(losses: Losses) -> Check:
    value = losses.sigmas()
    return make_check("loss_sigmas", _exact(value), SIGMA_GOAL, unit="standard deviations")


def cpu_overhead(rounds: Sequence[Round], interval_s: float) -> Interval:
    """Return the CPU time of the journal and of a snapshot every `interval_s`, relative to training.

    Each term is a median over rounds. A median of sums would hide the snapshot's cost in noisy rounds.
    """
    columns = [[r.cpu.journal_share for r in rounds], [r.cpu.one_snapshot for r in rounds], [r.busy for r in rounds]]
    return figure_interval(columns, lambda journal, snapshot, busy: journal + snapshot / (busy * interval_s))


def wall_overhead(rounds: Sequence[Round], interval_s: float) -> Interval:
    """Return the relative increase in wall-clock time from the journal and snapshots."""
    columns = [[r.wall.journal_share for r in rounds], [r.wall.one_snapshot for r in rounds]]
    return figure_interval(columns, lambda journal, snapshot: journal + snapshot / interval_s)


def _row(rounds: Sequence[Round], interval_s: float) -> dict[str, Any]:
    overhead = cpu_overhead(rounds, interval_s)
    return {
        "snapshot_every_s": interval_s,
        "rounds": len(rounds),
        "cpu_overhead": round(overhead.value, 4),
        **({"low": round(overhead.low, 4), "high": round(overhead.high, 4)} if len(rounds) >= FEWEST else {}),
        "wall_overhead": round(wall_overhead(rounds, interval_s).value, 4),
        "journal_share": round(statistics.median(each.cpu.journal_share for each in rounds), 4),
        "snapshot_cpu_s": round(statistics.median(each.cpu.one_snapshot for each in rounds), 4),
        "waited_s": round(sum(each.waited_s for each in rounds), 4),
    }


def _exact(value: float) -> Interval:
    return Interval(value, value, value)
