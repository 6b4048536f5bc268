"""Keep the ranks of one split replica, its siblings, consistent through a change of members.

Each rank merges its shards with the ranks that hold the same ones (`regroup.merge`). Those merges are independent of
each other, so siblings agree here on whatever concerns the whole replica. See docs/design/replicas.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import send_tensors, tensor_digest
from trainingkit.compat.parallel import shard_offsets
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.recovery import jsonstate
from trainingkit.recovery.pretrained import PRETRAINED
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.trainer.membership.replica import LoopProgress
from trainingkit.trainer.state.train_state import TrainState

LOOP_KEYS = ("step", "position", "results", "history", "obstacles", "ending")
"""The entries of `LoopProgress.describe` that do not depend on a rank's part of the model."""


def agree_on_state(mesh: Mesh, progress: LoopProgress, *, is_torn: bool) -> bool:
    """Decide whether this replica holds one state of the run, and return that. All of its ranks call this.

    A failure during a merge can leave some ranks with a newer step than their siblings. Such a replica must receive
    the state again. Without a merge, steps differ only if the last one was skipped, so the tensors still match.

    Args:
        is_torn: Whether a merge on this rank has not been followed by a new runtime.
    """
    own = progress.is_current, progress.step, is_torn
    are_current, steps, are_torn = zip(*all_gather_json(own, mesh.replica_group()), strict=True)
    has_mixed_steps = any(are_torn) and len(set(steps)) > 1
    progress.is_current = all(are_current) and not has_mixed_steps
    return progress.is_current


def share_progress(
    mesh: Mesh, progress: Mapping[str, Any], handover: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the loop's progress and the `RunHandover` table of the sibling whose merge has the most advanced leader.

    One rank may have finished an evaluation, or learned of a stop, while its sibling was still waiting.
    """
    own = jsonstate.dumps([{key: progress[key] for key in LOOP_KEYS}, dict(handover)], where="progress")
    candidates = [jsonstate.loads(text, where="progress") for text in all_gather_json(own, mesh.replica_group())]
    loop, table = max(candidates, key=lambda candidate: (candidate[0]["step"], len(candidate[0]["results"])))
    table["checkpointer"][PRETRAINED] = handover["checkpointer"][PRETRAINED]  # Stages have their own weights.
    return {**progress, **loop}, table


def share_rates(mesh: Mesh, rates: Sequence[float]) -> list[float]:
    """Return the link rates that joiners have reported to any sibling, so that all or none probe the link again."""
    return [rate for reported in all_gather_json(list(rates), mesh.replica_group()) for rate in reported]


def equalize_optimizer(parallel: ParallelModel, optimizer: Optimizer) -> None:
    """Give all siblings that hold a copy of a parameter the first one's optimizer state for it. All call this.

    A joining replica's ranks download their states at different steps, and only some may get rounded ones.
    """
    group = parallel.mesh.replica_group()
    tensors = {
        f"{name} {shard_offsets(shard if whole is None else whole)} {key}": value
        for name, shard, whole in parallel.shards.named_shards()
        if parallel.holder_counts[name] > 1
        for key, value in optimizer.state.get(shard, {}).items()
        if isinstance(value, Tensor)
    }
    digests = all_gather_json({key: tensor_digest(tensor) for key, tensor in tensors.items()}, group)
    for key in sorted(set().union(*digests)):
        source, *others = [rank for rank, own in enumerate(digests) if key in own]
        receivers = [rank for rank in others if digests[rank][key] != digests[source][key]]
        if receivers:
            sent = [tensors[key]] if group.rank() in (source, *receivers) else []
            send_tensors(sent, group, source=source, receivers=receivers, label="")


def unshared_parameters(state: TrainState) -> dict[str, nn.Parameter]:
    """Return this rank's parameters of which no sibling has a copy, so that it can round them by itself."""
    parameters = dict(unwrap_model(state.local_model).named_parameters())
    if state.parallel is None:
        return parameters
    return {name: each for name, each in parameters.items() if state.parallel.holder_counts[name] == 1}
