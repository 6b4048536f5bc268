"""Convert the stored states of learning-rate schedules."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_PROGRESS_KEYS = {"last_epoch", "_step_count", "_last_lr", "_get_lr_called_within_step", "_is_initial", "T_cur", "T_i"}


def upgrade_recipe_schedule(stored: Mapping[str, Any], batch: int, total: int, epochs: float | None) -> dict[str, Any]:
    """Return the state of a recipe's schedule with its progress in samples. The arguments describe the resumed run."""
    progress = {"samples": stored["update"] * batch, "unit": batch, "planned": total, "epochs": epochs}
    return {**stored, "progress": stored.get("progress") or progress}


def upgrade_script_schedule(stored: Mapping[str, Any], initial: Any, functions: Any) -> dict[str, Any]:
    """Return the state of a script's schedule in today's format.

    Args:
        initial, functions: The state and the functions of the scheduler that the resumed script has created.
    """
    if "begun" not in stored:  # Version 0.1 stored the scheduler's own state alone.
        stored = {"scheduler": stored, "begun": _with_progress(stored, initial), "done": stored.get("last_epoch", 0)}
    pacing = dict(stored.get("pacing", {"progress": stored["done"]}))
    pacing.pop("counts_samples", None)
    return {"functions": functions, **stored, "pacing": pacing}


def upgrade_plateau_schedule(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a schedule that follows the loss, with the pending losses as their sum and count."""
    losses = stored.get("losses", [])
    return {"scheduler": stored, "evaluated": False, "pending": [sum(losses), len(losses)], **stored}


def _with_progress(state: Any, initial: Any) -> Any:
    """Return a scheduler's state with its own settings, and with the progress of `initial`."""
    if isinstance(state, Mapping) and isinstance(initial, Mapping):
        settings = {key: _with_progress(state[key], initial.get(key)) for key in state.keys() - _PROGRESS_KEYS}
        return settings | {key: initial[key] for key in initial.keys() & _PROGRESS_KEYS}
    if isinstance(state, list) and isinstance(initial, list) and len(state) == len(initial):
        return list(map(_with_progress, state, initial, strict=False))
    return state
