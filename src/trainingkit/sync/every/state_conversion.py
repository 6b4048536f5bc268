"""Convert the state of local steps for a different world size, or for a run that continues with gradient exchange.

Every new rank computes the same result from the states of all old ranks, and starts from the global model. Updates that
had not reached it become residuals, or are applied in one last outer step.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from trainingkit.core.logging import LOG
from trainingkit.exchange.messages import mean_factors
from trainingkit.sync.every.outer_optimizer import outer_step
from trainingkit.sync.every.spec import parse_every
from trainingkit.sync.every.state import Tensors, apply_pending_rounds
from trainingkit.sync.residual_state import ResidualState, extract_residuals, sum_pending_error
from trainingkit.sync.residual_state import redistribute as spread

Stored = Mapping[str, Any]
GRADIENTS = "gradients"
"""The key of the gradient synchronizer's state, in a run that switched to local steps (`sync.switching`)."""


def is_local_steps(state: Stored) -> bool:
    """Return whether a state was saved during local steps."""
    return "agreed" in state


def was_detached(state: Stored) -> bool:
    """Return whether a state was saved after `detach` had switched to plain DDP."""
    return bool(state.get("detached", False))


def log_detached(state: Stored) -> None:
    """Warn that a detached state is resumed with the other kind of synchronizer, which turns compression back on.

    `detach` persists only for the same kind (local steps or gradients). Choosing the other kind overrides it.
    """
    before, now = "gradients", "ranks take local steps"
    if is_local_steps(state):
        before, now = "local steps", "gradients are compressed"
    left = any(bool(values.any()) for values in state.get("update", {}).get("own", {}).values())
    dropped = "; its residuals are dropped" if left else ""
    LOG.warning("the snapshot's synchronizer (%s) was detached, but from now on %s%s", before, now, dropped)


def outstanding_updates(states: Sequence[Stored]) -> Tensors:
    """Return the mean update that has not reached the global model yet, as flat float64 tensors by name.

    It sums the residuals, the rounds in flight, and each rank's weighted steps since its last round.

    Args:
        states: The states of all ranks, in rank order.
    """
    total = sum_pending_error(
        [ResidualState(own=state["update"]["own"], answer=state["update"]["answer"]) for state in states]
    )
    for name, parameter in states[0]["agreed"]["parameters"].items():
        total.setdefault(name, torch.zeros(parameter.numel(), dtype=torch.float64))
    for name, mean in states[0]["agreed"]["mean"].items():
        total[name] += mean
    for number, fragment in enumerate(states[0]["fragments"]):
        factors = mean_factors([state["fragments"][number]["tokens"] for state in states])
        for name in fragment["names"]:
            for state, factor in zip(states, factors, strict=True):
                total[name] += _since_last_round(state, name).double() * (factor / len(states))
    return total


def redistribute(states: Sequence[Stored], *, alone: bool) -> dict[str, Any]:
    """Return the state that every rank loads after a change of the world size.

    Rounds in flight are applied, and the remaining updates become residuals. A single rank (`alone`) sends no messages,
    so they are applied to its local weights instead.
    """
    others = {GRADIENTS: gradients(states, None)} if GRADIENTS in states[0] and not alone else {}
    states = [apply_pending_rounds(state) for state in states]
    parameters, local = states[0]["agreed"]["parameters"], states[0]["local"]
    mean = {name: values.float() for name, values in outstanding_updates(states).items()}
    ahead = {name: values - mean[name] for name, values in parameters.items()} if alone else parameters
    return {
        **{name: value for name, value in states[0].items() if name != GRADIENTS},
        **others,
        "fragments": [
            {**first, "tokens": 0.0, "decayed": _mean_decayed(each)}
            for first, each in zip(
                states[0]["fragments"], zip(*(s["fragments"] for s in states), strict=True), strict=True
            )
        ],
        "update": {"own": {} if alone else mean, "answer": {}},
        "local": {name: values.to(local[name].dtype) for name, values in ahead.items()},
    }


def _mean_decayed(fragment: Sequence[Stored]) -> list[float]:
    """Return a fragment's decay totals per bucket, averaged over ranks."""
    return [statistics.fmean(each) for each in zip(*(counts.get("decayed", ()) for counts in fragment), strict=True)]


def gradients(states: Sequence[Stored], rank: int | None) -> dict[str, Any]:
    """Return the gradient synchronizer's state that was saved alongside local steps, or an empty dict.

    Args:
        states: The states of all old ranks, in rank order.
        rank: The rank whose state to return, or None to average the residuals for a different world size.
    """
    waiting = [state.get(GRADIENTS, {}) for state in states]
    if rank is not None or not any(extract_residuals(each)["own"] for each in waiting):
        return dict(waiting[rank or 0])
    kept = {name: value for name, value in waiting[0].items() if name not in ("own", "answer", "moment", "values")}
    return {**kept, **spread([extract_residuals(each) for each in waiting], 1)[0]}


def final_model(states: Sequence[Stored]) -> Tensors:
    """Apply all outstanding updates in one last outer step, and return flat fp32 weights by name.

    The outer momentum is ignored after `detach`, because training has moved on without it.
    """
    states = [apply_pending_rounds(state) for state in states]
    every = parse_every(states[0]["spec"]).every
    agreed = states[0]["agreed"]
    model: Tensors = {}
    for name, mean in outstanding_updates(states).items():
        model[name] = agreed["parameters"][name].clone()
        momentum = agreed["momentum"].get(name) if not was_detached(states[0]) else None
        outer_step(model[name], mean.float(), momentum.clone() if momentum is not None else None, every)
    return model


def _since_last_round(state: Stored, name: str) -> torch.Tensor:
    """Return a rank's weights at its last round minus its current weights, as a flat fp32 tensor."""
    local = state["local"][name]
    begin = state["launched"].get(name, state["agreed"]["parameters"][name])
    return begin.to(local.dtype).float() - local.float()
