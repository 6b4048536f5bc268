"""Write each rank's outcome file after the training loop has ended without an error.

With separate disks, each disk gets the outcomes of all ranks, so that its report covers them. The run has succeeded on
every disk that has the last snapshot. The ranks of any other disk fail with an error that says where the result is.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

from trainingkit.core.errors import CheckpointError, PeerLost, SavedElsewhere
from trainingkit.core.outcome import Outcome
from trainingkit.trainer.loop.runtime import Runtime


def write_outcomes(runtime: Runtime, own: Outcome, notify: Callable[[str], None], *, is_final: bool) -> None:
    """Write this rank's outcome, and those of the ranks on other disks. All ranks call this after the last snapshot.

    Args:
        is_final: False if the loop restarts, which can fetch the snapshot from any disk.

    Raises:
        SavedElsewhere: If this rank's disk lacks the last snapshot.
        RunFolderError: If an outcome could not be written.
    """
    session = runtime.session
    missing = runtime.checkpointer.missing_snapshot if is_final else None
    own_row = own, str(session.run.root.absolute()), missing
    ranks = [own_row]
    if not session.disks.shared:
        with contextlib.suppress(PeerLost):
            ranks = runtime.collectives.gather(own_row, doing="ending the run")
    places = list(dict.fromkeys(f"{each.host} in {folder}" for each, folder, error in ranks if error is None))
    if missing is None:
        for problem in dict.fromkeys(error.problem for _, _, error in ranks if error is not None):
            notify(f"{problem} Step {own.step} is saved on {', and on '.join(places)}.")
        with session.run.written():
            for each, _, error in ranks:
                if each.rank == own.rank or (session.disks.is_leader and each.rank not in session.disks.local_ranks):
                    message = "" if error is None else str(_saved_elsewhere(each, error, places))
                    replace(each, message=message, saved_elsewhere=error is not None).write(session.run)
    with contextlib.suppress(PeerLost):
        runtime.collectives.barrier()  # the launcher must find the outcomes of all ranks
    if missing is not None:
        raise _saved_elsewhere(own, missing, places)


def _saved_elsewhere(outcome: Outcome, cause: CheckpointError, places: Sequence[str]) -> SavedElsewhere:
    is_done = outcome.status == "done"
    ended = "finished" if is_done else "stopped"
    action = "Export the model" if is_done else "Resume the run"
    return SavedElsewhere(
        f"The run has {ended} after step {outcome.step}, and the result is on "
        f"{', and on '.join(places) or 'another host'}, but not on this host.\n{cause.problem}",
        field=cause.field,
        found=cause.found,
        next_step=f"{action} there, or copy that folder here. No step needs to be trained again.",
    )
