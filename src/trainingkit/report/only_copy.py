"""Find out whether a joined machine may have the only copy of a run's newest step, which `clean` must not delete."""

from __future__ import annotations

from pathlib import Path

from trainingkit.core import decisions, outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.history import FOR_STATUS
from trainingkit.report.rundata import RunData, read_run


def describe_only_copy(run: RunFolder) -> str | None:
    """Return a sentence on what no other machine is known to have, or None if deleting the snapshots loses nothing."""
    if not any(run.snapshots.glob("*step-*")):
        return None
    from trainingkit.recovery import layout  # This imports PyTorch.

    step = layout.newest_complete_step(run.snapshots)
    if step is None:
        return None
    data = read_run(run, FOR_STATUS)
    is_finished = outcome.trained_step(run) == step
    subject = f"the finished model (step {step})" if is_finished else f"step {step}"
    if run.read_copied_step() != step:
        return f"No other machine is known to have {subject}."
    # Each of several lenders would otherwise delete its copy, because the others have one.
    if _is_first_host_absent(data):
        return f"The machine that started the run is not known to have {subject}."
    if _may_hold_needed_shards(layout.published_path(run.snapshots, step), data, step, is_finished=is_finished):
        return f"The model is split over the machines, and only this one may have its part of {subject}."
    return None


def _is_first_host_absent(data: RunData) -> bool:
    """Return whether the records show that the latest attempt has trained without the host that started the run."""
    latest = [start for start in data.starts if start.attempt == data.starts[-1].attempt]
    has_all_ranks = bool(latest) and len(latest) == latest[0].world_size
    return has_all_ranks and all(start.writer != data.starts[0].writer for start in latest)


def _may_hold_needed_shards(snapshot: Path, data: RunData, step: int, *, is_finished: bool) -> bool:
    from trainingkit.recovery.manifest import FROZEN, MODEL, STATE, absent_shards

    if not is_finished:
        return bool(absent_shards(snapshot, MODEL, FROZEN, STATE))
    is_collected = any((row.get("choice"), row.get("step")) == (decisions.COLLECTED, step) for row in data.decisions)
    return not is_collected and bool(absent_shards(snapshot, MODEL))
