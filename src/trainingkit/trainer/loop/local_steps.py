"""Save, restore and finish a run with local steps (`sync.every`).

A snapshot's `model/` is the global model. Each rank stores its own parameters, optimizer state and residuals.

    model/..., sync/agreed/...                            equal on all ranks
    rank-R/sync/..., rank-R/optim/..., rank-R/group/...   specific to rank R
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from trainingkit.core.units import format_bytes
from trainingkit.recovery import attach_tensors, detach_tensors
from trainingkit.sync.contract import Sync
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.local_steps.state import final_model, gradient_state, is_local_steps, redistribute

OPTIMIZER = ("optim/", "group/")
AGREED = "agreed"

Tensors = dict[str, Tensor]


@dataclass(frozen=True)
class Restored:
    """The training state from which one rank resumes.

    Args:
        training, rest: The tensors and JSON values for `recovery.restore_training`.
        sync: The synchronizer's state.
    """

    training: Tensors
    rest: Any
    sync: dict[str, Any]


def settle(sync: Sync, notify: Callable[[str, str], object]) -> bool:
    """Merge the replicas into one model, and return whether that changed it. All ranks must call this.

    Args:
        notify: Called with (event, text) to report the bytes sent, which no step's record includes.
    """
    before = _sent_bytes(sync)
    with detect_lost_peers():
        moved = sync.settle()
    sent = _sent_bytes(sync) - before
    if sent:
        notify(
            "sync",
            f"Final synchronisation: all ranks have the same model now. This rank sent {format_bytes(sent)} for it.",
        )
    return moved


def short_run_notice(sync: Sync, total: int | None) -> str | None:
    """Return a notice if the run's `total` steps end before the first synchronization, otherwise None."""
    steps, _ = sync.sync_period()
    if not sync.local_steps or total is None or total >= steps:
        return None
    return (
        f"Ranks synchronise every {steps} steps, and run.steps is {total}: they train separately and synchronise once, "
        "at the end."
    )


def _sent_bytes(sync: Sync) -> int:
    return int(sync.stats().get("sent_bytes", 0))


def collect_rank_state(training: Mapping[str, Tensor], sync_state: dict[str, Any], rank: int) -> tuple[Tensors, Any]:
    """Return the named tensors and the JSON sync state that this rank saves.

    Args:
        training: The tensors from `recovery.training_tensors`.
    """
    if not is_local_steps(sync_state):
        own, plain = detach_tensors(sync_state, f"rank-{rank}/sync")
        return dict(training) | own, plain
    agreed = sync_state[AGREED]
    tensors = prefix_optimizer_state(with_global_model(training, sync_state), rank)
    shared, plain_agreed = detach_tensors(agreed, f"sync/{AGREED}")
    own, plain = detach_tensors({k: v for k, v in sync_state.items() if k != AGREED}, f"rank-{rank}/sync")
    return tensors | shared | own, {**plain, AGREED: plain_agreed}


def read_back(tensors: Mapping[str, Tensor], state: Mapping[str, Any], rank: int) -> Restored:
    """Rebuild the training state from the tensors and JSON state that `rank` saved with `collect_rank_state`."""
    prefix = f"rank-{rank}/"
    training = {name.removeprefix(prefix): tensor for name, tensor in tensors.items()}
    return Restored(training, state["training"], attach_tensors(state["sync"], tensors))


def hand_over(
    read: Callable[[int], tuple[Tensors, dict[str, Any]]], old: int, now: tuple[int, int], sync: Sync
) -> tuple[Restored, str]:
    """Convert a snapshot with local steps for a different number of ranks, or for a run without local steps.

    Args:
        read: Returns an old rank's tensors and state. All ranks call it for all old ranks, in order.
        old: The previous number of ranks.
        now: This rank and the current number of ranks.
        sync: The current synchronizer.

    Returns:
        This rank's training state, and a notice for the user.
    """
    rank, ranks = now
    found = [read_back(*read(each), each) for each in range(old)]
    states = [each.sync for each in found]
    local_steps = sync.continues(states[0])
    own = found[rank % old if local_steps else 0]
    if local_steps:
        return Restored(own.training, own.rest, redistribute(states, alone=ranks == 1)), (
            f"The snapshot was taken by {old} ranks: all start from its global model and its residuals, and rank r has "
            f"the optimizer state of rank (r mod {old})."
        )
    training = dict(own.training)
    for name, values in final_model(states).items():
        live = training[f"model/{name}"]
        training[f"model/{name}"] = values.view(live.shape).to(live.dtype)
    waiting = gradient_state(states, rank if ranks == old else None)
    return Restored(training, own.rest, {name: value for name, value in waiting.items() if name != "pilot"}), (
        "The snapshot was taken with local steps: all ranks start from its global model and its residuals, with the "
        "optimizer state of rank 0."
    )


def with_global_model(training: Mapping[str, Tensor], sync_state: Mapping[str, Any]) -> Tensors:
    """Return the tensors with the local parameters replaced by fp32 views of the global model."""
    tensors = dict(training)
    for name, values in sync_state[AGREED]["parameters"].items():
        tensors[f"model/{name}"] = values.view(training[f"model/{name}"].shape)
    return tensors


def prefix_optimizer_state(tensors: Mapping[str, Tensor], rank: int) -> Tensors:
    """Return the tensors with the optimizer's names prefixed by the rank."""
    return {f"rank-{rank}/{name}" if name.startswith(OPTIMIZER) else name: each for name, each in tensors.items()}
