"""Find the snapshot with the lowest validation loss (`snapshot.keep_best`)."""

from __future__ import annotations

from pathlib import Path

from trainingkit.recovery import layout
from trainingkit.recovery.find_snapshots import Found, judge, newest_good
from trainingkit.recovery.reading import read_shared

IMPROVEMENTS = "improvements"
"""Key in a snapshot's shared state: [step, loss] of each evaluation so far that beat all earlier ones, best first."""
VALIDATION = "validation"
"""Key in a snapshot's shared state that identifies the samples on which those losses were measured."""


def best_snapshot(folder: Path) -> tuple[Found, float] | None:
    """Return the best intact snapshot in `folder` and its validation loss, or None if the run has kept none."""
    newest, _ = newest_good(folder)
    improvements = read_shared(newest.path, verify=False).get(IMPROVEMENTS, []) if newest else []
    places = [place for place in layout.list_snapshot_folders(folder) if place.kind != "removed"]
    ranked = ((judge(place), loss) for step, loss in improvements for place in places if place.step == step)
    return next(((found, loss) for found, loss in ranked if found.problem is None), None)
