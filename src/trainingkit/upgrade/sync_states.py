"""Convert the stored states of a synchronizer."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

POLICY_VERSION = 3
"""The version of the state of the codec "auto". Versions 1 (which has no number) and 2 hold no link or compute time."""

FLAT_CHECKPOINT = "old_checkpoint"
"""Marks a state from a distributed checkpoint without rank entries. Its value says whether ranks had own names."""

_LEVEL_NAME = re.compile(
    r"(?:every\((?P<every>\d+)(?:, tau=(?P<tau>\d+))?\)\|)?(?P<codec>.+?)(?P<normalised>, normalised)?"
)
_POLICY_DEFAULTS = {"steady": 0, "lifted": False, "together": False, "unrecorded": ""}
_FLOOR_KEYS = ("min_rank", "steps", "retry_steps")
"""Version 0.6 also stored limits on the period of streaming."""


def upgrade_policy_state(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state of the codec "auto" in today's format. Its level stays, whether or not "auto" still offers it."""
    saved = stored if stored.get("version", 1) == POLICY_VERSION else stored.get("controller", {})
    rows = stored.get("course") or [_parse_level_name(saved.get("rung", "none"))]
    return {
        **stored,
        **{key: saved.get(key, default) for key, default in _POLICY_DEFAULTS.items()},
        "version": POLICY_VERSION,
        "floor": {key: value for key, value in saved.get("floor", {}).items() if key in _FLOOR_KEYS},
        "course": [_complete_row(row) for row in rows],
    }


def _parse_level_name(name: str) -> list[Any]:
    """Return the row of a level that the state names, as "every(4, tau=2)|all|int4" or "all|int2, normalised"."""
    match = _LEVEL_NAME.fullmatch(name)
    assert match is not None
    return [0, match["codec"], bool(match["normalised"]), int(match["every"] or 1), int(match["tau"] or 0)]


def _complete_row(row: list[Any]) -> list[Any]:
    """Add `every`, `tau` and `hidden` to a row of step, codec and normalization that lacks them."""
    return [*row, *[1, 0, False][len(row) - 3 :]]


def upgrade_flat_state(stored: Mapping[str, Any], *, is_alone: bool) -> tuple[dict[str, Any], bool]:
    """Return a synchronizer's state that has no entries per rank, and whether it is the state of another rank.

    Before those entries, a distributed checkpoint kept only one rank's state, unless the script gave each its own name.

    Args:
        is_alone: Whether the loading process is the only rank.
    """
    state = dict(stored)
    if FLAT_CHECKPOINT not in state:
        return state, False
    is_own = bool(state.pop(FLAT_CHECKPOINT)) or is_alone
    _add_empty_dicts(state)
    if is_own or not state:
        return state, False
    if "agreed" in state:  # Local steps continue from the shared weights.
        state["local"] = state["agreed"]["parameters"]
        state["launched"] = {name: state["local"][name] for name in state["launched"]}
    return state, True


def _add_empty_dicts(state: dict[str, Any]) -> None:
    """Add the entries that a distributed checkpoint has omitted because they were empty."""
    if "agreed" in state:
        state["update"] = {"own": {}, "answer": {}} | state.get("update", {})
        state["agreed"] = {"momentum": {}, "mean": {}} | state["agreed"]
        state.setdefault("launched", {})
        _add_empty_dicts(state.get("gradients", {}))
    elif "own" in state:
        state.setdefault("answer", {})
