"""Load the snapshot and the journal that a returning worker still has, without writing to its run folder."""

from __future__ import annotations

import contextlib
from typing import Any

from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import SnapshotStatus, newest_good, read_shared, restore_training
from trainingkit.recovery.journal import cover, scan, slots
from trainingkit.recovery.pretrained import PRETRAINED
from trainingkit.recovery.reading import materialize, open_tensors, read_state
from trainingkit.trainer.checkpoint.journal.replay import journal_base
from trainingkit.trainer.loop.local_steps import Restored, read_back
from trainingkit.trainer.membership.replica import Replica


def load_stored(empty: Replica, run: RunFolder) -> Replica:
    """Return a replica with the newest state in `run`, or `empty` if there is none.

    Any failure only makes the download larger, because the result is compared with the members' state.
    """
    replica = empty
    try:
        snapshot, _ = newest_good(run.snapshots)
        found = _read_any_rank(snapshot) if snapshot else None
        if snapshot is None or found is None:
            return empty
        (restored, saved), state = found, empty.state
        omitted = read_shared(snapshot.path, verify=False).get(PRETRAINED, {})
        restore_training(state.model, state.optimizer, restored.training, restored.rest, omitted=omitted)
        state.history.load_state_dict(saved)
        if state.rate is not None and saved["rate"] is not None:
            state.rate.load_state_dict(saved["rate"])
        state.step = snapshot.step
        replica = Replica(state, materialize(restored.sync), empty.omitted, has_optimizer=True)
        replica.forget_own_work()
        base = journal_base(snapshot.step, saved, snapshot.world_size or 1)
        if base is not None and not replica.takes_local_steps:
            replica.replay(cover(base, map(scan, slots(run.journal))).steps)
            replica.replayed_steps = 0
        LOG.info("loaded the state of step %d from %s", state.step, run.root)
    except Exception:
        LOG.warning("the state in %s could not be loaded, so it is downloaded instead", run.root, exc_info=True)
    return replica


def _read_any_rank(snapshot: SnapshotStatus) -> tuple[Restored, dict[str, Any]] | None:
    """Read the state of the first rank whose own tensors are on this disk."""
    for rank in range(snapshot.world_size or 0):
        with contextlib.suppress(KeyError, CheckpointError):
            saved = read_state(snapshot.path, rank)
            return read_back(open_tensors(lambda: snapshot.path, rank=rank), saved, rank), saved
    return None
