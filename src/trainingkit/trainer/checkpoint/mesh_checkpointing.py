"""Save and restore a sharded, tensor-parallel or pipeline-parallel model.

Tensors are stored under their names in the full model, so any mesh, plain replicas or a single process can resume from
them. The replica sync state belongs to one mesh and is reset on a different one.

With local steps, `model/` is the global model and `optim/` is the first replica's optimizer state. The other replicas
store theirs under their ranks' names. On separate disks every replica stores both, so that any one is enough to resume.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from trainingkit.parallel.local_shards import LocalShards
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.parallel.sharded_state import ShardedState
from trainingkit.recovery import attach_tensors, detach_tensors, read_states
from trainingkit.recovery.locate import LocatedSnapshot
from trainingkit.sync.local_steps.state import is_local_steps
from trainingkit.trainer.checkpoint.extra_state import TENSORS
from trainingkit.trainer.loop.local_steps import Restored, prefix_optimizer_state, with_global_model
from trainingkit.trainer.setup.session import Session

MESH = "mesh"
"""Key of the parallel degrees in a rank's state. It is absent if every rank held the full model."""
REFERENCE_WEIGHT = "reference_weight"
"""Key of `MeshSync.reference_weight` in a rank's state. It applies only to the same mesh."""


def was_model_parallel(found: LocatedSnapshot) -> bool:
    """Return whether the snapshot was taken with model parallelism."""
    return bool(read_states(found.path, 1)[0].get(MESH))


def as_local_shards(model: nn.Module) -> LocalShards:
    """Wrap an unsharded model in the interface of a sharded one."""
    restored = model.state_dict()
    buffers = {name: buffer for name, buffer in model.named_buffers() if name in restored}
    return LocalShards(dict(model.named_parameters()), buffers)


def collect_rank_state(
    placed: ParallelModel, training: Mapping[str, torch.Tensor], sync_state: dict[str, Any], session: Session
) -> tuple[dict[str, torch.Tensor], Any]:
    """Return the named tensors and the JSON sync state that a model-parallel rank saves."""
    tensors, rank = dict(training), session.rank
    if is_local_steps(sync_state):
        tensors = with_global_model(tensors, sync_state)
        if not session.disks.shared:
            tensors |= prefix_optimizer_state(tensors, rank)
        elif placed.mesh.place("replicate"):
            tensors = prefix_optimizer_state(tensors, rank)
    own, plain = detach_tensors(sync_state, f"rank-{rank}/sync")
    return ShardedState(placed.parts).to_snapshot(tensors) | own, plain


def read(
    found: LocatedSnapshot,
    session: Session,
    placed: ParallelModel | None,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
) -> tuple[Restored, dict[str, Any], dict[str, torch.Tensor], str]:
    """Open this rank's shards lazily. All ranks must call this.

    Returns:
        The training state, the loop state, its tensors, and a notice if the parallel layout has changed.

    Raises:
        CheckpointError: If the snapshot belongs to a different model.
    """
    old = found.world_size
    of = session.rank % old
    parts = placed.parts if placed else as_local_shards(model)
    spread, states = ShardedState(parts), read_states(found.path, old)
    state = states[of]
    rest = spread.settings(optimizer, [each["training"] for each in states])
    now = str(placed.mesh.degrees) if placed else ""
    same = state.get(MESH, "") == now and old == session.world_size
    recut = same and placed is not None and not placed.all_agree(_names(rest) == _names(state["training"]))
    same = same and not recut
    continues = same and not found.lost_ranks
    uses_own = continues or not state.get(MESH)  # otherwise the saved per-rank tensors belong to other shards
    # Optimizer states differ after local steps. All ranks take the same one, or replicated parameters would diverge.
    source = found.surviving(0 if is_local_steps(state["sync"]) and not state.get(MESH) else of)
    found.fetch(
        found.common_files(of if same else None)
        | (found.own_files(source) if uses_own or state.get(TENSORS) else set())
    )
    tensors = found.open(source, spread.load_target)
    own = spread.from_snapshot(tensors)
    before, after = state.get(MESH) or f"{old} x replicate", now or f"{session.world_size} x replicate"
    common = ", starting from the last global model" if is_local_steps(state["sync"]) else ""
    text = "" if same else f"The snapshot was taken with {before}: this run resumes with {after}{common}."
    if recut:
        text = f"The pipeline is partitioned differently than in the snapshot{common}."
    if uses_own:
        prefix = f"rank-{source}/"
        own |= {name.removeprefix(prefix): tensor for name, tensor in own.items() if name.startswith(prefix)}
    sync = attach_tensors(state["sync"], tensors) if continues else {}
    state = {**state, REFERENCE_WEIGHT: state.get(REFERENCE_WEIGHT, 0.0) if continues else 0.0}
    return Restored(own, rest, sync), {**state, TENSORS: states[source].get(TENSORS)}, own, text


def _names(rest: Mapping[str, Any]) -> set[str]:
    """Return the parameter names in a rank's saved optimizer state."""
    return {name for group in rest["optimizer"]["groups"] for name in group["params"]}
