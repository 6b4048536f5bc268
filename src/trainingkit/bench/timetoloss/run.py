"""Run the benchmark's parts (curves, bits, times, confirm), each of which caches its measurements.

`compose` then builds the result from the cache and reports what is missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from trainingkit.bench.cache import require_writable
from trainingkit.bench.contenders import builder_of, read_name
from trainingkit.bench.result import Result
from trainingkit.bench.time_limit import TimeLimit
from trainingkit.bench.timetoloss import every_30_steps, lab_check
from trainingkit.bench.timetoloss.catalogue import BASELINE, list_contenders
from trainingkit.bench.timetoloss.curve import Find
from trainingkit.bench.timetoloss.curves import Kept, run_missing
from trainingkit.bench.timetoloss.pending_curves import list_compared_contenders
from trainingkit.bench.timetoloss.spec import TimeToLossSpec, compute_here, optimizer_of
from trainingkit.bench.timetoloss.summary import summarise
from trainingkit.bench.timetoloss.times import GROUPS, time_missing
from trainingkit.core.choices import nearest
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.status import Show, ignore
from trainingkit.netlab.spec import parse_rate

PARTS = ("curves", "bits", "times", "confirm", "every30", "compose")
TIMED = ("times", "confirm")
GROUP_MINUTES = 2.0
"""The time per link and group for trials beyond the minimum number."""


@dataclass(frozen=True)
class WorkRequest:
    """Selects the work for one invocation.

    Args:
        parts: A subset of `PARTS`. The result is always composed at the end.
        only: The contenders to train; by default all. It does not affect timing groups.
        groups: The groups to time.
        budget_minutes: No curve starts after this time.
        minutes: The overall time limit, or None. Work that does not fit is skipped.
        no_run: Only compose the result.
        again: Repeat cached timings.
    """

    parts: Sequence[str] = PARTS
    only: Sequence[str] = ()
    groups: Sequence[str] = tuple(GROUPS)
    budget_minutes: float | None = None
    minutes: float | None = None
    no_run: bool = False
    again: bool = False

    def __post_init__(self) -> None:
        for given, known, option in ((self.parts, PARTS, "--part"), (self.groups, tuple(GROUPS), "--groups")):
            for name in given:
                check_known(name, known, option)
        for name in self.only:
            builder_of(read_name(name, field="--only").method)
            optimizer_of(name)


def run(spec: TimeToLossSpec, asked: WorkRequest, cache: Path, *, command: str, show: Show = ignore) -> Result:
    """Run the selected parts, then compose the result from the cache.

    Raises:
        ClusterError: no lab can be made here, or ranks failed.
        ConfigError: the settings cannot be used, or the cache cannot be written.
        TrainingKitError: there is nothing to compose, though measuring was asked for.
    """
    for link in spec.links:
        parse_rate(link, field="--links")
    builder_of(read_name(spec.winner, field="--winner").method)
    optimizer_of(spec.winner, field="--winner")
    with TimeLimit(asked.minutes) as limit:
        if not asked.no_run:
            _check_compute(spec, asked)
            require_writable(cache)
            _run_parts(spec, asked, cache, Kept(cache).find, show, limit)
    find = Kept(cache).remembered()
    result = summarise(spec, names_of(spec, asked), asked.groups, cache, find, command=command)
    if not (result.rows or find.found_any or asked.no_run or limit.stopped):
        raise _nothing_measured(asked, cache)
    return limit.noted(result, "curves and times")


def _nothing_measured(asked: WorkRequest, cache: Path) -> TrainingKitError:
    limits = {"--minutes": asked.minutes, "--budget": asked.budget_minutes}
    given = " ".join(f"{option} {minutes:g}" for option, minutes in limits.items() if minutes is not None)
    measuring = [part for part in asked.parts if part != "compose"]
    why = f"the parts {', '.join(measuring)} ended before completing any curve or timing" if measuring else ""
    return TrainingKitError(
        "Nothing was measured, so the time to the target loss is unknown.",
        field=given or "--part",
        found=f"{why or 'no part that measures was asked for'}; nothing is cached for these settings in {cache}",
        expected="at least one curve or one group of times",
        next_step="Give it more minutes, or begin with --part times; --no-run lists what is missing."
        if measuring
        else "Measure first, for example with --part times,curves; --no-run lists what is missing.",
    )


def _check_compute(spec: TimeToLossSpec, asked: WorkRequest) -> None:
    """Refuse to time steps in a compute dtype other than this machine's default."""
    timed = [part for part in TIMED if part in asked.parts]
    if timed and spec.compute != compute_here():
        raise ConfigError(
            f"Steps can only be timed in this machine's default precision, {compute_here()}.",
            field="--compute",
            found=spec.compute,
            expected=f"{compute_here()} for the part{'s' if len(timed) > 1 else ''} {', '.join(timed)}",
            next_step="Choose other parts with --part, or leave --compute out.",
        )


def names_of(spec: TimeToLossSpec, asked: WorkRequest) -> list[str]:
    """Return the requested contenders, or by default the catalogue and the contender under test."""
    return list(asked.only) or [entry.name for entry in list_contenders(spec.winner)]


def _run_parts(spec: TimeToLossSpec, asked: WorkRequest, cache: Path, find: Find, show: Show, limit: TimeLimit) -> None:
    """Run the selected parts. Timing comes first because it takes minutes, while curves take hours."""
    if "times" in asked.parts:
        options = {"minutes": GROUP_MINUTES, "groups": asked.groups, "again": asked.again}
        time_missing(spec, spec.links, cache, **options, show=show, limit=limit)
    if "curves" in asked.parts:
        run_missing(spec, names_of(spec, asked), cache, minutes=asked.budget_minutes, show=show)
    if "every30" in asked.parts:
        every_30_steps.run_gap(spec, cache, minutes=asked.budget_minutes, show=show)
    if "bits" in asked.parts:
        names = dict.fromkeys((*list_compared_contenders(spec), *names_of(spec, asked)))
        lab_check.run_in_lab(spec, list(names), cache, find, whole=False, show=show)
    if "confirm" in asked.parts:
        lab_check.run_in_lab(spec, (BASELINE, spec.winner), cache, find, whole=True, show=show)


def check_known(name: str, known: Sequence[str], option: str) -> None:
    """Raise `ConfigError` with a suggestion if `name` is not among the choices of a command-line option."""
    if name in known:
        return
    close = nearest(name, list(known))
    raise ConfigError(
        f"{name!r} is not a valid choice.",
        field=option,
        found=repr(name),
        expected="some of " + ", ".join(known),
        next_step=f"Did you mean {close!r}?" if close else "Choose some of these.",
    )
