"""Build the network benchmark's result.

kept_share    The median over rounds of (step time without communication / our step time).
rho           Plain DDP's communication time divided by its compute time, from median step times.
equal steps   The validation loss at the last step that all synchronizing contenders evaluated.
equal time    The interpolated loss when the fastest contender finishes, given each one's median step time.
"""

from __future__ import annotations

import statistics
from typing import Any

import numpy as np

from trainingkit.bench.network.spec import (
    AUTO_GOAL,
    AUTO_GOALS,
    JUDGED,
    KEPT_GOAL,
    PLAIN,
    REFERENCE,
    TWIN,
    VS_PLAIN_GOAL,
    NetworkMeasurements,
    NetworkSpec,
)
from trainingkit.bench.paired import Turns
from trainingkit.bench.result import Check, Result, describe_aa, known, make_check, make_result
from trainingkit.bench.time_limit import STOPPED
from trainingkit.core.errors import ClusterError
from trainingkit.sync.section import AUTO_CODEC

Curve = list[list[float]]


def summarise(spec: NetworkSpec, measured: NetworkMeasurements, *, command: str) -> Result:
    """Build the benchmark result. Raise `ClusterError` if the contender under test failed."""
    turns = measured.turns
    if not turns.ratios(JUDGED, REFERENCE):
        raise ClusterError(
            "The contender under test completed no trial.",
            field="--codec",
            found=measured.failed.get(JUDGED, "no reason"),
            expected="at least one trial paired with the reference",
            next_step="Fix that, choose another --codec, or give it more --minutes.",
        )
    twin = turns.ratio(TWIN, REFERENCE)
    return make_result(
        "network",
        command=command,
        checks=checks_of(spec, turns),
        rows=[row_of(name, measured) for name in measured.labels],
        aa=describe_aa(twin, len(turns.ratios(TWIN, REFERENCE)), "no communication against itself"),
        facts=facts_of(spec, measured),
        notes=notes_of(spec, measured),
    )


def checks_of(spec: NetworkSpec, turns: Turns) -> list[Check]:
    """Check the retained speed. Automatic compression has per-link goals and must not be slower than plain DDP."""
    kept = turns.kept_share(JUDGED, REFERENCE)
    if spec.codec != AUTO_CODEC:
        return [make_check("kept_share", kept, KEPT_GOAL)]
    checks = [make_check(f"kept_share@{spec.link}", kept, AUTO_GOALS.get(spec.link, AUTO_GOAL))]
    if turns.ratios(PLAIN, JUDGED):
        checks.append(make_check("vs_plain", turns.ratio(PLAIN, JUDGED), VS_PLAIN_GOAL))
    return checks


def row_of(name: str, measured: NetworkMeasurements) -> dict[str, Any]:
    """Build a contender's row, with None for values that were not measured."""
    turns, labels = measured.turns, measured.labels
    ratio, kept = turns.ratio(name, REFERENCE), turns.kept_share(name, REFERENCE)
    steps, horizon_s = common_step(measured), common_time_s(measured)
    curve = measured.losses.get(name, [])
    return {
        "contender": name,
        "label": labels[name] + (" (again)" if name == TWIN else ""),
        "turns": len(turns.seconds.get(name, {})),
        "step_s": known(turns.median_s(name)),
        "ratio": known(ratio.value),
        "ratio_low": known(ratio.low),
        "ratio_high": known(ratio.high),
        "kept_share": known(kept.value),
        "kept_low": known(kept.low),
        "kept_high": known(kept.high),
        "wire_bytes": _median(measured.wire_bytes.get(name, [])),
        "said_bytes": _median(measured.said_bytes.get(name, [])),
        "loss_equal_steps": loss_at(curve, steps) if steps is not None else None,
        "loss_equal_time": loss_at(curve, horizon_s / turns.median_s(name)) if curve and horizon_s else None,
        "curve": curve,
        "error": measured.failed.get(name, ""),
    }


def facts_of(spec: NetworkSpec, measured: NetworkMeasurements) -> dict[str, Any]:
    """Return the settings and the measurements that apply to all rows."""
    turns = measured.turns
    none_s, plain_s = turns.median_s(REFERENCE), turns.median_s(PLAIN)
    return {
        "hosts": spec.hosts,
        "link": spec.link,
        "delay_s": spec.delay_s,
        "codec": spec.codec,
        **measured.facts,
        "rho": known((plain_s - none_s) / none_s),
        "rounds": measured.rounds,
        "steps_per_turn": spec.steps_per_turn,
        "equal_steps": common_step(measured),
        "equal_time_s": common_time_s(measured),
    }


def notes_of(spec: NetworkSpec, measured: NetworkMeasurements) -> list[str]:
    """Return caveats about the result."""
    notes = [f"{measured.labels.get(name, name)} stopped: {why}" for name, why in measured.failed.items()]
    if measured.rounds < spec.rounds:
        why = (
            "The benchmark was stopped"
            if measured.facts.get(STOPPED)
            else f"The limit of {spec.minutes:g} minutes was reached"
        )
        notes.append(f"{why} after {measured.rounds} of {spec.rounds} rounds, so bounds are wide or missing.")
    if not any(measured.wire_bytes.values()):
        notes.append("Only the loopback interface exists, so byte counts are those reported by the contenders.")
    return notes


def common_step(measured: NetworkMeasurements) -> int | None:
    """Return the last step at which all evaluated contenders have a loss."""
    curves = [curve for name, curve in measured.losses.items() if curve and name not in measured.failed]
    shared = set.intersection(*({int(step) for step, _ in curve} for curve in curves)) if curves else set()
    return max(shared, default=None)


def common_time_s(measured: NetworkMeasurements) -> float | None:
    """Return the earliest time at which a contender reaches its last evaluation."""
    ends = [
        curve[-1][0] * measured.turns.median_s(name)
        for name, curve in measured.losses.items()
        if curve and measured.turns.seconds.get(name) and name not in measured.failed
    ]
    return known(min(ends)) if ends else None


def loss_at(curve: Curve, step: float) -> float | None:
    """Interpolate the loss at a step. Return None without a curve or beyond its end."""
    finite = [(at, loss) for at, loss in curve if known(loss) is not None]
    if not finite or not finite[0][0] <= step <= finite[-1][0] + 1e-6:
        return None
    steps, losses = zip(*finite, strict=True)
    return float(np.interp(step, steps, losses))


def _median(values: list[float]) -> float | None:
    return statistics.median(values) if values else None
