"""`trainingkit recover`: list a run's recoverable steps, roll back to one, or collect its shards."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trainingkit.cli.options import Flag, run_folder
from trainingkit.core import decisions, toml
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes

if TYPE_CHECKING:
    from trainingkit.recovery.journal import RecoveryPoint, Rollback, Scan, Survey
    from trainingkit.trainer.state.skipped_batches import Span

MAX_SPAN_STEPS = 10_000
"""Maximum number of steps in one range. Skipped batches are still loaded, which takes time."""
MAX_RANGES_SHOWN = 6
"""How many ranges are printed at each end of a long list."""
_SPAN = re.compile(r"(\d+)\.\.(\d+)")


def recover(
    run: Path,
    *,
    inspect: Flag = False,
    to_step: int | None = None,
    skip_batches: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)] = None,
    collect: Annotated[list[Path] | None, Parameter(negative="", consume_multiple=False)] = None,
) -> int:
    """List the steps that a run can be resumed from, or roll the run back to one of them.

    `trainingkit resume` continues from the last saved step by itself. To go back further, for example to before the
    loss diverged, use --to-step first. Newer snapshots are moved to RUN/aside; nothing is deleted. If the hosts
    have separate disks, roll back on any one of them. The others follow when the run resumes.

    Examples:
      trainingkit recover runs/default-20261130-120000 --inspect
      trainingkit recover runs/default-20261130-120000 --to-step 57 --inspect
      trainingkit recover runs/default-20261130-120000 --to-step 57
      trainingkit recover runs/default-20261130-120000 --to-step 57 --skip-batches 58..60
      trainingkit recover runs/big --collect copy-from-host2 --collect copy-from-host3

    Parameters
    ----------
    run
        The run folder. The run must not be active, except with --inspect.
    inspect
        List the snapshots, the journal, any damage and the recoverable steps without changing anything (the default).
        With --to-step, show what the rollback would do.
    to_step
        Roll back, so that `trainingkit resume` continues from this step.
    skip_batches
        With --to-step: skip the batches of steps A to B, written A..B. May be repeated. Steps are
        counted as if no batch had been skipped yet.
    collect
        A copy of another host's run folder, whose shards are added to this run's snapshots. Use it to export a model
        that is sharded across hosts with separate disks. May be repeated.
    """
    folder = run_folder(run)
    spans = [parse_skip_span(text, to_step) for text in skip_batches or ()]
    if collect:
        _collect_shards(folder, collect, alone=to_step is None and not inspect)
    elif to_step is None or inspect:
        _inspect_run(folder, to_step, spans)
    else:
        with folder.locked():
            _roll_back_and_skip(folder, to_step, spans)
    return 0


def _collect_shards(folder: RunFolder, copies: list[Path], *, alone: bool) -> None:
    from trainingkit.recovery.locate import collect_shards

    if not alone:
        raise ConfigError(
            "--collect cannot be combined with --inspect or --to-step.",
            field="--collect",
            next_step="Collect the shards first, then run the command again with the other options.",
        )
    with folder.locked():
        for result in collect_shards(folder.snapshots, [RunFolder(copy).snapshots for copy in copies]):
            status = f"still lacks the shards of {result.missing}" if result.missing else "complete"
            sys.stdout.write(f"Snapshot of step {result.step}: added {format_bytes(result.added_bytes)}, {status}.\n")


def _inspect_run(folder: RunFolder, step: int | None, spans: list[Span]) -> None:
    from trainingkit.recovery.journal import survey
    from trainingkit.trainer.state.skipped_batches import read_skips

    inventory = survey(folder)
    print_survey(inventory, folder)
    if step is None:
        return
    point = snapshot_for_step(inventory, step)
    if point is None:
        raise unrecoverable_step_error(inventory, folder, step)
    print_rollback_preview(inventory, point, folder, step, Skips.for_rollback(step, read_skips(folder), spans))


def _roll_back_and_skip(folder: RunFolder, step: int, spans: list[Span]) -> None:
    from trainingkit.trainer.state.skipped_batches import read_skips, write_skips

    before = read_skips(folder)
    skips = Skips.for_rollback(step, before, spans)
    rollback = _roll_back(folder, step, lambda: write_skips(folder, [*before, *skips.stored]) if spans else None)
    if skips.dropped or spans:
        write_skips(folder, [*skips.retained, *skips.stored])
    _record_decision(folder, step, skips)
    print_rollback(rollback, folder, skips)


def _roll_back(folder: RunFolder, step: int, ready: Callable[[], object]) -> Rollback:
    """Roll the run back. If the step is not recoverable, raise a ConfigError that lists the steps that are."""
    from trainingkit.recovery.journal import roll_back, survey

    try:
        return roll_back(folder, step, ready=ready)
    except CheckpointError as error:
        if error.field != "--to-step":
            raise
        raise unrecoverable_step_error(survey(folder), folder, step) from error


def _record_decision(folder: RunFolder, step: int, skips: Skips) -> None:
    skipped = "".join(f"; batches of steps {first} to {last} are skipped" for first, last in skips.requested)
    dropped = f"; no longer skipped: batches of {format_skip_spans(skips.dropped)}" if skips.dropped else ""
    reason = f"asked for with trainingkit recover{skipped}{dropped}"
    decisions.record(folder.decisions, step=step, choice="set back to step", value=step, reason=reason)


@dataclass(frozen=True)
class Skips:
    """The batches to skip after a rollback, as (first step, last step) ranges.

    Args:
        retained: Earlier ranges that start at or before the rollback step.
        requested: The new ranges, numbered as the user typed them.
        stored: The new ranges, numbered as in `skips.json` (see `trainer.state.skipped_batches`).
        dropped: Earlier ranges that start after the rollback step and were not requested again, as typed.
    """

    retained: tuple[Span, ...]
    requested: tuple[Span, ...]
    stored: tuple[Span, ...]
    dropped: tuple[Span, ...]

    @staticmethod
    def for_rollback(step: int, before: Sequence[Span], requested: Sequence[Span]) -> Skips:
        """Combine the existing ranges `before` with the new ones for a rollback to `step`."""
        from trainingkit.trainer.state.skipped_batches import merge_spans, to_original_spans, to_relative_spans

        retained = tuple(span for span in before if span[0] <= step)
        later = to_original_spans(span for span in before if span[0] > step)
        merged = merge_spans(requested)
        requested_again = [old for old in later if any(first <= old[0] and old[1] <= last for first, last in merged)]
        dropped = tuple(old for old in later if old not in requested_again)
        return Skips(retained, tuple(merged), tuple(to_relative_spans(merged)), dropped)


def parse_skip_span(text: str, to_step: int | None) -> Span:
    """Parse one `--skip-batches A..B`. Raise ConfigError if it is malformed, too long or not after `to_step`."""
    match = _SPAN.fullmatch(text)
    first, last = (int(match[1]), int(match[2])) if match else (0, -1)
    if match is None or last < first or to_step is None or first <= to_step:
        raise ConfigError(
            "The range of batches to skip is invalid.",
            field="--skip-batches",
            found=text if to_step is not None else f"{text} without --to-step",
            expected="A..B with --to-step < A <= B",
            next_step="For example: --to-step 57 --skip-batches 58..60",
        )
    if last - first >= MAX_SPAN_STEPS:
        raise ConfigError(
            "The range of batches to skip is too long.",
            field="--skip-batches",
            found=f"{text}, {last - first + 1} steps",
            expected=f"at most {MAX_SPAN_STEPS} steps",
            next_step="Name the steps around the spike; to train on other data, begin a new run from an export.",
        )
    return first, last


def snapshot_for_step(survey: Survey, step: int) -> RecoveryPoint | None:
    """Return the newest intact snapshot from which `step` can be recovered, or None."""
    good = (point for point in survey.leads if point.found.problem is None)
    return next((point for point in good if point.reaches(step)), None)


def unrecoverable_step_error(survey: Survey, run: RunFolder, step: int) -> ConfigError:
    """Return the error for a step that cannot be recovered."""
    newest = survey.newest
    if newest is None:
        expected, next_step = "a run with an intact snapshot", advice_without_snapshot(survey, run)
    else:
        why = newest.covered.why if step > newest.end else None
        expected = f"{format_step_ranges(survey.reach())}{f' ({why})' if why else ''}"
        next_step = f"Choose one of these. For details, run: trainingkit recover {shlex.quote(str(run.root))}"
    return ConfigError(
        "This step cannot be recovered from the snapshots and the journal.",
        field="--to-step",
        found=step,
        expected=expected,
        next_step=next_step,
    )


def advice_without_snapshot(survey: Survey, run: RunFolder) -> str:
    """Return advice for a run that has no intact snapshot."""
    from trainingkit.trainer.resume_advice import restart_advice

    has_snapshots = any(not point.found.unfinished for point in survey.leads)
    restore = ", or restore the folder from a backup" if has_snapshots else ""
    return f"{restart_advice(run, has_snapshots=has_snapshots)}{restore}."


def format_step_ranges(ranges: Sequence[Span]) -> str:
    """Format step ranges, for example "steps 10 to 20, 30". A long list is abbreviated in the middle."""
    texts = [f"{first} to {last}" if first < last else str(first) for first, last in ranges]
    if len(texts) > 2 * MAX_RANGES_SHOWN + 1:
        texts[MAX_RANGES_SHOWN:-MAX_RANGES_SHOWN] = [f"{len(texts) - 2 * MAX_RANGES_SHOWN} others"]
    is_single_step = len(ranges) == 1 and ranges[0][0] == ranges[0][1]
    return f"step {texts[0]} only" if is_single_step else f"steps {', '.join(texts)}"


def total_steps(run: RunFolder) -> int | None:
    """Return `run.steps` from the run's recipe, or None if it is unset or unreadable."""
    try:
        section = toml.load(run.recipe).get("run", {})
    except ConfigError:
        return None
    steps = section.get("steps") if isinstance(section, dict) else None
    return steps if isinstance(steps, int) else None


def past_end_notice(requested: Span, stored: Span, length: int | None) -> str | None:
    """Return a notice if skipped batches lie past the end of the run. See `Skips` for `requested` and `stored`."""
    if length is None or stored[1] <= length:
        return None
    first, last = requested
    if stored[0] > length:
        return f"All of {first} to {last} lies beyond run.steps = {length}: it applies only if the run is extended."
    beyond_end = last - (stored[1] - length) + 1
    more = f"{beyond_end} to {last}" if beyond_end < last else str(last)
    return (
        f"The run ends at step {length} (run.steps), so it would not have taken the batches of {more} anyway; "
        f"step {stored[0]} uses the batches of step {last + 1}."
    )


def print_survey(survey: Survey, run: RunFolder) -> None:
    """Print the snapshots, the journal segments, any damage and the recoverable steps."""
    lines = [f"Run: {run.root}", "", "Snapshots, newest first"]
    lines += [f"  {_describe_snapshot(point)}" for point in survey.leads] or ["  none"]
    lines += ["", "Journal"]
    lines += [f"  {_describe_segment(each)}" for each in survey.scans] or ["  none"]
    if survey.in_memory:
        lines += ["", "Memory of this host", *(f"  step {step}" for step in survey.in_memory)]
    lines += ["", *_describe_recoverable_steps(survey, run)]
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_snapshot(point: RecoveryPoint) -> str:
    snapshot = point.found
    if snapshot.problem is not None:
        if snapshot.unreadable:
            return f"step {snapshot.step}: not checked: {snapshot.problem}"
        return f"step {snapshot.step}: {'not finished' if snapshot.unfinished else 'damaged'}: {snapshot.problem}"
    intact = (
        f"step {snapshot.step}: intact, written by {snapshot.world_size} rank{'s' if snapshot.world_size != 1 else ''}"
    )
    if point.base is None:
        return f"{intact}; the journal was off"
    if not point.covered.steps:
        return f"{intact}; the journal has no complete step after it{_reason_suffix(point)}"
    rank_count = f" of {point.base.world_size} ranks" if point.base.world_size != snapshot.world_size else ""
    lost = ", ".join(str(rank) for rank in point.covered.lost)
    without = f", without the records of rank {lost}" if lost else ""
    return f"{intact}; the journal{rank_count} extends to step {point.end}{without}{_reason_suffix(point)}"


def _reason_suffix(point: RecoveryPoint) -> str:
    return f" ({point.covered.why})" if point.covered.why else ""


def _describe_segment(scan: Scan) -> str:
    name = f"rank {scan.slot.rank}  {scan.slot.path.name}  {format_bytes(scan.size)}"
    steps = f"steps {scan.entries[0].step} to {scan.entries[-1].step}" if scan.entries else "no complete step"
    if scan.problem is None:
        return f"{name}  {steps}"
    return f"{name}  {steps}, then {'cut short' if scan.cut else 'damaged'} {scan.problem}"


def _describe_recoverable_steps(survey: Survey, run: RunFolder) -> list[str]:
    newest = survey.newest
    lines = (
        [f"You can roll back to {format_step_ranges(survey.reach())}.", f"The run resumes from step {newest.end}."]
        if newest
        else []
    )
    if survey.in_memory and (newest is None or survey.in_memory[-1] > newest.found.step):
        before = "" if newest else "No snapshot on disk is intact. "
        return [
            *lines,
            f"{before}If the in-memory snapshot of step {survey.in_memory[-1]} is complete, the run resumes from it.",
        ]
    if newest is None:
        return [
            "No snapshot is intact, so the run cannot be rolled back.",
            f"  next step: {advice_without_snapshot(survey, run)}",
        ]
    return lines


def print_rollback_preview(survey: Survey, point: RecoveryPoint, run: RunFolder, step: int, skips: Skips) -> None:
    """Print what a rollback would do."""
    moved = [f"the snapshot of step {each.found.step}" for each in survey.leads if each.found.step > point.found.step]
    if any(scan.entries and scan.entries[-1].step > step for scan in survey.scans):
        moved.append(f"the journal's records after step {step}")
    moved += [f"the snapshot of step {each} in this host's memory" for each in survey.in_memory]
    lines = ["", f"With --to-step {step} and without --inspect (nothing has changed now):"]
    lines += [f"  It would move to {run.root}/aside: {', '.join(moved)}."] if moved else []
    lines.append(f"  {_describe_resume(step, point.found.step, step - point.found.step, 'would resume')}")
    lines += [f"  {line}" for line in _describe_skips(skips, total_steps(run), "would skip", "would be")]
    sys.stdout.write("\n".join(lines) + "\n")


def print_rollback(rollback: Rollback, run: RunFolder, skips: Skips) -> None:
    """Print what a rollback has done."""
    lines = (
        [f"Moved aside: {', '.join(rollback.moved)}", f"  in {rollback.aside}"] if rollback.aside is not None else []
    )
    lines.append(_describe_resume(rollback.step, rollback.snapshot_step, rollback.replayed, "resumes"))
    lines += _describe_skips(skips, total_steps(run), "skips", "is")
    from trainingkit.report.next_step import resume_command

    lines.append(f"Continue:  {resume_command(run)}")
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_resume(step: int, snapshot: int, replayed: int, verb_phrase: str) -> str:
    journal = f" and {replayed} step{'s' if replayed > 1 else ''} of the journal" if replayed else ""
    return f"The run {verb_phrase} from step {step}: the snapshot of step {snapshot}{journal}."


def _describe_skips(skips: Skips, run_steps: int | None, verb: str, tense: str) -> list[str]:
    lines: list[str] = []
    for requested, stored in zip(skips.requested, skips.stored, strict=True):
        lines.append(f"It {verb} the batches of steps {requested[0]} to {requested[1]}.")
        if notice := past_end_notice(requested, stored, run_steps):
            lines.append(notice)
    if skips.dropped:
        lines.append(
            f"The earlier --skip-batches {format_skip_spans(skips.dropped)} {tense} dropped, because it begins after "
            "this step: those batches are trained on, unless --skip-batches names them again."
        )
    return lines


def format_skip_spans(spans: Sequence[Span]) -> str:
    """Format step ranges as on the command line, for example "3..5, 9..9"."""
    return ", ".join(f"{first}..{last}" for first, last in spans)
