"""Adapt per-rank state when a run resumes with a different number of ranks, or without a lost disk.

The model, optimizer and schedule are the same on all ranks. The old ranks' error-feedback residuals are divided among
the new ones (`sync.residual_state.redistribute`) so that their mean, which is what reaches the model, is preserved.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from trainingkit.recovery import attach_tensors
from trainingkit.recovery.locate import LocatedSnapshot
from trainingkit.recovery.reading import read_state
from trainingkit.sync.gradients.residuals import ResidualState, extract_residuals, moments, redistribute_residuals
from trainingkit.trainer.checkpoint.extra_state import TENSORS
from trainingkit.trainer.loop.rng import seed_all

STEP_STRIDE = 0x9E3779B97F4A7C15
"""An odd number, so that no two steps give a new rank the same seed."""
BY_LAYOUT = "values"
"""Key of the sync state that depends on the number of ranks. It is reset when that number changes."""

ReadOwn = Callable[[int], tuple[Mapping[str, Tensor], Mapping[str, Any]]]


def resize_sync_state(read_own: ReadOwn, old: int) -> dict[str, Any]:
    """Return the sync state for a new number of ranks. It is the same on all of them.

    Every new rank reads the residuals of all old ranks, one parameter at a time.

    Args:
        read_own: Returns the per-rank tensors and the state of an old rank.
        old: The previous number of ranks.
    """
    found: list[dict[str, Any]] = []
    for rank in range(old):
        tensors, state = read_own(rank)
        found.append(attach_tensors(state["sync"], tensors))
    if not any(extract_residuals(each)["own"] or extract_residuals(each)["answer"] for each in found):
        return {name: value for name, value in found[0].items() if name != BY_LAYOUT}
    residual = _mean_residuals([extract_residuals(each) for each in found])
    restored = {name: value for name, value in found[0].items() if name not in (BY_LAYOUT, "own", "answer", "moment")}
    return {**restored, **residual}


def _mean_residuals(states: list[ResidualState]) -> ResidualState:
    own: dict[str, Tensor] = {}
    for name in dict.fromkeys(name for state in states for name in state["own"]):
        own |= redistribute_residuals([residuals_of(state, name) for state in states], 1)[0]["own"]
    return extract_residuals({"own": own, "moment": moments(states[0])})


def residuals_of(state: Mapping[str, Any], name: str) -> ResidualState:
    """Select one parameter's residuals, so that converting them needs no model-sized temporaries."""
    return extract_residuals({kind: {name: values[name]} for kind, values in state.items() if name in values})


def without_residuals(sync_state: Any) -> Any:
    """Return a sync state with zero error-feedback residuals, for a rank that borrows it from another."""
    if not isinstance(sync_state, Mapping):
        return sync_state
    if "own" in sync_state and "answer" in sync_state:
        zeros = {name: torch.zeros((), dtype=t.dtype).expand(t.shape) for name, t in sync_state["own"].items()}
        return {**sync_state, "own": zeros, "answer": {}}
    return {key: without_residuals(item) for key, item in sync_state.items()}


def read_rank(snapshot: LocatedSnapshot, rank: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Open the tensors and state that `rank` saved, from a peer if necessary. All ranks must call this, for any rank.

    If the disk of `rank` is lost, it keeps its own data position and RNG state, which every disk stores. It borrows
    everything with tensors from a surviving rank, except for the residuals, which start from zero.
    """
    source = snapshot.surviving(rank)
    snapshot.fetch(snapshot.own_files(source))
    tensors, state = snapshot.open(source), read_state(snapshot.path, source)
    if source == rank:
        return tensors, state
    borrowed = {
        "sync": without_residuals(attach_tensors(state["sync"], tensors)),
        TENSORS: attach_tensors(state.get(TENSORS) or {}, tensors),
        "training": state["training"],
    }
    renamed = {name.replace(f"rank-{source}/", f"rank-{rank}/", 1): tensor for name, tensor in tensors.items()}
    return renamed, {**read_state(snapshot.path, rank), **borrowed}


def describe_lost(snapshot: LocatedSnapshot) -> str:
    """Return the notice about ranks whose per-rank tensors are on no disk."""
    ranks = ", ".join(map(str, snapshot.lost_ranks))
    return (
        f"No disk has the per-rank tensors of rank {ranks} for step {snapshot.step}. The model is complete. Any "
        "error-feedback residuals or unsynchronized local steps of that rank are lost. Its other tensors come from "
        f"rank {snapshot.surviving(snapshot.lost_ranks[0])}."
    )


def seed_new_rank(seed: int, rank: int, step: int) -> None:
    """Seed a rank that the snapshot does not include, with a seed that no rank has used before."""
    seed_all((seed + 1 + rank + (step + 1) * STEP_STRIDE) % 2**63)


def describe_resize(old: int, ranks: int) -> str:
    """Return the notice about a changed number of ranks."""
    more = ranks - old
    drawn = f"; {more} new rank{'s' if more > 1 else ''} with a new random seed" if more > 0 else ""
    return (
        f"The snapshot was taken by {old} rank{'s' if old > 1 else ''}, and {ranks} continue: error-feedback residuals "
        f"are divided among them{drawn}. A step now has {ranks}/{old} of its former samples."
    )
