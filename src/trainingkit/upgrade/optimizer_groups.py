"""Convert the state of a built-in optimizer whose groups followed the parameters' dimensions instead of their roles.

Stacked experts move from AdamW to Muon. Some other parameters move from Muon to AdamW, or lose their weight decay.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def upgrade_group(stored: Sequence[Mapping[str, Any]], names: Sequence[Any], algorithm: str | None) -> dict[str, Any]:
    """Return one of today's groups, with the settings of the stored group that it continues.

    Args:
        stored: The stored groups, which list their parameters' names or numbers under `params`.
        names: The parameters of today's group.
        algorithm: Its `algorithm`, if the optimizer combines Muon and AdamW.

    Returns:
        The group. It has no settings if all of its parameters had another algorithm.
    """
    members = set(names)
    # Only a fully frozen pipeline stage has an empty group, which any settings suit.
    overlapping = [group for group in stored if not members or not members.isdisjoint(group["params"])]
    candidates = [group for group in overlapping if group.get("algorithm") == algorithm]
    # No parameter has gained weight decay, so those that have moved came from a group with more of it.
    settings = min(candidates, key=lambda group: group.get("weight_decay") or 0.0, default={})
    return {**settings, "params": list(names)}


def upgrade_parameter_state(stored: Mapping[str, Any], algorithm: str | None) -> dict[str, Any]:
    """Return a parameter's optimizer state for the algorithm that updates it today."""
    if algorithm == "muon" and "exp_avg" in stored:
        return {"momentum_buffer": stored["exp_avg"]}  # Both are moving averages of the gradient.
    if algorithm == "adamw" and "momentum_buffer" in stored:
        return {}  # AdamW cannot use a first moment without the second, so it restarts both.
    return dict(stored)
