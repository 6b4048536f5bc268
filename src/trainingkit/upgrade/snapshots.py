"""Convert the files of a snapshot."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

_STREAM_DELAY = re.compile(r"stream\([^)]*\btau=(\d+)")


def upgrade_index(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table of an `index.json` whose files name groups of ranks, instead of listing the ranks."""
    if "groups" in stored:
        return dict(stored)
    numbers = {name: number for number, name in enumerate(stored["holders"])}
    return {**stored, "groups": list(stored["holders"].values()), "holders": numbers}


def upgrade_trainer_progress(stored: Mapping[str, Any], trainable: str) -> dict[str, Any]:
    """Return the progress of a script's Trainer with all of today's keys.

    Args:
        trainable: The flags of the parameters that the resumed script trains.
    """
    return {"lrs": [], "trainable": trainable, "user_code": {}, "postponed": [], "unread": [], **stored}


def locate_model(state: Mapping[str, Any], intact_ranks: Iterable[int]) -> str:
    """Return the prefix of the tensors that are a snapshot's model.

    Where a stream's shared weights lagged by several steps, version 0.7 evaluated and exported a rank's own instead.

    Args:
        state: The JSON state of rank 0.
        intact_ranks: The ranks whose own tensors are present.
    """
    if "obstacles" in state or state.get("mesh"):
        return "model/"
    delay = _STREAM_DELAY.match((state.get("sync") or {}).get("spec", ""))
    rank = next(iter(intact_ranks), None) if delay and int(delay[1]) > 1 else None
    return "model/" if rank is None else f"rank-{rank}/sync/local/"
