"""Write the result's notes on missing measurements, missed targets and validation runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from trainingkit.bench.timetoloss import every_30_steps, lab_check
from trainingkit.bench.timetoloss.catalogue import BF16, entry_of
from trainingkit.bench.timetoloss.curve import CurveSpec, Find
from trainingkit.bench.timetoloss.curves import list_missing_runs
from trainingkit.bench.timetoloss.learning_rates import describe_sweep
from trainingkit.bench.timetoloss.pending_curves import target_of
from trainingkit.bench.timetoloss.spec import RATES, TimeToLossSpec
from trainingkit.bench.timetoloss.steps_to_loss import reach
from trainingkit.bench.timetoloss.times import APART, Times, groups_on


def notes_of(
    spec: TimeToLossSpec,
    names: Sequence[str],
    groups: Sequence[str],
    times: Mapping[str, Times],
    bits: Mapping[str, bool | None],
    cache: Path,
    find: Find,
) -> list[str]:
    """Return all notes for the result.

    Args:
        names: contenders whose curves are wanted.
        groups: groups whose times are wanted.
        bits: of each contender, whether its bits are the same on a shaped link; None: not tried.
    """
    return [
        *_confirmation_notes(spec, times, cache, find),
        *_missed_target_notes(spec, find),
        *_sweeps(spec, find),
        *_bits(bits),
        *_missing_curves(spec, names, groups, find),
        *_missing_times(times, groups),
    ]


def _confirmation_notes(spec: TimeToLossSpec, times: Mapping[str, Times], cache: Path, find: Find) -> list[str]:
    link = lab_check.CONFIRMED_LINK
    notes = []
    for name, shaped in lab_check.load_shaped_link_runs(spec, cache, find).items():
        entry = entry_of(name)
        step_s = times[link].step_s(entry.timing) if link in times else None
        composed = "" if step_s is None else f"; estimated from step times: {shaped.spec.steps * step_s / 60:.1f}"
        notes.append(
            f"Confirmed at {link}: {entry.label}, {shaped.spec.steps} steps to loss {shaped.last_loss:.4f}, took "
            f"{shaped.seconds / 60:.1f} minutes by the clock{composed}."
        )
    return notes


def _missed_target_notes(spec: TimeToLossSpec, find: Find) -> list[str]:
    """Report the seeds of the contender under test, and the bf16 baseline, that miss the target."""
    target = target_of(spec, find)
    notes = []
    for name, so in (
        (spec.winner, "there is no speedup"),
        (BF16, "its full length is used, which understates its time"),
    ):
        for seed in spec.seeds_of(name):
            seen = reach(spec, name, seed, find)
            if seen is not None and not seen.reached:
                notes.append(
                    f"Not reached: {entry_of(name).label}, seed {seed}, ends its {seen.curve.spec.steps} steps at "
                    f"{seen.curve.last_loss:.4f}, above the target {target:.4f}; {so}."
                )
    return notes


def _sweeps(spec: TimeToLossSpec, find: Find) -> list[str]:
    """Report chosen learning rates that lie at the edge of their sweep."""
    found = {kind: describe_sweep(spec, kind, find) for kind in RATES}
    return [
        f"The best learning rate of {kind}, {sweep['rate']:g}, is at the edge of the range tried over "
        f"{sweep['steps']} steps."
        for kind, sweep in found.items()
        if sweep["rate"] is not None and not sweep["half_and_double_worse"]
    ]


def _bits(bits: Mapping[str, bool | None]) -> list[str]:
    link = lab_check.CONFIRMED_LINK
    other = [name for name, same in bits.items() if same is False]
    unknown = [name for name, same in bits.items() if same is None]
    notes = [f"Parameters at {link} differ from those on unlimited links: {', '.join(other)}."] if other else []
    return [*notes, *([f"Bitwise equality was not verified at {link}: {', '.join(unknown)}."] if unknown else [])]


def _missing_curves(spec: TimeToLossSpec, names: Sequence[str], groups: Sequence[str], find: Find) -> list[str]:
    wanted = [
        *list_missing_runs(spec, names, find),
        *(every_30_steps.pending_gaps(spec, find) if APART in groups else []),
    ]
    return [f"Missing curve: {_describe_run(each)}." for each in wanted]


def _describe_run(spec: CurveSpec) -> str:
    scale = "" if spec.scale == "full" else f", {spec.scale}"
    return f"{spec.name}, rate {spec.rate:g}, {spec.steps} steps, seed {spec.seed}{scale}"


def _missing_times(times: Mapping[str, Times], wanted: Sequence[str]) -> list[str]:
    notes = []
    for link, of_link in times.items():
        groups = [name for name in groups_on(link, wanted) if name not in of_link.groups]
        if groups:
            notes.append(f"Missing times at {link}: {', '.join(groups)}.")
        for group in of_link.groups.values():
            notes += [f"At {link} {entry_of(name).label} stopped: {why}" for name, why in group.failed.items()]
    return notes
