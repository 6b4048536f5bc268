"""Parse and validate the `--to-step` and `--skip-batches` arguments of `trainingkit recover`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trainingkit.core import toml
from trainingkit.core.errors import ConfigError

if TYPE_CHECKING:
    from trainingkit.core.runfolder import RunFolder
    from trainingkit.recovery.journal import Lead, Survey
    from trainingkit.trainer.loop.skipped_batches import Span

MAX_SPAN_STEPS = 10_000
"""Maximum number of steps in one range. Skipped batches are still loaded, which takes time."""
SHOWN = 6
"""How many ranges are printed at each end of a long list."""
_SPAN = re.compile(r"(\d+)\.\.(\d+)")


@dataclass(frozen=True)
class Skips:
    """The batches to skip after a rollback, as (first step, last step) ranges.

    Args:
        kept: Earlier ranges that start at or before the rollback step.
        asked: The new ranges, numbered as the user typed them.
        listed: The new ranges, numbered as in `skips.json` (see `trainer.loop.skipped_batches`).
        dropped: Earlier ranges that start after the rollback step and were not requested again, as typed.
    """

    kept: tuple[Span, ...]
    asked: tuple[Span, ...]
    listed: tuple[Span, ...]
    dropped: tuple[Span, ...]

    @staticmethod
    def at(step: int, before: Sequence[Span], asked: Sequence[Span]) -> Skips:
        """Combine the existing ranges `before` with the new ones for a rollback to `step`."""
        from trainingkit.trainer.loop.skipped_batches import merge_spans, to_original_spans, to_relative_spans

        kept = tuple(span for span in before if span[0] <= step)
        later = to_original_spans(span for span in before if span[0] > step)
        merged = merge_spans(asked)
        requested_again = [old for old in later if any(first <= old[0] and old[1] <= last for first, last in merged)]
        dropped = tuple(old for old in later if old not in requested_again)
        return Skips(kept, tuple(merged), tuple(to_relative_spans(merged)), dropped)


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


def snapshot_for_step(survey: Survey, step: int) -> Lead | None:
    """Return the newest intact snapshot from which `step` can be recovered, or None."""
    good = (lead for lead in survey.leads if lead.found.problem is None)
    return next((lead for lead in good if lead.reaches(step)), None)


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

    taken = any(not lead.found.unfinished for lead in survey.leads)
    return f"{restart_advice(run, taken=taken)}{', or restore the folder from a backup' if taken else ''}."


def format_step_ranges(ranges: Sequence[Span]) -> str:
    """Format step ranges, for example "steps 10 to 20, 30". A long list is abbreviated in the middle."""
    texts = [f"{first} to {last}" if first < last else str(first) for first, last in ranges]
    if len(texts) > 2 * SHOWN + 1:
        texts[SHOWN:-SHOWN] = [f"{len(texts) - 2 * SHOWN} others"]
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


def past_end_notice(asked: Span, listed: Span, length: int | None) -> str | None:
    """Return a notice if a skipped range extends past the end of the run. See `Skips` for `asked` and `listed`."""
    if length is None or listed[1] <= length:
        return None
    first, last = asked
    if listed[0] > length:
        return f"All of {first} to {last} lies beyond run.steps = {length}: it applies only if the run is extended."
    beyond_end = last - (listed[1] - length) + 1
    more = f"{beyond_end} to {last}" if beyond_end < last else str(last)
    return (
        f"The run ends at step {length} (run.steps), so it would not have taken the batches of {more} anyway; "
        f"step {listed[0]} uses the batches of step {last + 1}."
    )
