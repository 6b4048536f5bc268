"""Skip batches after a rollback, so that the data that caused a loss spike is not seen again.

`skips.json` holds `[[first, last], ...]`. Just before step `first`, the batches for steps `first` to `last` are loaded
and dropped. A run that resumes before that step drops them again; one that resumes after it does not.

The spans are relative: each assumes that the earlier ones were applied. After skipping the batches of steps 3 and 4,
the batch that step 9 would have had belongs to step 7 (see `to_relative_spans`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from trainingkit.core.errors import RunFolderError
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import RankBatch

Span = tuple[int, int]


def read_skips(run: RunFolder) -> list[Span]:
    """Return the sorted spans in `skips.json`, or raise RunFolderError if the file is malformed."""
    if not run.skips.exists():
        return []
    try:
        return sorted((int(first), int(last)) for first, last in json.loads(run.skips.read_text(encoding="utf-8")))
    except (ValueError, TypeError, OSError) as error:
        raise RunFolderError(
            f"The list of batches to skip cannot be read: {error}.",
            field="skips.json",
            found=str(run.skips),
            expected="a list of pairs of steps",
            next_step="Remove it, then list the batches again: trainingkit recover RUN --to-step N --skip-batches A..B",
        ) from error


def write_skips(run: RunFolder, spans: Iterable[Span]) -> None:
    """Replace `skips.json` with the given spans, without duplicates."""
    write_atomic(run.skips, json.dumps(sorted(set(spans))) + "\n")


def merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Sort spans and merge those that overlap or are adjacent.

    >>> merge_spans([(70, 72), (58, 60), (59, 62), (63, 63)])
    [(58, 63), (70, 72)]
    """
    merged: list[Span] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return merged


def to_relative_spans(spans: Iterable[Span]) -> list[Span]:
    """Convert spans of original step numbers to the relative spans of `skips.json`.

    >>> to_relative_spans([(58, 60), (70, 72)])
    [(58, 60), (67, 69)]
    """
    converted: list[Span] = []
    skipped = 0
    for first, last in merge_spans(spans):
        converted.append((first - skipped, last - skipped))
        skipped += last - first + 1
    return converted


def to_original_spans(spans: Iterable[Span]) -> list[Span]:
    """Convert the relative spans of `skips.json` back to original step numbers.

    >>> to_original_spans([(58, 60), (67, 69)])
    [(58, 60), (70, 72)]
    """
    converted: list[Span] = []
    skipped = 0
    for first, last in sorted(spans):
        converted.append((first + skipped, last + skipped))
        skipped += last - first + 1
    return converted


def spans_after_rollback(spans: Iterable[Span], step: int, now: int) -> list[Span]:
    """Return the spans for a rollback from step `now` to `step` that skips every batch seen in between.

    >>> spans_after_rollback([(58, 60), (70, 72)], step=65, now=80)
    [(58, 60), (66, 83)]
    """
    spans, back = sorted(spans), now - step
    before = [span for span in spans if span[0] <= step]
    dropped = sum(last - first + 1 for first, last in spans if step < first <= now + 1)
    later = [(first - back, last - back) for first, last in spans if first > now + 1]
    return [*before, (step + 1, now + dropped), *later]


class BatchSkipper:
    """Drops the batches that `skips.json` lists.

    Args:
        spans: A result of `read_skips`.
        accumulate: The number of batches per step. A `RankBatch` is always a whole step.
        notify: Called with (event, text) when batches are dropped.
    """

    def __init__(
        self,
        spans: Iterable[Span],
        *,
        accumulate: int,
        notify: Callable[[str, str], None],
    ) -> None:
        self._spans = list(spans)
        self._accumulate = accumulate
        self._notify = notify

    def filter(self, batches: Iterator[Any], next_step: Callable[[], int | None]) -> Iterator[Any]:
        """Yield the batches to keep. `next_step` returns the step that the next batch starts, or None."""
        while True:
            for _ in range(self._count_due_steps(next_step()) if self._spans else 0):
                if not isinstance(next(batches, None), RankBatch):
                    for _ in range(self._accumulate - 1):
                        next(batches, None)
            try:
                batch = next(batches)
            except StopIteration:
                return
            yield batch

    def _count_due_steps(self, step: int | None) -> int:
        due = [span for span in self._spans if span[0] == step]
        for first, last in due:
            self._spans.remove((first, last))
            steps = last - first + 1
            many = f"{steps} steps" if steps > 1 else "a step"
            self._notify("skip", f"Skipping the batches of {many}, as decided when the run was rolled back.")
        return sum(last - first + 1 for first, last in due)
