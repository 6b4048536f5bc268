"""Print the output of `trainingkit recover`: the saved state, and the effect of a rollback."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from trainingkit.cli.next_step import resume_command
from trainingkit.cli.recover.arguments import (
    Skips,
    advice_without_snapshot,
    format_step_ranges,
    past_end_notice,
    total_steps,
)
from trainingkit.core.units import format_bytes

if TYPE_CHECKING:
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.recovery.journal import Lead, Rollback, Scan, Survey
    from trainingkit.trainer.loop.skipped_batches import Span


def print_survey(survey: Survey, run: RunFolder) -> None:
    """Print the snapshots, the journal segments, any damage and the recoverable steps."""
    lines = [f"Run: {run.root}", "", "Snapshots, newest first"]
    lines += [f"  {_describe_snapshot(lead)}" for lead in survey.leads] or ["  none"]
    lines += ["", "Journal"]
    lines += [f"  {_describe_segment(each)}" for each in survey.scans] or ["  none"]
    if survey.in_memory:
        lines += ["", "Memory of this host", *(f"  step {step}" for step in survey.in_memory)]
    lines += ["", *_describe_recoverable_steps(survey, run)]
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_snapshot(lead: Lead) -> str:
    snapshot = lead.found
    if snapshot.problem is not None:
        return f"step {snapshot.step}: {'not finished' if snapshot.unfinished else 'damaged'}: {snapshot.problem}"
    intact = (
        f"step {snapshot.step}: intact, written by {snapshot.world_size} rank{'s' if snapshot.world_size != 1 else ''}"
    )
    if lead.base is None:
        return f"{intact}; the journal was off"
    if not lead.covered.steps:
        return f"{intact}; the journal has no complete step after it{_reason_suffix(lead)}"
    rank_count = f" of {lead.base.world_size} ranks" if lead.base.world_size != snapshot.world_size else ""
    lost = ", ".join(str(rank) for rank in lead.covered.lost)
    without = f", without the records of rank {lost}" if lost else ""
    return f"{intact}; the journal{rank_count} extends to step {lead.end}{without}{_reason_suffix(lead)}"


def _reason_suffix(lead: Lead) -> str:
    return f" ({lead.covered.why})" if lead.covered.why else ""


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


def print_rollback_preview(survey: Survey, lead: Lead, run: RunFolder, step: int, skips: Skips) -> None:
    """Print what a rollback would do."""
    moved = [f"the snapshot of step {each.found.step}" for each in survey.leads if each.found.step > lead.found.step]
    if any(scan.entries and scan.entries[-1].step > step for scan in survey.scans):
        moved.append(f"the journal's records after step {step}")
    moved += [f"the snapshot of step {each} in this host's memory" for each in survey.in_memory]
    lines = ["", f"With --to-step {step} and without --inspect (nothing has changed now):"]
    lines += [f"  It would move to {run.root}/aside: {', '.join(moved)}."] if moved else []
    lines.append(f"  {_describe_resume(step, lead.found.step, step - lead.found.step, 'would resume')}")
    lines += [f"  {line}" for line in _describe_skips(skips, total_steps(run), "would skip", "would be")]
    sys.stdout.write("\n".join(lines) + "\n")


def print_rollback(done: Rollback, run: RunFolder, skips: Skips) -> None:
    """Print what a rollback has done."""
    lines = [f"Moved aside: {', '.join(done.moved)}", f"  in {done.aside}"] if done.aside is not None else []
    lines.append(_describe_resume(done.step, done.snapshot_step, done.replayed, "resumes"))
    lines += _describe_skips(skips, total_steps(run), "skips", "is")
    lines.append(f"Continue:  {resume_command(run)}")
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_resume(step: int, snapshot: int, replayed: int, resumes: str) -> str:
    journal = f" and {replayed} step{'s' if replayed > 1 else ''} of the journal" if replayed else ""
    return f"The run {resumes} from step {step}: the snapshot of step {snapshot}{journal}."


def _describe_skips(skips: Skips, length: int | None, verb: str, tense: str) -> list[str]:
    lines: list[str] = []
    for asked, listed in zip(skips.asked, skips.listed, strict=True):
        lines.append(f"It {verb} the batches of steps {asked[0]} to {asked[1]}.")
        more = past_end_notice(asked, listed, length)
        lines += [more] if more else []
    if skips.dropped:
        lines.append(
            f"The earlier --skip-batches {format_skip_spans(skips.dropped)} {tense} dropped, because it begins after "
            "this step: those batches are trained on, unless --skip-batches names them again."
        )
    return lines


def format_skip_spans(spans: Sequence[Span]) -> str:
    """Format step ranges as on the command line, for example "3..5, 9..9"."""
    return ", ".join(f"{first}..{last}" for first, last in spans)
