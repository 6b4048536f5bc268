"""Save a worker's state while the hub or relay of its tunnel is gone.

No host can reach another then, and the hub may never return. Each disk therefore gets a snapshot of a single rank, from
which `resume` can continue. The state in memory is unchanged, so training continues as usual if the hub does return.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from trainingkit.cluster.disks import Disks
from trainingkit.cluster.rank import ALONE
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import newest_good
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.trainer.checkpoint.checkpointer import Checkpointer
from trainingkit.trainer.checkpoint.resume import LACKS_UPDATE_KEY
from trainingkit.trainer.membership.replica import LoopProgress, Replica
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.data_position import data_digest
from trainingkit.trainer.state.train_state import TENSORS

AGENT_S = 1.0


class HubLost(Exception):
    """Raised to pause regrouping, so that a snapshot can be saved without blocking the heartbeats."""


def is_hub_lost() -> bool:
    """Return whether this worker uses a tunnel whose hub does not answer."""
    with contextlib.suppress(OSError):
        agent = active_agent()
        return agent is not None and agent.state(timeout_s=AGENT_S).steady_s == 0
    return False


def writes_alone(session: Session) -> bool:
    """Return whether this worker is the lowest rank on a disk that no other host uses, and so can save alone."""
    return session.disks.is_leader and len(session.disks.local_ranks) <= session.place.local_world_size


def save_alone(
    replica: Replica,
    progress: LoopProgress,
    session: Session,
    checkpointer_state: Mapping[str, Any],
    notify: Callable[[str], None],
) -> None:
    """Write a snapshot of the last completed step without any collective, and tell the user.

    It has no residuals. If a hidden exchange was interrupted, it also lacks the update of that step, and is marked so.
    Applying this worker's own gradient would change the state from which training continues if the hub returns.
    """
    state = replica.state
    step = progress.step
    newest, _ = newest_good(session.run.snapshots)
    if newest is None or newest.step < step:
        alone = dataclasses.replace(
            session, place=ALONE, group=None, control_group=None, snapshot_group=None, disks=Disks.single()
        )
        checkpointer = Checkpointer(alone, state, SingleProcess(state.model), lambda _event, text: notify(text))
        checkpointer.load_state_dict({**checkpointer_state, "memory": None})
        checkpointer.uploads.stay_local()  # The hub's job may be continuing.
        feed = progress.position["feed"]
        position = {**progress.position, "feed": feed and {**feed, "mark": None}}  # the next rank 0 has other batches
        loop_state = state.state_dict() | position | {TENSORS: state.kept.tensors()} | data_digest(state.data)
        loop_state[LACKS_UPDATE_KEY] = replica.lacks_last_update
        try:
            replica.sync_state(1, steps_ahead=0, as_local_steps=False)  # under local steps, this loads the own weights
            checkpointer.save(step, loop_state, wait=True)
        except CheckpointError as error:
            notify(f"Step {step} could not be saved on this host. {error.problem}")
            return
        finally:
            checkpointer.abandon()
            replica.use_global_weights()
    text = f"Step {step} is saved on this host, in {session.run.root}."
    if replica.lacks_last_update:
        text += " The snapshot lacks that step's update, whose exchange was interrupted."
    notify(text)
