"""Build the benchmark's checks, rows, facts and notes from cached measurements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from trainingkit.bench.network.spec import REFERENCE, TWIN
from trainingkit.bench.result import Check, Result, describe_aa, make_check, make_result
from trainingkit.bench.stats import Interval
from trainingkit.bench.time_limit import STOPPED
from trainingkit.bench.timetoloss import compose, every_30_steps, lab_check
from trainingkit.bench.timetoloss.catalogue import BASELINE, entry_of
from trainingkit.bench.timetoloss.curve import Find
from trainingkit.bench.timetoloss.learning_rates import describe_sweep
from trainingkit.bench.timetoloss.notes import notes_of
from trainingkit.bench.timetoloss.pending_curves import list_compared_contenders, runs_at, target_of
from trainingkit.bench.timetoloss.spec import RATES, TimeToLossSpec
from trainingkit.bench.timetoloss.steps_to_loss import reaches
from trainingkit.bench.timetoloss.times import Times, read_times


def summarise(
    spec: TimeToLossSpec, names: Sequence[str], groups: Sequence[str], cache: Path, find: Find, *, command: str
) -> Result:
    """Build the benchmark result.

    Args:
        names: The contenders that should have curves.
        groups: The groups that should have step times.
        command: The command that reproduces the result.
    """
    times = {link: read_times(spec, link, cache) for link in spec.links}
    speedups = compose.checks_of(spec, times, find)
    bits = lab_check.same_bits(spec, to_prove(spec, names, find), cache, find)
    return make_result(
        "time-to-loss",
        command=command,
        checks=[*speedups, *bits_checks(bits, claims=bool(speedups)), *every_30_steps.checks_of(times)],
        rows=[*compose.rows_of(spec, times, find, names), *_gap_rows(spec, find)],
        aa=_aa(times),
        facts={**facts_of(spec, times, find), **_work(times)},
        notes=notes_of(spec, names, groups, times, bits, cache, find),
    )


def to_prove(spec: TimeToLossSpec, names: Sequence[str], find: Find) -> list[str]:
    """Return the contenders that need a bitwise check: those in the checks, and requested ones with a curve."""
    return list(
        dict.fromkeys((*list_compared_contenders(spec), *(name for name in names if reaches(spec, name, find))))
    )


def bits_checks(bits: Mapping[str, bool | None], *, claims: bool) -> list[Check]:
    """Check that all these contenders are bitwise reproducible. There is no check if none was tested or claimed."""
    if not claims and all(found is None for found in bits.values()):
        return []
    same = float(all(bits.values()))
    return [make_check("same_bits", Interval(same, same, same), ">= 1", bounds="no bounds: all or not")]


def facts_of(spec: TimeToLossSpec, times: Mapping[str, Times], find: Find) -> dict[str, object]:
    """Return the target loss, the sweeps, the steps per seed and each link's communication-to-compute ratio."""
    ends = [curve.last_loss for curve in runs_at(spec, BASELINE, spec.steps, find)]
    steps = {
        name: [each.steps if each.reached else None for each in reaches(spec, name, find)]
        for name in (BASELINE, spec.winner)
    }
    return {
        "hosts": spec.hosts,
        "scale": spec.scale,
        "compute": spec.compute,
        "baseline": f"{entry_of(BASELINE).label}, AdamW, {spec.steps} steps with a cosine",
        "judged": spec.winner,
        "target": target_of(spec, find),
        "baseline_ends_by_seed": ends,
        "steps_by_seed": steps,
        "sweep_by_optimizer": {kind: describe_sweep(spec, kind, find) for kind in RATES},
        "rho_by_link": {link: of_link.rho() for link, of_link in times.items()},
    }


def _gap_rows(spec: TimeToLossSpec, find: Find) -> list[dict[str, object]]:
    return [{"kind": "every30", **row} for row in every_30_steps.gap_rows(spec, find)]


def _aa(times: Mapping[str, Times]) -> dict[str, object]:
    """Describe the A/A comparison of the noisiest group on any link."""
    found = [
        (group.turns.ratio(TWIN, REFERENCE), group.rounds, f"{link}, {name}")
        for link, of_link in times.items()
        for name, group in of_link.groups.items()
    ]
    if not found:
        return {}
    worst = max(found, key=lambda each: abs(each[0].value - 1.0))
    return describe_aa(worst[0], worst[1], f"no communication against itself, the noisiest: {worst[2]}")


def _work(times: Mapping[str, Times]) -> dict[str, object]:
    """Return the workload as the workers reported it."""
    for of_link in times.values():
        for group in of_link.groups.values():
            return {name: value for name, value in group.facts.items() if name not in ("optimizer", STOPPED)}
    return {}
