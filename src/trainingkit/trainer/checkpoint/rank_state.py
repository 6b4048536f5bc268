"""What each rank stores in a snapshot, and how a run with other ranks, another mesh or a lost disk reads it.

**Replicas.** The model, optimizer and schedule are the same on all ranks. When their number changes, the error-feedback
residuals are divided among the new ranks so that their mean, which is what reaches the model, is preserved.

**Local steps.** `model/` is the shared weights. Each rank stores its own parameters, optimizer state and residuals:

    model/..., sync/agreed/...                            equal on all ranks
    rank-R/sync/..., rank-R/optim/..., rank-R/group/...   specific to rank R

**Model parallelism.** Tensors are stored under their names in the full model, so any mesh, plain replicas or a single
process can resume from them. The replica sync state belongs to one mesh and is reset on a different one. With local
steps, `optim/` is the first replica's optimizer state, and the other replicas store theirs under their ranks' names.
On separate disks every replica stores both, so that any one is enough to resume.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.config.script_settings import COPIED_RESULT_VARIABLE
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.logging import Detail
from trainingkit.parallel.local_shards import LocalShards
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.parallel.sharded_state import ShardedState
from trainingkit.recovery import SnapshotStatus, attach_tensors, detach_tensors, read_states
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.heartbeat import keep_alive
from trainingkit.recovery.locate import LocatedSnapshot
from trainingkit.recovery.manifest import PER_RANK, read_index
from trainingkit.recovery.reading import SameShards, materialize, read_state, unsharded_template
from trainingkit.recovery.store import TensorSpec
from trainingkit.recovery.training_state import model_tensors, parameter_group_names
from trainingkit.sync.contract import is_local_steps
from trainingkit.sync.gradients.residuals import (
    extract_residuals,
    moments,
    without_residuals,
)
from trainingkit.sync.local_steps.state import final_model, gradient_state, redistribute
from trainingkit.sync.protocols import LoopHooks
from trainingkit.sync.state import AGREED, SyncState
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.rng import seed_all
from trainingkit.trainer.state.train_state import TENSORS
from trainingkit.upgrade.snapshots import locate_model

OPTIMIZER = ("optim/", "group/")

Tensors = dict[str, Tensor]
SEED_STRIDE = 0x9E3779B97F4A7C15
"""An odd number, so that no two steps give a new rank the same seed."""
RankStateReader = Callable[[int], tuple[Mapping[str, Tensor], Mapping[str, Any]]]
MESH = "mesh"
"""Key of the parallel degrees in a rank's state. It is absent if every rank held the full model."""
REFERENCE_WEIGHT = "reference_weight"
"""Key of `MeshSync.reference_weight` in a rank's state. It applies only to the same mesh."""


@dataclass(frozen=True)
class RestoredState:
    """The training state from which one rank resumes.

    Args:
        training, rest: The tensors and JSON values for `recovery.restore_training`.
        sync: The synchronizer's state.
    """

    training: Tensors
    rest: Any
    sync: dict[str, Any]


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


def restore_rank_state(tensors: Mapping[str, Tensor], state: Mapping[str, Any], rank: int) -> RestoredState:
    """Rebuild the training state from the tensors and JSON state that `rank` saved with `collect_rank_state`."""
    prefix = f"rank-{rank}/"
    training = {name.removeprefix(prefix): tensor for name, tensor in tensors.items()}
    return RestoredState(training, state["training"], attach_tensors(state["sync"], tensors))


def convert_local_steps(
    read: Callable[[int], tuple[Tensors, dict[str, Any]]], old: int, now: tuple[int, int], sync: LoopHooks
) -> tuple[RestoredState, str]:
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
    restored = [restore_rank_state(*read(each), each) for each in range(old)]
    states = [each.sync for each in restored]
    local_steps = sync.continues(states[0])
    own = restored[rank % old if local_steps else 0]
    if local_steps:
        return RestoredState(own.training, own.rest, redistribute(states, alone=ranks == 1)), (
            f"The snapshot was taken by {old} ranks: all start from its shared weights and its residuals, and rank r "
            f"has the optimizer state of rank (r mod {old})."
        )
    training = dict(own.training)
    for name, values in final_model(states).items():
        live = training[f"model/{name}"]
        training[f"model/{name}"] = values.view(live.shape).to(live.dtype)
    pending = gradient_state(states, rank if ranks == old else None)
    return RestoredState(training, own.rest, {name: value for name, value in pending.items() if name != "pilot"}), (
        "The snapshot was taken with local steps: all ranks start from its shared weights and its residuals, with the "
        "optimizer state of rank 0."
    )


def with_global_model(training: Mapping[str, Tensor], sync_state: Mapping[str, Any]) -> Tensors:
    """Return the tensors with the local parameters replaced by fp32 views of the shared weights."""
    tensors = dict(training)
    for name, values in sync_state[AGREED]["parameters"].items():
        tensors[f"model/{name}"] = values.view(training[f"model/{name}"].shape)
    return tensors


def find_newest_weights(snapshot: SnapshotStatus) -> str:
    """Return the prefix of the weights that the snapshot's run has evaluated."""
    try:
        state = read_state(snapshot.path, 0)
    except OSError, TrainingKitError:  # With separate disks, this host may lack the state of rank 0.
        return "model/"
    return locate_model(state, _intact_ranks(snapshot))


def _intact_ranks(snapshot: SnapshotStatus) -> Iterator[int]:
    index = read_index(snapshot.path)
    for rank in range(snapshot.world_size or 0):
        files = index.files(PER_RANK, rank=rank) if index else ()
        if files and all((snapshot.path / name).exists() for name in files):
            yield rank


def prefix_optimizer_state(tensors: Mapping[str, Tensor], rank: int) -> Tensors:
    """Return the tensors with the optimizer's names prefixed by the rank."""
    return {f"rank-{rank}/{name}" if name.startswith(OPTIMIZER) else name: each for name, each in tensors.items()}


def resize_sync_state(read_rank_state: RankStateReader, old: int) -> dict[str, Any]:
    """Return the sync state for a new number of ranks. It is the same on all of them.

    Every new rank reads the residuals of all old ranks, one parameter at a time.

    Args:
        read_rank_state: Returns the per-rank tensors and the state of an old rank.
        old: The previous number of ranks.
    """
    saved = map(read_rank_state, range(old))
    return SyncState.resize([attach_tensors(state["sync"], tensors) for tensors, state in saved])


def read_rank(snapshot: LocatedSnapshot, rank: int) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Open the tensors and state saved by `rank`, fetching them from a peer if necessary. All ranks must call this.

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
    """Return a notice for the user about the ranks whose own tensors are missing from the snapshot on all disks."""
    ranks = ", ".join(map(str, snapshot.lost_ranks))
    text = (
        f"No disk has the per-rank tensors of rank {ranks} for step {snapshot.step}. The model is complete. Any "
        "error-feedback residuals or unsynchronized local steps of that rank are lost. Its other tensors come from "
        f"rank {snapshot.surviving(snapshot.lost_ranks[0])}."
    )
    return Detail(
        text, "The snapshot has the whole model, and lacks only the updates that absent machines had not yet sent."
    )


def keeps_place(session: Session, state: Mapping[str, Any], old_world_size: int) -> bool:
    """Return whether this rank has the place in the mesh that the rank with its number had when it saved `state`."""
    mesh = str(session.mesh.degrees) if session.mesh else ""
    return state.get(MESH, "") == mesh and session.rank < old_world_size


def seed_new_rank(seed: int, data_rank: int, step: int) -> None:
    """Seed a rank that has a new place in the mesh, with a seed that no rank has used before.

    Ranks that compute the same samples get the same seed. A pipeline derives each stage's own seed from it.
    """
    seed_all((seed + 1 + data_rank + (step + 1) * SEED_STRIDE) % 2**63)


def describe_resize(old: int, ranks: int, *, scales_batch: bool = True) -> str:
    """Return the notice about a changed number of ranks. `scales_batch` is False with `batch.global`."""
    more = ranks - old
    reseeded = f"; {more} new rank{'s' if more > 1 else ''} with a new random seed" if more > 0 else ""
    return (
        f"The snapshot was taken by {old} rank{'s' if old > 1 else ''}, and the run continues with {ranks}{reseeded}."
    ) + (f" A step now has {ranks}/{old} of its former samples." if scales_batch else "")


def has_finished(snapshot: LocatedSnapshot, steps: int | None) -> bool:
    """Return whether no step follows the snapshot, because it has all `steps` or is another host's result."""
    return snapshot.step == steps or COPIED_RESULT_VARIABLE in os.environ


def was_model_parallel(snapshot: LocatedSnapshot) -> bool:
    """Return whether the snapshot was taken with model parallelism."""
    return bool(read_states(snapshot.path, 1)[0].get(MESH))


def collect_mesh_state(
    parallel: ParallelModel, training: Mapping[str, torch.Tensor], sync_state: dict[str, Any], session: Session
) -> tuple[dict[str, torch.Tensor], Any]:
    """Return the named tensors and the JSON sync state that a model-parallel rank saves."""
    tensors, rank = dict(training), session.rank
    if is_local_steps(sync_state):
        tensors = with_global_model(tensors, sync_state)
        if not session.disks.shared:
            tensors |= prefix_optimizer_state(tensors, rank)
        elif parallel.mesh.coordinate("replicate"):
            tensors = prefix_optimizer_state(tensors, rank)
    own, plain = detach_tensors(sync_state, f"rank-{rank}/sync")
    return ShardedState(parallel.shards).to_snapshot(tensors) | own, plain


def read_second_moments(snapshot: LocatedSnapshot, peers: Sequence[int]) -> dict[str, Tensor]:
    """Read the codec's second moments from one of the old ranks `peers`, which all had them. All ranks call this."""
    source = next((rank for rank in peers if rank not in snapshot.lost_ranks), snapshot.surviving(0))
    snapshot.fetch(snapshot.own_files(source))

    def place(name: str, spec: TensorSpec) -> Tensor | None:
        return unsharded_template(name, spec) if name.startswith(f"rank-{source}/sync") else None

    sync = attach_tensors(read_state(snapshot.path, source)["sync"], snapshot.open(source, place))
    return materialize(moments(extract_residuals(sync))) if source in peers else {}


def read_mesh_state(
    snapshot: LocatedSnapshot,
    session: Session,
    parallel: ParallelModel | None,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    omitted: Container[str] = (),
    *,
    may_continue: bool = True,
) -> tuple[RestoredState, dict[str, Any], dict[str, torch.Tensor], str]:
    """Open this rank's shards lazily. All ranks must call this.

    Args:
        omitted: Names of parameters that the snapshot does not store.
        may_continue: Whether a rank in the same layout gets its own state back. Otherwise all replicas get the same.

    Returns:
        The training state, the loop state, its tensors, and a notice if the parallel layout has changed.

    Raises:
        CheckpointError: If the snapshot belongs to a different model.
    """
    old = snapshot.world_size
    old_rank = session.rank % old
    if parallel:
        parts = parallel.shards
    else:  # an unsharded model, in the interface of a sharded one
        stored = model.state_dict()
        parts = LocalShards(dict(model.named_parameters()), {n: b for n, b in model.named_buffers() if n in stored})
    sharded = ShardedState(parts)
    state = read_state(snapshot.path, old_rank)
    now = str(parallel.mesh.degrees) if parallel else ""
    same = may_continue and state.get(MESH, "") == now and old == session.world_size

    def read_settings() -> dict[str, Any]:
        names = {name for group in parameter_group_names(parts, optimizer) for name in group}
        # After local steps, the old replicas' settings can differ. In a new layout, all ranks take those of the first.
        return sharded.settings(optimizer, _read_optimizer_settings(snapshot, old_rank if same else 0, names))

    rest = run_together(session.snapshot_group, read_settings, doing="reading a snapshot")
    repartitioned = (
        same
        and parallel is not None
        and not parallel.all_agree(_parameter_names(rest) == _parameter_names(state["training"]))
    )
    same = same and not repartitioned
    continues = same and not snapshot.lost_ranks
    uses_own = continues or not state.get(MESH)  # otherwise the saved per-rank tensors belong to other shards
    # Optimizer states differ after local steps. All ranks take the same one, or replicated parameters would diverge.
    source = snapshot.surviving(0 if is_local_steps(state["sync"]) and not state.get(MESH) else old_rank)
    snapshot.fetch(
        (snapshot.common_files(old_rank) if same else snapshot.files_for(sharded.load_target))
        | (snapshot.own_files(source) if uses_own or state.get(TENSORS) else set())
    )
    weights = [f"model/{name}" for name in model_tensors(parts) if name not in omitted]
    tensors = snapshot.open(source, sharded.load_target, SameShards(old_rank, weights) if continues else None)
    own = sharded.from_snapshot(tensors)
    before, after = state.get(MESH) or f"{old} x replicate", now or f"{session.world_size} x replicate"
    common = ", starting from the last shared weights" if is_local_steps(state["sync"]) else ""
    text = "" if same else f"The snapshot was taken with {before}: this run resumes with {after}{common}."
    if repartitioned:
        text = f"The pipeline is partitioned differently than in the snapshot{common}."
    if uses_own:
        prefix = f"rank-{source}/"
        own |= {name.removeprefix(prefix): tensor for name, tensor in own.items() if name.startswith(prefix)}
    sync = attach_tensors(state["sync"], tensors) if continues else {}
    state = {**state, REFERENCE_WEIGHT: state.get(REFERENCE_WEIGHT, 0.0) if continues else 0.0}
    if source != old_rank:
        state[TENSORS] = read_state(snapshot.path, source).get(TENSORS)
    return RestoredState(own, rest, sync), state, own, text


def _read_optimizer_settings(snapshot: LocatedSnapshot, first_rank: int, names: set[str]) -> list[Any]:
    """Return the training states of enough old ranks to cover the parameters `names`, starting with `first_rank`."""
    states = [read_state(snapshot.path, first_rank)["training"]]
    missing = names - _parameter_names(states[0])
    for rank in range(snapshot.world_size):
        if not missing:
            break
        keep_alive()
        other = read_state(snapshot.path, rank)["training"]
        if covered := missing & _parameter_names(other):
            missing -= covered
            states.append(other)
    return states


def _parameter_names(rest: Mapping[str, Any]) -> set[str]:
    """Return the parameter names in a rank's saved optimizer state."""
    return {name for group in rest["optimizer"]["groups"] for name in group["params"]}
