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


def upgrade_rank_optimizer(stored: Mapping[str, Any], sources: Sequence[tuple[int, str]]) -> dict[str, Any]:
    """Reorder and convert the optimizer state that a script's checkpoint has for each rank under local steps.

    Args:
        sources: For each of today's parameters, its place in the stored lists and today's algorithm.
    """
    kind, shapes = stored["layout"]
    states = []
    sharded = []
    for place, algorithm in sources:
        state = stored["state"][place]
        is_sharded = {name: name in stored["sharded"][place] for name in state}
        states.append(upgrade_parameter_state(state, algorithm))
        sharded.append([name for name, flag in upgrade_parameter_state(is_sharded, algorithm).items() if flag])
    return {"layout": [kind, [shapes[place] for place, _ in sources]], "state": states, "sharded": sharded}
